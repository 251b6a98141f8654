//! The two channels between a service and its *node*, the task that runs raft.
//!
//! ```text
//! clients ──propose channel──▶ node ──commit channel──▶ state machine
//! ```
//!
//! The service's clients send [`Request`]s into the [`propose_channel`]. The node sends [`Commit`]s
//! into the [`commit_channel`], and the service applies them in log order. Commands are bytes and
//! the service's output `A` is opaque, so the node can replicate any service.
//!
//! Everything else that the two sides share is in the [`cells`].

#![warn(clippy::disallowed_types)]

pub mod advisor;
pub mod cells;
mod change;
pub mod clock;
pub mod leader_requests;
mod payload;
pub mod state_checks;
#[cfg(any(debug_assertions, feature = "testing"))]
mod testing;
pub mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use raftkv_cluster::discovery::ClusterView;
use raftkv_cluster::health::HealthReports;
use raftkv_cluster::status::{Lags, NodeStatus, Positions, Verification};
pub use raftkv_cluster::{COMMAND_BYTES_MAX, Space};
use raftkv_cluster::{ClusterId, LogPosition, Member, MemberId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

pub use self::change::{
    ChangeFailure, ChangeReply, ClusterChange, Conflict, JoinRequest, JoinerDirectory, LeaderPriority,
};
use self::leader_requests::LeaderReply;
pub use self::payload::{Payload, SHARED_COMMAND_BYTES_MAX};

/// Identifies a write: the node that accepted it, the boot of that node, and a counter.
///
/// The ID is stored in the log entry. Each member skips a write whose ID it has already applied, so
/// a node may safely retry a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct RequestId {
    pub node: MemberId,
    /// Increases with each start of the node.
    pub boot: u64,
    /// Increases with each write since that start. The first is 1.
    pub counter: u64,
}

impl RequestId {
    pub const BYTES: usize = 24;

    /// Returns node, boot and counter as three little-endian `u64`.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.node.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.boot.to_le_bytes());
        bytes[16..].copy_from_slice(&self.counter.to_le_bytes());
        bytes
    }

    /// Reads the bytes of [`RequestId::to_bytes`]. Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self::from_array)
    }

    fn from_array(bytes: &[u8; Self::BYTES]) -> Self {
        let (numbers, _) = bytes.as_chunks();
        RequestId {
            node: MemberId(u64::from_le_bytes(numbers[0])),
            boot: u64::from_le_bytes(numbers[1]),
            counter: u64::from_le_bytes(numbers[2]),
        }
    }
}

/// A client's request to the node.
#[derive(Debug)]
pub enum Request<A> {
    /// Replicates `command`. Completes when this node has applied it, or when it fails. A write
    /// with `received_at` has an age limit, which counts from that time.
    Write { command: Bytes, received_at: Option<Instant>, reply: WriteReply<A> },
    /// Makes a read of the local state linearizable. Completes when this node has applied
    /// every entry that was committed at the time of the request.
    Read { reply: ReadReply },
    /// Passes `body` to the leader's service, and completes with its response. See
    /// [`leader_requests`].
    ToLeader { body: Bytes, reply: LeaderReply },
    /// Concurrent reads and writes, batched so that they wake the node only once. Each request has
    /// its own outcome.
    Batch(Vec<Request<A>>),
    /// Changes the membership or the leader. Completes when this node knows the outcome.
    Reconfigure { change: ClusterChange, reply: ChangeReply },
    /// Asks for the node's status.
    Status { reply: oneshot::Sender<NodeStatus> },
    /// Asks for the node's view of the cluster.
    Describe { reply: oneshot::Sender<ClusterView> },
    /// Asks for a copy of the state at one log position.
    Copy { reply: oneshot::Sender<Result<StateCopy, Rejection>> },
    /// Asks which members lag behind. `None` if no leader responds.
    Lags { reply: oneshot::Sender<Option<Lags>> },
    /// Asks every member for its position in the log.
    Positions { reply: oneshot::Sender<Positions> },
    /// Asks every member for its health report.
    HealthReports { reply: oneshot::Sender<HealthReports> },
    /// Makes every member verify its memory and its files.
    Verify { reply: oneshot::Sender<Verification> },
    /// Takes an ordinary snapshot, unless the newest snapshot already includes the entry at
    /// `index`. Completes once a snapshot includes that entry, or as soon as no snapshot can
    /// currently be written.
    TakeSnapshot { index: u64, reply: oneshot::Sender<()> },
    /// Replaces this member's files with a snapshot and a new segment. The reply is true if all
    /// older files are gone.
    EraseFiles { reply: oneshot::Sender<bool> },
}

/// The service's state at one log position, and the metadata that a new cluster needs.
pub struct StateCopy {
    /// The last entry in the copy.
    pub position: LogPosition,
    pub cluster_id: Option<ClusterId>,
    /// The newest format of the commands in the log.
    pub command_format: u32,
    pub members: Vec<Member>,
    pub data: oneshot::Receiver<WriteSnapshot>,
}

impl fmt::Debug for StateCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StateCopy({}, term {})", self.position.index, self.position.term)
    }
}

