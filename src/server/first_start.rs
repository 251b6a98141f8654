//! Explains in the log why a first start waits: other members do not answer, or they belong to another
//! cluster.

use std::path::Path;
use std::time::Duration;

use raftkv_log::channel::Leadership;
use raftkv_log::cluster::{Introduction, Member, PeerUrl, bootstrap_hash};
use raftkv_log::state_machine::StateMachine;
use raftkv_log::transport::{IntroduceError, introduce};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

use raftkv_kv::store::State;

/// Time until the first line. Members that start together need less.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time between further lines.
const INTERVAL: Duration = Duration::from_secs(10);

/// A member whose data directory has never taken part in a cluster.
pub struct FirstStart {
    pub id: u64,
    pub own_urls: Vec<PeerUrl>,
    /// The founding members that the directory knows.
    pub initial_members: Vec<Member>,
}

impl FirstStart {
    /// Logs the reason every 10 s, until the member knows a leader.
    pub async fn explain(self, data_dir: &Path, mut leadership: watch::Receiver<Leadership>) {
        let mut pause = PATIENCE;
        while timeout(pause, leadership.wait_for(|known| known.leader != 0)).await.is_err() {
            pause = INTERVAL;
            if let Some(reason) = self.reason().await {
                let data_dir = data_dir.display();
                warn!(
                    "no leader yet: {reason}. To start with other flags, first delete {data_dir}, which is still unused"
                );
            }
        }
    }

    /// Asks the other founding members whether they know this one.
    async fn reason(&self) -> Option<String> {
        let others = self.initial_members.iter().filter(|member| member.id != self.id);
        let mut silent = Vec::new();
        for url in others.flat_map(|member| &member.urls) {
            match introduce(self.id, &self.own_urls, State::FORMAT, url).await {
                Ok(body) => match serde_json::from_slice(&body) {
                    Ok(known) => match self.compare(url, &known) {
                        Some(reason) => return Some(reason),
                        None => continue,
                    },
                    Err(error) => silent.push(format!("{url} gives an answer that cannot be read: {error}")),
                },
                Err(IntroduceError::NotAMember(reason)) => {
                    return Some(format!(
                        "{url} belongs to another cluster, where {reason}. If that cluster is in use, start this machine \
                         with --join and the client URL of a member. If not, give all members the same --cluster, and \
                         each its own --id"
                    ));
                }
                Err(IntroduceError::Removed) => {
                    return Some(format!(
                        "{url} belongs to another cluster, from which member {} was removed",
                        self.id
                    ));
                }
                Err(IntroduceError::Unreachable(error)) => silent.push(error),
            }
        }
        (!silent.is_empty()).then(|| format!("a majority of --cluster must be up ({})", silent.join("; ")))
    }

    /// Returns what is wrong if the member at `url` belongs to another cluster than this one.
    fn compare(&self, url: &PeerUrl, known: &Introduction) -> Option<String> {
        if known.bootstrap_hash == bootstrap_hash(&self.initial_members) {
            return None;
        }
        if known.initial_members.iter().all(|initial_member| initial_member.id != self.id) {
            return Some(format!(
                "member {} was added to the cluster of {url}, but started without --join; start it with --join",
                self.id
            ));
        }
        let (theirs, ours) = (list(&known.initial_members), list(&self.initial_members));
        Some(format!(
            "{url} was started with --cluster {theirs}, and this member with {ours}. Give all members the same list, in \
             the same order"
        ))
    }
}

/// Formats members as `--cluster` lists them.
fn list(members: &[Member]) -> String {
    let urls = |member: &Member| member.urls.iter().map(PeerUrl::to_string).collect::<Vec<_>>().join("+");
    members.iter().map(urls).collect::<Vec<_>>().join(",")
}
