//! Carries raft messages, snapshots and forwarded requests between the members of a cluster.
//!
//! The transport speaks HTTP/1.1, like etcd's rafthttp. `docs/design/peer-protocol.md` describes
//! the protocol. The node calls a [`Transport`] through the trait [`Peers`], and receives
//! [`Event`]s.
//!
//! ```text
//! node ──Peers::send──▶ outbox ──▶ stream, or pipeline without a stream ──▶ peer
//! node ◀─Event::Message─────────── stream, or listener                  ◀── peer
//! snapshot file ──▶ snapshot/send ──▶ snapshot/receive ──▶ snapshot file
//! ```
//!
//! # Guarantees
//!
//! - The node receives messages only from members that it has accepted, and each message at most
//!   once.
//! - Messages can be lost and reordered. The transport reports a peer that loses messages as
//!   [`Event::Unreachable`]. Raft sends again.
//! - Heartbeats, votes and acknowledgements overtake log entries.
//! - A snapshot arrives whole or not at all.
//! - A forwarded request is sent at most once. An error says whether the leader can have received
//!   it.
//! - Every queue is bounded, and the node never waits for a peer.
//!
//! The transport does not know the rules of raft. The node checks the content of the messages.
//!
//! # Reading order
//!
//! 1. Formats, without I/O: `frame`, `propose`, `rejection`, `handshake`.
//! 2. State: `log_throttle`, `events`, `outbox`, `snapshot/progress`, `peer`, `known_peers`,
//!    `tasks`, `shared`.
//! 3. Connections to a peer: `dial`, `exchange`, `stream`, `pipeline`, `probe`.
//! 4. The peers as a whole: `supervisor`, which starts those tasks for each peer.
//! 5. Requests: `forward`, `introduce`, `snapshot/send`, `snapshot/receive`, and `listener`, which
//!    answers them.
//!
//! Each file imports only files that come before it.

mod dial;
mod events;
mod exchange;
mod forward;
#[doc(hidden)]
pub mod frame;
#[cfg(any(test, feature = "testing"))]
#[path = "../../testing/transport/fuzzing.rs"]
pub mod fuzzing;
mod handshake;
mod introduce;
mod known_peers;
mod listener;
mod log_throttle;
mod outbox;
mod peer;
mod pipeline;
mod probe;
mod propose;
mod rejection;
mod shared;
mod snapshot;
mod stream;
mod supervisor;
mod tasks;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::Message;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

pub use self::events::{Event, Introduction, PeerCheck};
pub use self::forward::{ProposeError, RECONFIGURE_BYTES_MAX};
pub use self::frame::{FRAME_BYTES_MAX, FRAME_ENTRIES_MAX, FRAME_OVERHEAD_BYTES};
pub use self::introduce::{IntroduceError, introduce, join};
pub use self::propose::PROPOSE_BYTES_MAX;
pub use self::rejection::PeerRejection;
use self::shared::Shared;
pub use self::snapshot::{SnapshotFiles, SnapshotSink};
use self::supervisor::Supervisor;
use crate::channel::{Rejection, RequestId};
use crate::cluster::{ClusterId, Member, PeerUrl, Process};
use crate::metrics::Metrics;
use crate::status::PeerStatus;

/// Time for an answer, and for the next byte of a stream. A writer sends keep-alives more often.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections to and from all peers.
pub struct Transport {
    supervisor: Arc<Supervisor>,
}

/// The identity of this member, and what the transport needs from the rest of the process.
pub struct Settings {
    pub id: u64,
    pub bootstrap_hash: u64,
    /// What this member says about itself.
    ///
    /// Peers refuse a member that comes back with another nonce. The boot number must be durable
    /// before the transport starts: peers drop what an earlier process left in the network. Of two
    /// processes on copies of one directory, they refuse the one with the lower number.
    pub process: Process,
    /// The store, if this member knows it already.
    pub cluster_id: Option<ClusterId>,
    /// The stores of the lost clusters that this member has rescued. Their members are told to stop.
    pub replaces: Vec<ClusterId>,
    pub urls: Vec<PeerUrl>,
    pub metrics: Arc<Metrics>,
    pub snapshots: Arc<dyn SnapshotFiles>,
}

impl Transport {
    /// Serves peers on `listeners` and connects to `peers`, until `shutdown` is cancelled or
    /// [`Peers::close`] is called.
    ///
    /// `peers` may contain this member, which is ignored.
    pub fn start(
        settings: Settings,
        listeners: Vec<TcpListener>,
        peers: Vec<Member>,
        events: mpsc::Sender<Event>,
        shutdown: CancellationToken,
    ) -> Transport {
        let shared = Shared::new(settings, events, shutdown.child_token());
        let supervisor = Supervisor::new(shared.clone());
        let reporter = shared.clone();
        shared.tasks.spawn(async move { reporter.events.send_unreachable().await });
        shared.tasks.spawn_stopping(listener::serve(supervisor.clone(), listeners));
        supervisor.set_members(peers);
        Transport { supervisor }
    }
}

