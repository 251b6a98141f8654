//! How a new member joins a cluster that it does not know yet: it asks the others until one has an
//! answer.
//!
//! 1. Without an ID, it asks to be added. The leader chooses the ID.
//! 2. It asks which cluster it belongs to. Then it can create its log.

use std::time::{Duration, Instant};

use tracing::info;

use super::StartError;
use crate::channel::{ChangeFailure, Directory, JoinRequest};
use crate::cluster::{Introduction, Member, PeerUrl};
use crate::transport::{self, IntroduceError};

/// Time between two rounds of questions.
const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// Time between two log lines about them.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Asks the members at these URLs to add this one, until one has. Returns the new ID.
pub async fn ask_for_id(others: &[PeerUrl], own_urls: Vec<PeerUrl>, directory: Directory) -> Result<u64, StartError> {
    let join_request = JoinRequest { id: 0, urls: own_urls, stays_learner: false, directory: Some(directory) };
    let mut waiting = Waiting::default();
    loop {
        let mut answers = Vec::new();
        for url in others {
            match transport::join(&join_request, url).await {
                Ok(Ok(id)) => return Ok(id),
                Ok(Err(refused @ (ChangeFailure::Invalid(_) | ChangeFailure::Conflict(_)))) => {
                    return Err(StartError::NotTaken { url: url.clone(), refused });
                }
                Ok(Err(failure)) => answers.push(format!("{url} says: {failure}")),
                Err(silent) => answers.push(silent),
            }
        }
        waiting.next("joining: waiting for a member that can add this one", &answers).await;
    }
}

/// Asks the other members where member `own` belongs, until one knows. If all that answer refuse it
/// for the time of `patience`, it was not added.
pub async fn find_cluster(
    own: &Member,
    others: &[PeerUrl],
    command_format: u32,
    patience: Duration,
) -> Result<Introduction, StartError> {
    let not_added = |rejections| StartError::NotAdded { id: own.id, rejections };
    if others.is_empty() {
        return Err(not_added("the list of members has no other member to ask".to_owned()));
    }
    // A member that lags behind may refuse a newcomer that the leader has just added.
    let deadline = Instant::now() + patience;
    let mut waiting = Waiting::default();
    loop {
        let (mut rejections, mut silent) = (Vec::new(), Vec::new());
        for url in others {
            match transport::introduce(own.id, &own.urls, command_format, url).await {
                Ok(body) => match serde_json::from_slice::<Introduction>(&body) {
                    Ok(introduction) if introduction.cluster_id.is_some() => return Ok(introduction),
                    Ok(_) => rejections.push(format!("{url} has no leader yet")),
                    Err(error) => rejections.push(format!("{url} gives an answer that cannot be read: {error}")),
                },
                Err(IntroduceError::NotAMember(reason)) => rejections.push(format!("{url} says: {reason}")),
                Err(IntroduceError::Removed) => return Err(StartError::WasRemoved { id: own.id }),
                Err(IntroduceError::Unreachable(error)) => silent.push(error),
            }
        }
        if silent.len() < others.len() && Instant::now() > deadline {
            return Err(not_added(rejections.join("; ")));
        }
        waiting.next("joining: waiting for a member that knows this one", &[rejections, silent].concat()).await;
    }
}

/// The pause between two rounds.
#[derive(Default)]
struct Waiting {
    logged: Option<Instant>,
}

impl Waiting {
    /// Waits, and says at times why.
    async fn next(&mut self, what: &str, answers: &[String]) {
        if self.logged.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            info!("{what} ({})", answers.join("; "));
            self.logged = Some(Instant::now());
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}
