//! Joins an existing cluster. The new member polls the others in two steps:
//!
//! 1. Without an ID, it asks to be added. The leader chooses the ID.
//! 2. It asks which cluster it belongs to. Then it can create its log.

use std::time::{Duration, Instant};

use tracing::info;

use super::start::StartError;
use crate::channel::{ChangeFailure, Directory, JoinRequest};
use crate::cluster::{Introduction, Member, PeerUrl};
use crate::transport::{self, IntroduceError};

/// The interval between polling rounds.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between log messages while polling.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Asks the members at these URLs to add this one, until one has. Returns the new ID.
pub async fn ask_for_id(others: &[PeerUrl], own_urls: Vec<PeerUrl>, directory: Directory) -> Result<u64, StartError> {
    let join_request = JoinRequest { id: 0, urls: own_urls, stays_learner: false, directory: Some(directory) };
    let mut waiting = Waiting::default();
    loop {
        let mut failures = Vec::new();
        for url in others {
            match transport::join(&join_request, url).await {
                Ok(Ok(id)) => return Ok(id),
                Ok(Err(failure @ (ChangeFailure::Invalid(_) | ChangeFailure::Conflict(_)))) => {
                    return Err(StartError::JoinRejected { url: url.clone(), failure });
                }
                Ok(Err(failure)) => failures.push(format!("{url} says: {failure}")),
                Err(error) => failures.push(error),
            }
        }
        waiting.next("joining: waiting for a member that can add this one", &failures).await;
    }
}

/// Polls the other members until one introduces `own` to its cluster. Fails if all reachable
/// members still reject it after `timeout`.
pub async fn find_cluster(
    own: &Member,
    others: &[PeerUrl],
    command_format: u32,
    timeout: Duration,
) -> Result<Introduction, StartError> {
    let not_added = |rejections| StartError::NotAdded { id: own.id, rejections };
    if others.is_empty() {
        return Err(not_added("the list of members has no other member to ask".to_owned()));
    }
    // A lagging member may reject a member that the leader has just added.
    let deadline = Instant::now() + timeout;
    let mut waiting = Waiting::default();
    loop {
        let (mut rejections, mut unreachable) = (Vec::new(), Vec::new());
        for url in others {
            match transport::introduce(own.id, &own.urls, command_format, url).await {
                Ok(body) => match serde_json::from_slice::<Introduction>(&body) {
                    Ok(introduction) if introduction.cluster_id.is_some() => return Ok(introduction),
                    Ok(_) => rejections.push(format!("{url} has no leader yet")),
                    Err(error) => rejections.push(format!("{url} sent an invalid response: {error}")),
                },
                Err(IntroduceError::NotAMember(reason)) => rejections.push(format!("{url} says: {reason}")),
                Err(IntroduceError::Removed) => return Err(StartError::WasRemoved { id: own.id }),
                Err(IntroduceError::Unreachable(error)) => unreachable.push(error),
            }
        }
        if unreachable.len() < others.len() && Instant::now() > deadline {
            return Err(not_added(rejections.join("; ")));
        }
        waiting.next("joining: waiting for a member that knows this one", &[rejections, unreachable].concat()).await;
    }
}

/// The pause between two rounds.
#[derive(Default)]
struct Waiting {
    logged: Option<Instant>,
}

impl Waiting {
    /// Waits for the next round, and periodically logs why.
    async fn next(&mut self, what: &str, failures: &[String]) {
        if self.logged.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            info!("{what} ({})", failures.join("; "));
            self.logged = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
