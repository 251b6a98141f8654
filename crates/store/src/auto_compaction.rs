//! Compacts the history by age or by revision count, as etcd's `--auto-compaction-retention` does.
//!
//! The leader proposes the same command as a client's compaction, so the other members need no
//! setting. The history's size limit still applies, and may drop changes earlier.

use std::time::Duration;

use tokio::time::sleep;
use tracing::{debug, warn};

use crate::Service;
use crate::command::{Command, Envelope, Identity, Proof, ROOT};
use crate::state::State;

/// The bounds of the time between two compactions. etcd uses the upper one for a revision count.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_mins(5);

/// A compaction needs the role `root`. This identity has it whether authentication is on or off.
const AS_ROOT: Identity<'static> = Identity { user: ROOT, proof: Proof::Certificate, has_open_access: true };

/// How much history an automatic compaction keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Keeps the revisions that were current at any time within this period.
    Periodic(Duration),
    /// Keeps this number of revisions before the current one.
    Revisions(u64),
}

impl AutoCompaction {
    /// Compacts the history at regular intervals, whenever this member is the leader.
    ///
    /// The timer runs on followers too, so that frequent elections cannot postpone a compaction.
    pub async fn run(self, service: Service) {
        loop {
            sleep(self.interval()).await;
            if service.leadership().leader != Some(service.id()) {
                continue;
            }
            let now_millis = service.now().unix_millis;
            if let Some(revision) = service.log.read_stale(|store| self.due(store.loaded().ok()?, now_millis)) {
                compact(&service, revision).await;
            }
        }
    }

    fn interval(self) -> Duration {
        match self {
            AutoCompaction::Periodic(period) => (period / 10).clamp(INTERVAL_MIN, INTERVAL_MAX),
            AutoCompaction::Revisions(_) => INTERVAL_MAX,
        }
    }

    /// Returns the oldest revision to keep, or `None` if the history has nothing before it.
    fn due(self, state: &State, now_millis: u64) -> Option<u64> {
        let oldest = match self {
            AutoCompaction::Periodic(period) => {
                state.revision_at(now_millis.checked_sub(period.as_millis().try_into().ok()?)?)?
            }
            AutoCompaction::Revisions(count) => state.revision().checked_sub(count)?,
        };
        (oldest > state.explicitly_compacted().max(1)).then_some(oldest)
    }
}

async fn compact(service: &Service, revision: u64) {
    // A compaction may discard a million changes, so it needs a long envelope.
    let envelope = Envelope { identity: Some(AS_ROOT), is_long: true, ..Command::Compact { revision }.into() };
    match service.log.write(envelope.encode().expect("the envelope is small")).await {
        // The store rejects the command only if a client has compacted further in the meantime.
        Ok(_) => debug!(revision, "compacted the history automatically"),
        Err(error) => warn!(%error, revision, "the automatic compaction failed; retrying at the next interval"),
    }
}

#[cfg(test)]
mod tests {
    use raftkv_log::{MemberId, TestCluster};

    use super::*;
    use crate::Store;
    use crate::testing::caller;

    const MINUTE: Duration = Duration::from_mins(1);

    /// Starts three members that compact automatically, and returns a follower.
    async fn start(compaction: AutoCompaction) -> (TestCluster<Store>, Service) {
        let mut cluster = TestCluster::start_comparing(3, |store: &Store| store.expect_loaded().clone());
        let follower = MemberId(cluster.leader().await.0 % 3 + 1);
        for id in (1..=3).map(MemberId) {
            tokio::spawn(compaction.run(Service::new(id, cluster.handle(id), 1024)));
        }
        let service = Service::new(follower, cluster.handle(follower), 1024);
        (cluster, service)
    }

    async fn put(service: &Service) -> u64 {
        service.session(&caller()).put(b"k", b"v").await.unwrap().header.revision
    }

    #[tokio::test(start_paused = true)]
    async fn history_ends_at_the_period() {
        let (_cluster, service) = start(AutoCompaction::Periodic(10 * MINUTE)).await;
        let uncompacted = service.stats().compacted;
        put(&service).await;
        let older = put(&service).await;
        sleep(5 * MINUTE).await;
        let newer = put(&service).await;

        for (minutes, compacted) in [(4, uncompacted), (3, older), (2, older), (3, newer)] {
            sleep(minutes * MINUTE).await;
            assert_eq!(service.stats().compacted, compacted);
        }
        let applied = service.stats().applied;
        sleep(3 * MINUTE).await;
        assert_eq!(service.stats().applied, applied, "an idle store needs no further entries");
    }

    #[tokio::test(start_paused = true)]
    async fn history_ends_at_the_revision_count() {
        let (_cluster, service) = start(AutoCompaction::Revisions(3)).await;
        for _ in 0..9 {
            put(&service).await;
        }
        sleep(6 * MINUTE).await;
        assert_eq!(service.stats().compacted, service.stats().revision - 3);
    }
}
