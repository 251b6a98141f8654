//! Snapshot metadata: the log position of a snapshot, and the membership at that position.
//!
//! A snapshot file stores it as [`Meta`]. Raft needs only a part of it, in its own types.

use raft::eraftpb::SnapshotMetadata;
use raftkv_channels::WriteSnapshot;
use raftkv_cluster::LogPosition;
use raftkv_wal::snapshot::Meta;
use tokio::sync::oneshot;

use crate::commits::Commits;
use crate::core::{Configuration, Core};
use crate::membership::members::Members;

/// Asks the service for its state at the published index, and adds the metadata of that index.
///
/// The *published* index is that of the last committed entry passed to the service.
pub fn copy_state<A>(
    core: &Core,
    members: &Members,
    commits: &mut Commits<A>,
) -> impl Future<Output = (Meta, WriteSnapshot)> + use<A> {
    let meta = meta_at(commits.published(), core, members);
    let (reply, data) = oneshot::channel();
    commits.request_snapshot(reply);
    async move {
        // The service only drops the request when the process exits.
        let Ok(data) = data.await else { return std::future::pending().await };
        (meta, data)
    }
}

/// Returns the metadata of a snapshot at the published `index`.
pub fn meta_at(index: u64, core: &Core, members: &Members) -> Meta {
    let term = core.term_at(index).expect("the last entry applied is held");
    let log_hash = core.log_hash(index).expect("the last entry applied is held");
    let term_hashes = core.term_hashes().clone();
    Meta { term_hashes, ..members.meta(LogPosition { index, term }, log_hash, core.configuration()) }
}

/// Converts snapshot metadata to raft's type.
pub fn metadata(meta: &Meta) -> SnapshotMetadata {
    let mut metadata = SnapshotMetadata { index: meta.index, term: meta.term, ..SnapshotMetadata::default() };
    metadata.set_conf_state((&configuration(meta)).into());
    metadata
}

/// Returns a snapshot's voters and learners.
pub fn configuration(meta: &Meta) -> Configuration {
    Configuration {
        voters: meta.voters.clone(),
        learners: meta.learners.clone(),
        voters_outgoing: meta.voters_outgoing.clone(),
        learners_next: meta.learners_next.clone(),
        auto_leave: meta.auto_leave,
    }
}
