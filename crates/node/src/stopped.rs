//! The errors that stop a node. Their messages tell the operator what to do.
//!
//! After some errors, the data directory is unsafe to use. The replica then writes a *mark* into
//! it: a file that the next start finds.

use raftkv_channels::ServiceGone;
use raftkv_cluster::{MemberId, PeerUrl};
use raftkv_wal as wal;
use raftkv_wal::mark::{Mark, Remedy};

/// Why a node stopped without a shutdown request.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
#[non_exhaustive]
pub enum Stopped {
    #[error(transparent)]
    Wal(#[from] wal::Error),
    #[error(transparent)]
    ServiceGone(#[from] ServiceGone),
    #[error(
        "member {peer} reports that this member used a different data directory before, so voting with this one is \
         unsafe. Put the original directory back. If it is lost, move this one aside and start again to rejoin under a \
         new ID"
    )]
    OtherDirectory { peer: MemberId, is_new: bool },
    #[error(
        "member {peer} reports that another process runs with this member's data directory, or with a copy of it. A \
         member must never run twice. To rejoin under a new ID, move this directory aside and start again"
    )]
    Superseded { peer: MemberId },
    #[error(
        "this member acknowledged entries up to {commit} to leader {leader}, but its log ends at {last}: its disk lost \
         data. Restart the member: it will move its files aside and rejoin under a new ID"
    )]
    DataLost { leader: MemberId, commit: u64, last: u64 },
    #[error(
        "this member's log lacks the committed entry that added member {id}: its disk lost data. Restart the member: \
         it will move its files aside and rejoin under a new ID"
    )]
    UnknownVoter { id: MemberId },
    #[error(
        "this member's log has diverged from that of member {peer} and the cluster, probably because members were \
         restored from old disk copies. It may hold acknowledged writes that the cluster has lost. Save them, then \
         move the data directory aside and start again"
    )]
    Diverged { peer: MemberId },
    #[error(
        "this member has failed an integrity check: {detail}. Restart it to reload its data from disk, and test this \
         machine's RAM"
    )]
    CorruptState { detail: String },
    #[error(
        "this member's cluster lost its quorum, and an operator has recovered it from the data of member {peer}. Move \
         this data directory aside, but keep it, because it may have newer writes. Then start again to join the \
         recovered cluster, with its member list or a join URL"
    )]
    ClusterReplaced { peer: MemberId },
    #[error(
        "this member bootstrapped its own cluster, but the cluster of {by} has a leader and lists this address. This \
         member has stopped and keeps its files. To join that cluster, move the data directory aside and start again \
         with its member list or a join URL"
    )]
    Displaced { by: PeerUrl },
    #[error(
        "this member began to bootstrap a cluster, but {by} already has one; start this member again to join \
         that cluster"
    )]
    Preempted { by: PeerUrl },
    #[error(
        "this member was restored, but has stopped because {at} belongs to a working cluster, which may have newer \
         data. Check that cluster's keys before you stop or delete anything. To keep the restored data instead, stop \
         that cluster, and start this member before the others rejoin"
    )]
    OtherCluster { at: PeerUrl },
    /// This member was removed. This is a normal shutdown, not a failure.
    #[error(
        "this member was removed from the cluster. To rejoin under a new ID, move its data directory aside and start \
         it again with the cluster's member list or a join URL"
    )]
    Removed,
    #[error(
        "the cluster has replaced this member. Restart the member: it will move its files aside and rejoin under a new \
         ID"
    )]
    MemberReplaced,
    #[error("cannot read log entry {index}: a newer version wrote it. Upgrade this member")]
    NewerEntry { index: u64 },
    #[error("the cluster uses command format {format}, which requires a newer version of raftkv. Upgrade this member")]
    TooOld { format: u32 },
}

impl Stopped {
    /// Returns the mark that keeps the member from using its data directory again, if it is unsafe.
    pub fn mark(&self) -> Option<Mark> {
        match self {
            Stopped::Wal(error) => error.mark(),
            // If a known member has a new, empty directory, it has lost its disk.
            Stopped::DataLost { .. } | Stopped::UnknownVoter { .. } | Stopped::OtherDirectory { is_new: true, .. } => {
                Some(Mark::DataLost)
            }
            Stopped::OtherDirectory { .. } => Some(Mark::OtherDirectory),
            Stopped::Diverged { .. } => Some(Mark::Diverged),
            Stopped::Superseded { .. } => Some(Mark::Superseded),
            Stopped::ClusterReplaced { .. } => Some(Mark::ClusterReplaced),
            Stopped::Displaced { .. } => Some(Mark::Displaced),
            Stopped::Removed => Some(Mark::Removed),
            Stopped::MemberReplaced => Some(Mark::MemberReplaced),
            Stopped::ServiceGone(_)
            | Stopped::CorruptState { .. }
            | Stopped::Preempted { .. }
            | Stopped::OtherCluster { .. }
            | Stopped::NewerEntry { .. }
            | Stopped::TooOld { .. } => None,
        }
    }

    /// Returns what the message advises for the data directory, or `None` if it can stay as it is.
    pub fn remedy(&self) -> Option<Remedy> {
        match self {
            Stopped::Wal(error) => error.remedy(),
            Stopped::DataLost { .. } | Stopped::UnknownVoter { .. } | Stopped::MemberReplaced => Some(Remedy::Heal),
            Stopped::OtherDirectory { .. }
            | Stopped::Diverged { .. }
            | Stopped::Superseded { .. }
            | Stopped::ClusterReplaced { .. }
            | Stopped::Displaced { .. }
            | Stopped::Removed => Some(Remedy::MoveAside),
            Stopped::ServiceGone(_)
            | Stopped::CorruptState { .. }
            | Stopped::Preempted { .. }
            | Stopped::OtherCluster { .. }
            | Stopped::NewerEntry { .. }
            | Stopped::TooOld { .. } => None,
        }
    }
}
