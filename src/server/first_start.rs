//! Logs why a first start has no leader: its peers are unreachable, or belong to another cluster.

use std::path::Path;
use std::time::Duration;

use raftkv_kv::store::State;
use raftkv_log::bootstrap::{IntroduceError, Introduction, bootstrap_hash, introduce};
use raftkv_log::{Leadership, Member, PeerUrl, StateMachine};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

/// Members that start together elect a leader within this time.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A member whose data directory has never taken part in a cluster.
pub struct FirstStart {
    pub id: u64,
    pub own_urls: Vec<PeerUrl>,
    /// The initial members, as recorded in the data directory.
    pub initial_members: Vec<Member>,
}

impl FirstStart {
    /// Logs the reason every 10 s, until the member knows a leader.
    pub async fn explain(self, data_dir: &Path, mut leadership: watch::Receiver<Leadership>) {
        let mut pause = FIRST_WARNING_DELAY;
        while timeout(pause, leadership.wait_for(|known| known.leader != 0)).await.is_err() {
            pause = WARNING_INTERVAL;
            if let Some(reason) = self.reason().await {
                let data_dir = data_dir.display();
                warn!(
                    "no leader yet: {reason}. To start with other flags, first delete {data_dir}, which is still unused"
                );
            }
        }
    }

    /// Asks the other initial members whether they know this one.
    async fn reason(&self) -> Option<String> {
        let others = self.initial_members.iter().filter(|member| member.id != self.id);
        let mut errors = Vec::new();
        for url in others.flat_map(|member| &member.urls) {
            match introduce(self.id, &self.own_urls, State::FORMAT, url).await {
                Ok(body) => match serde_json::from_slice(&body) {
                    Ok(known) => match self.compare(url, &known) {
                        Some(reason) => return Some(reason),
                        None => continue,
                    },
                    Err(error) => errors.push(format!("{url} sent an invalid response: {error}")),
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
                Err(IntroduceError::Unreachable(error)) => errors.push(error),
            }
        }
        (!errors.is_empty()).then(|| format!("a majority of --cluster must be up ({})", errors.join("; ")))
    }

    /// Describes the mismatch if the member at `url` belongs to a different cluster.
    fn compare(&self, url: &PeerUrl, known: &Introduction) -> Option<String> {
        if known.bootstrap_hash == bootstrap_hash(&self.initial_members) {
            return None;
        }
        if known.initial_members.iter().all(|member| member.id != self.id) {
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
