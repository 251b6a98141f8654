//! The status of this member, and the statistics of its store. Neither needs a quorum.

use raftkv_json_types::{Hashes, Status};
use raftkv_log::status::NodeStatus;

use crate::service::{Caller, Error, Service, Session};
use crate::settings;
use crate::state::{Requirement, Summary};
use crate::state_machine::Store;

/// Statistics of a member's store. Unlike [`Status`], they are available while the node is
/// busy.
#[derive(Debug, Clone, Copy)]
pub struct StoreStats {
    /// Index of the last applied entry.
    pub applied: u64,
    /// The number of keys.
    pub keys: usize,
    /// The store's current revision.
    pub revision: u64,
    /// The oldest revision that can be read.
    pub compacted: u64,
    /// The size that counts for the quota.
    pub size_bytes: u64,
    /// The number of leases.
    pub leases: usize,
    /// The open watches on this member.
    pub watchers: usize,
    /// Watchers that have ended so far because the history's limit dropped changes that they
    /// needed.
    pub canceled_watchers: u64,
}

impl Session<'_> {
    /// Returns the status of this member, as the caller may see it. It needs no quorum.
    pub async fn status(&self) -> Result<Status, Error> {
        self.service.status_for(Some(self.caller)).await
    }
}

impl Service {
    /// Returns the status of this member, without hashes. It needs no quorum.
    pub async fn status(&self) -> Result<Status, Error> {
        self.status_for(None).await
    }

    /// Returns only the log's part of [`Service::status`], which costs less.
    pub async fn node_status(&self) -> Result<NodeStatus, Error> {
        self.log.status().await.map_err(Error::NotApplied)
    }

    /// Like [`Service::status`], with the hashes if the caller may see them.
    async fn status_for(&self, caller: Option<&Caller>) -> Result<Status, Error> {
        let node = self.node_status().await?;
        let quota_bytes = self.quota_bytes();
        let is_full = self.is_full();
        let settings = self.log.read_settings(settings::statuses);
        let (summary, hashes) =
            self.log.read_stale(|store| (store.summary(), caller.and_then(|caller| hashes_for(caller, store))));
        let oldest = self.log.read_stale(|store| store.loaded().ok().map(|state| state.oldest_moment()));
        // A store has no time before its first write.
        let oldest = oldest.filter(|oldest| oldest.unix_millis > 0);
        Ok(Status {
            is_full,
            quota_room_bytes: quota_bytes.saturating_sub(summary.size_bytes),
            memory: self.memory(),
            node,
            settings,
            applied: summary.applied,
            hashes,
            revision: summary.revision,
            compacted: summary.compacted,
            history_ms: oldest.map(|oldest| self.now().unix_millis.saturating_sub(oldest.unix_millis)),
            keys: summary.keys,
            leases: summary.leases,
            backup: None,
        })
    }

    /// Returns statistics of the local store, for metrics.
    pub fn stats(&self) -> StoreStats {
        let Summary { applied, keys, revision, compacted, size_bytes, leases, .. } =
            self.log.read_stale(Store::summary);
        let watchers = self.watchers.count();
        let canceled_watchers = self.watchers.canceled();
        StoreStats { applied, keys, revision, compacted, size_bytes, leases, watchers, canceled_watchers }
    }
}

/// Returns the hashes of the store, or `None` if the caller lacks the role `root`.
fn hashes_for(caller: &Caller, store: &Store) -> Option<Hashes> {
    if caller.authorize_at(store, Requirement::Root).is_err() {
        return None;
    }
    Some(Hashes {
        state_hash: format!("{:016x}", store.summary().content_hash),
        log_hash: format!("{:016x}", store.summary().log_hash),
    })
}