/// The node's interface to its peers. No method blocks.
///
/// [`Transport`] implements it, and so does the network of the simulation.
pub trait Peers: Send {
    /// Queues each message for the peer in its `to`.
    ///
    /// A full queue drops the message and reports the peer as unreachable. A message to a member
    /// without a known address is dropped. Pass all messages of a turn in one call: each call wakes
    /// a peer's connection at most once.
    fn send(&self, messages: Vec<Message>);

    /// Sends a snapshot: the MsgSnapshot, and the file that its metadata names.
    ///
    /// The node receives one [`Event::SnapshotSent`], unless the transport closes first. A peer
    /// gets one snapshot at a time, and four peers at once; further calls fail at once. Panics if
    /// the message is no MsgSnapshot or has data.
    fn send_snapshot(&self, message: Message);

    /// Forwards writes to the leader. Returns the outcome of each, in order.
    ///
    /// Panics if they exceed [`PROPOSE_BYTES_MAX`].
    fn propose(&self, leader: u64, proposals: Vec<(RequestId, Bytes)>) -> ForwardFuture<Vec<Result<(), Rejection>>>;

    /// Forwards a membership change to the leader. Returns the leader's answer.
    ///
    /// Both have at most [`RECONFIGURE_BYTES_MAX`] bytes.
    fn reconfigure(&self, leader: u64, body: Bytes) -> ForwardFuture<Bytes>;

    /// Sets the leader that this member names to its peers, 0 for none.
    fn set_leader(&self, leader: u64);

    /// Sets the store, once the node knows it. Members with another one are refused from now on.
    fn set_cluster_id(&self, cluster_id: ClusterId);

    /// Sets the members that the log lists.
    ///
    /// Connects to new ones, and at once to those whose URLs have changed. Removes peers that are
    /// no longer listed. Peers that were never listed stay.
    fn set_peers(&self, peers: Vec<Member>);

    /// Closes all connections with a member. The node must accept it again at its next attempt.
    ///
    /// For removed members that [`Peers::set_peers`] never listed, as after a snapshot.
    fn drop_peer(&self, id: u64);

    /// Returns the status of all peers, by ID.
    fn status(&self) -> Vec<PeerStatus>;

    /// Ends all tasks and connections. Queued messages are lost.
    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
}

/// The leader's answer to a forwarded request.
pub type ForwardFuture<T> = Pin<Box<dyn Future<Output = Result<T, ProposeError>> + Send>>;

impl Peers for Transport {
    fn send(&self, mut messages: Vec<Message>) {
        messages.sort_by_key(|message| message.to);
        let mut messages = messages.into_iter().peekable();
        while let Some(to) = messages.peek().map(|message| message.to) {
            let group = std::iter::from_fn(|| messages.next_if(|message| message.to == to));
            match self.supervisor.peer(to) {
                Some(peer) => {
                    let dropped = peer.outbox.push(group);
                    self.supervisor.shared.record_dropped(&peer, dropped);
                }
                None => {
                    // Counted outside of the macro, which skips its arguments when the level is
                    // disabled. The loop ends only if the messages are consumed.
                    let messages = group.count();
                    tracing::debug!(to, messages, "dropped messages to a member without a known address");
                }
            }
        }
    }

    fn send_snapshot(&self, message: Message) {
        let peer = self.supervisor.peer(message.to);
        snapshot::send::send_snapshot(&self.supervisor.shared, peer, message);
    }

    fn propose(&self, leader: u64, proposals: Vec<(RequestId, Bytes)>) -> ForwardFuture<Vec<Result<(), Rejection>>> {
        let supervisor = self.supervisor.clone();
        Box::pin(async move { forward::propose(&supervisor, leader, &proposals).await })
    }

    fn reconfigure(&self, leader: u64, body: Bytes) -> ForwardFuture<Bytes> {
        let supervisor = self.supervisor.clone();
        Box::pin(async move { forward::reconfigure(&supervisor, leader, body).await })
    }

    fn set_leader(&self, leader: u64) {
        self.supervisor.shared.set_leader(leader);
    }

    fn set_cluster_id(&self, cluster_id: ClusterId) {
        self.supervisor.set_cluster_id(cluster_id);
    }

    fn set_peers(&self, peers: Vec<Member>) {
        self.supervisor.set_members(peers);
    }

    fn drop_peer(&self, id: u64) {
        self.supervisor.remove(id);
    }

    fn status(&self) -> Vec<PeerStatus> {
        self.supervisor.status()
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.supervisor.shared.tasks.close())
    }
}

/// Locks a mutex. No code of the transport panics while it holds one.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of a transport lock panics")
}