/// Term and leader as this node knows them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The current raft term.
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<MemberId>,
    /// Whether this node leads after a leadership transfer. It is false on followers.
    pub is_transferred: bool,
}

pub type WriteReply<A> = oneshot::Sender<Result<Applied<A>, Failure>>;
pub type ReadReply = oneshot::Sender<Result<(), Rejection>>;

/// Sends a response, or drops it if the client has stopped waiting.
pub fn respond<T>(reply: oneshot::Sender<T>, value: T) {
    reply.send(value).ok();
}

/// A committed write that this node has applied, with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied<A> {
    /// The log entry, which several writes may share.
    pub position: LogPosition,
    /// The result of `StateMachine::apply`.
    pub output: A,
}

/// Why a write failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The write is not applied, and never will be.
    #[error("not applied: {0}")]
    Rejected(Rejection),
    /// The write may have been applied, or may be applied later.
    #[error("outcome unknown: the write was proposed but timed out, and may still be applied")]
    Unknown,
}

/// Why a node rejected a request.
///
/// The order of the variants is part of the peer protocol, so add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[allow(missing_docs, reason = "the messages describe the variants")]
#[non_exhaustive]
pub enum Rejection {
    #[error("no leader within the request timeout")]
    NoLeader,
    #[error("too many requests in flight")]
    Busy,
    /// The write needs the disk of `member`, because that member serves the write, is the leader,
    /// or is needed for a quorum.
    #[error("the disk of member {member} is full")]
    DiskFull { member: MemberId },
    #[error("the disk does not respond")]
    DiskHung,
    #[error("this member is behind the leader and did not catch up in time")]
    Behind,
    #[error("this member's data has diverged from the cluster's; use another member")]
    Diverged,
    /// The command is invalid, or the member's version is too old for it. The version of a member
    /// that has never started is unknown.
    #[error(
        "member {member} cannot apply this command, because its version is too old or unknown; upgrade that \
         member, or start it if it is new"
    )]
    NotUnderstood { member: MemberId },
    #[error("the member is stopping")]
    Stopping,
    #[error("the command is larger than {COMMAND_BYTES_MAX} bytes")]
    TooLarge,
    /// Only the member that receives a typed command reports this. It is never sent to a peer.
    #[error("the command cannot be serialized and deserialized; check its serde attributes (the log has the cause)")]
    NotSerializable,
}

/// Writes the service's state at one index, in the service's own format.
pub type WriteSnapshot = Box<dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send>;

/// An instruction from the node to the service. The service follows them in order.
pub enum Commit<A> {
    /// Apply the writes of an entry.
    ///
    /// `replies` has one element for each write: `Some` if its client waits at this node.
    Apply { position: LogPosition, payload: Payload, replies: Vec<Option<WriteReply<A>>> },
    /// Advance the applied index. The entry contains nothing for the service.
    Skip { position: LogPosition },
    /// Advance the applied index and set the cluster ID. This comes once, before the first write.
    Identify { position: LogPosition, cluster_id: ClusterId },
    /// Note that the state now has every write from before this member joined the cluster.
    Joined,
    /// Release these reads, because everything before them is applied.
    Barrier { replies: Vec<ReadReply> },
    /// Return the state at exactly this log position.
    ///
    /// This must be fast: another thread writes the state to a file while the service continues.
    Snapshot { reply: oneshot::Sender<WriteSnapshot> },
    /// Replace the whole state with another member's snapshot at `index`.
    ///
    /// The data is verified. Read it to its end.
    Restore { index: u64, cluster_id: Option<ClusterId>, data: Box<dyn io::Read + Send> },
}

impl<A> Commit<A> {
    /// Returns the applied index after this commit, if the commit changes it.
    pub fn index(&self) -> Option<u64> {
        match self {
            Commit::Apply { position, .. } | Commit::Skip { position } | Commit::Identify { position, .. } => {
                Some(position.index)
            }
            Commit::Restore { index, .. } => Some(*index),
            Commit::Joined | Commit::Barrier { .. } | Commit::Snapshot { .. } => None,
        }
    }

    /// Bytes of the commands in this commit.
    fn size_bytes(&self) -> usize {
        match self {
            Commit::Apply { payload, .. } => payload.commands().len(),
            Commit::Skip { .. }
            | Commit::Identify { .. }
            | Commit::Joined
            | Commit::Barrier { .. }
            | Commit::Snapshot { .. }
            | Commit::Restore { .. } => 0,
        }
    }
}

impl<A> fmt::Debug for Commit<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Commit::Apply { position: LogPosition { index, term }, payload, .. } => {
                let requests: Vec<RequestId> = payload.iter().map(|(request, _)| request).collect();
                write!(f, "Apply({index}, term {term}, {requests:?})")
            }
            Commit::Skip { position: LogPosition { index, term } } => write!(f, "Skip({index}, term {term})"),
            Commit::Identify { position: LogPosition { index, term }, cluster_id } => {
                write!(f, "Identify({index}, term {term}, {cluster_id})")
            }
            Commit::Joined => write!(f, "Joined"),
            Commit::Barrier { replies } => write!(f, "Barrier({} reads)", replies.len()),
            Commit::Snapshot { .. } => write!(f, "Snapshot"),
            Commit::Restore { index, .. } => write!(f, "Restore({index})"),
        }
    }
}

