//! The errors that stop a node. Their messages tell the operator what to do.
//!
//! After some errors, the data directory is unsafe to use. The replica then writes a *mark* into
//! it: a file that the next start finds.

use raftkv_channels::ServiceGone;
use raftkv_cluster::PeerUrl;
use raftkv_wal as wal;
use raftkv_wal::mark::Mark;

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
        "member {peer} knows this member by another data directory: this one was wiped, or is not its own. A member \
         that forgot its votes must not vote again. Put the old directory back; if it is lost, move this one aside \
         and start again, to rejoin under a new ID"
    )]
    OtherDirectory { peer: u64, is_new: bool },
    #[error(
        "member {peer} reports that another process runs with this member's data directory, or with a copy of it. A \
         member must never run twice. To rejoin under a new ID, move this directory aside and start again"
    )]
    Superseded { peer: u64 },
    #[error(
        "this member acknowledged entries up to {commit} to leader {leader}, but its log ends at {last}: its disk lost \
         data. The next start sets the files aside, and rejoins under a new ID"
    )]
    DataLost { leader: u64, commit: u64, last: u64 },
    #[error(
        "this member's log lacks the addition of member {id}, which it has committed itself: its disk lost data. The \
         next start sets the files aside, and rejoins under a new ID"
    )]
    UnknownVoter { id: u64 },
    #[error(
        "this member's log contradicts that of member {peer} and the cluster, probably because members were restored \
         from old copies, or it is thousands of terms behind. It may hold acknowledged writes that the cluster has \
         lost. Save them, then move the data directory aside and start again"
    )]
    Diverged { peer: u64 },
    #[error(
        "this member has failed an integrity check: {detail}. Start it again to reload its state. If the fault returns, \
         it sets its files aside and rejoins; check this machine's memory"
    )]
    CorruptState { detail: String },
    #[error(
        "this member's cluster lost its quorum, and an operator has recovered it from the data of member {peer}. This \
         member's data is no longer in use: move its directory aside, because it may have newer writes, and start \
         again with the member list or a join URL of the recovered cluster"
    )]
    ClusterReplaced { peer: u64 },
    #[error(
        "this member bootstrapped its own cluster, but the cluster of {by} has a leader and lists this address. This \
         member has stopped and keeps its files. To join that cluster, move the data directory aside and start again \
         with its member list or a join URL"
    )]
    Displaced { by: PeerUrl },
    #[error("this member began to bootstrap a cluster, but {by} already has one; start it again to join that cluster")]
    Preempted { by: PeerUrl },
    #[error("this member was restored and is still alone, but {at} belongs to a working cluster")]
    OtherCluster { at: PeerUrl },
    /// This member was removed. This is a normal shutdown, not a failure.
    #[error(
        "this member was removed from the cluster. To rejoin under a new ID, move its data directory aside and start \
         it again. With etcd's flags, first run `etcdctl member add`, and use the settings that it prints"
    )]
    Removed,
    #[error("the cluster has replaced this member. The next start sets the files aside, and rejoins under a new ID")]
    MemberReplaced,
    #[error(
        "entry {index} is of a kind that this version of raftkv does not know: a newer version wrote it. Upgrade this \
         member"
    )]
    NewerEntry { index: u64 },
    #[error(
        "the members use commands of format {format}, which this version of raftkv does not know: a newer version has \
         been in use. Upgrade this member"
    )]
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
}
