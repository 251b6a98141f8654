//! Keeps a removed node in the cluster until a remaining voter has persisted the removal.
//!
//! Elections use the membership that is known to be committed. Suppose that member 1 is removed
//! from a cluster of two, and member 2 loses power before its commit index is durable. Member 2
//! restarts with both voters, so it can never be elected if member 1 has already left.
//!
//! A node therefore stops applying entries just before its own removal, and persists no later
//! commit index. To raft, the node is merely slow to apply: it still votes, and as a leader it
//! still announces the commit. The node stops when a peer rejects its handshake. The peer does so
//! only once [`Core::may_confirm_removals`] is true.

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};
use raftkv_cluster::MemberId;

use super::Core;

impl Core {
    /// Drops this node's removal, and all later entries, from the next committed entries.
    pub(super) fn truncate_at_own_removal(&mut self, committed: &mut Vec<Entry>) {
        if self.own_removal.is_none()
            && let Some(removal) = committed.iter().find(|entry| removes(entry, self.raft.id()))
        {
            tracing::info!("this member is being removed; it stops once a remaining voter confirms the removal");
            self.own_removal = Some(removal.index);
        }
        if let Some(removal) = self.own_removal {
            committed.retain(|entry| entry.index < removal);
        }
    }
}

/// Whether `entry` is a membership change that removes member `id`.
fn removes(entry: &Entry, id: MemberId) -> bool {
    if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
        return false;
    }
    let is_removal = |single: &ConfChangeSingle| {
        single.get_change_type() == ConfChangeType::RemoveNode && MemberId(single.node_id) == id
    };
    // A malformed change is reported when it is applied.
    ConfChangeV2::parse_from_bytes(&entry.data).is_ok_and(|change| change.changes.iter().any(is_removal))
}