/// Creates the channel from the service's clients to the node. Besides writes, it carries reads,
/// membership changes and status requests.
///
/// While `requests_max` requests wait in it, the clients' handles reject further ones as busy. A
/// batch counts as one request.
pub fn propose_channel<A>(requests_max: usize) -> (ProposeSender<A>, ProposeReceiver<A>) {
    mpsc::channel(requests_max)
}

/// The clients' end of the propose channel.
pub type ProposeSender<A> = mpsc::Sender<Request<A>>;

/// The node's end of the propose channel.
pub type ProposeReceiver<A> = mpsc::Receiver<Request<A>>;

/// Creates the channel from the node to the service.
///
/// The channel is unbounded, because the node must never wait for the service. Instead, the node
/// rejects new writes while the backlog is too large. The commands share their memory with the
/// node's copy of the log.
pub fn commit_channel<A>() -> (CommitSender<A>, CommitReceiver<A>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let progress = Arc::<ApplyProgress>::default();
    (
        CommitSender { sender, progress: progress.clone() },
        CommitReceiver { receiver, progress, received_bytes: 0, received_index: 0 },
    )
}

/// The service's progress in applying the commits.
#[derive(Default)]
struct ApplyProgress {
    backlog_bytes: AtomicUsize,
    applied: AtomicU64,
}

/// The node's end of the commit channel.
pub struct CommitSender<A> {
    sender: mpsc::UnboundedSender<Vec<Commit<A>>>,
    progress: Arc<ApplyProgress>,
}

impl<A> CommitSender<A> {
    /// Sends the commits of one iteration. Fails if the service has ended.
    pub fn publish(&self, commits: Vec<Commit<A>>) -> Result<(), ServiceGone> {
        let size = commits.iter().map(Commit::size_bytes).sum();
        self.progress.backlog_bytes.fetch_add(size, Ordering::Relaxed);
        self.sender.send(commits).map_err(|_| ServiceGone)
    }

    /// Bytes of commands that were sent and that the service has not applied yet.
    pub fn backlog_bytes(&self) -> usize {
        self.progress.backlog_bytes.load(Ordering::Relaxed)
    }

    /// Index of the last entry from this channel that the service has applied, or 0.
    pub fn applied(&self) -> u64 {
        self.progress.applied.load(Ordering::Acquire)
    }
}

/// The service no longer receives commits.
#[derive(Debug, thiserror::Error)]
#[error("the state machine has stopped")]
pub struct ServiceGone;

/// The service's end of the commit channel.
pub struct CommitReceiver<A> {
    receiver: mpsc::UnboundedReceiver<Vec<Commit<A>>>,
    progress: Arc<ApplyProgress>,
    /// Bytes of the commands that the last call of [`CommitReceiver::receive`] returned.
    received_bytes: usize,
    /// Index of the last entry that `receive` has returned.
    received_index: u64,
}

impl<A> CommitReceiver<A> {
    /// Waits for commits and appends them to `batch`, which must be empty. Returns false if the
    /// node has ended.
    ///
    /// Calling this method reports the commits of the previous call as applied.
    pub async fn receive(&mut self, batch: &mut Vec<Commit<A>>) -> bool {
        self.progress.backlog_bytes.fetch_sub(std::mem::take(&mut self.received_bytes), Ordering::Relaxed);
        self.progress.applied.store(self.received_index, Ordering::Release);
        let Some(first) = self.receiver.recv().await else {
            return false;
        };
        batch.extend(first);
        while let Ok(more) = self.receiver.try_recv() {
            batch.extend(more);
        }
        self.received_bytes = batch.iter().map(Commit::size_bytes).sum();
        self.received_index = batch.iter().rev().find_map(Commit::index).unwrap_or(self.received_index);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_survives_encoding() {
        let id = RequestId { node: MemberId(1), boot: u64::MAX, counter: 3 };
        assert_eq!(RequestId::from_bytes(&id.to_bytes()), Some(id));
        assert_eq!(RequestId::from_bytes(&[0; 23]), None);
    }

    #[tokio::test]
    async fn backlog_counts_unapplied_commands() {
        let (sender, mut receiver) = commit_channel::<()>();
        let request = RequestId { node: MemberId(1), boot: 1, counter: 1 };
        let payload = Payload::one(request, Bytes::from_static(b"12345"));
        let apply = Commit::Apply { position: LogPosition { index: 2, term: 1 }, payload, replies: vec![None] };
        sender.publish(vec![apply, Commit::Skip { position: LogPosition { index: 3, term: 1 } }]).unwrap();
        assert_eq!(sender.backlog_bytes(), 5);
        let mut batch = Vec::new();
        assert!(receiver.receive(&mut batch).await);
        assert_eq!((batch.len(), sender.backlog_bytes()), (2, 5), "received commits are not applied yet");
        sender.publish(vec![]).unwrap();
        assert!(receiver.receive(&mut batch).await);
        assert_eq!(sender.backlog_bytes(), 0);
    }
}
