//! Carries raft messages, snapshots and calls between the members of a cluster.
//!
//! The transport speaks HTTP/1.1, like etcd's rafthttp. `docs/design/transport.md`
//! describes the protocol. The node calls a [`Transport`] through the trait [`Peers`], and receives
//! [`PeerEvent`]s.
//!
//! ```text
//! node ──Peers::send──▶ outbox ──▶ streams ──▶ peer
//! node ◀─Event::Message─────────── streams ◀── peer
//! state ──▶ send_snapshot ──▶ receive_snapshot ──▶ snapshot file
//! ```
//!
//! # Guarantees
//!
//! - The node receives messages only from members that it has accepted, and each message at most
//!   once.
//! - Messages can be lost and reordered. The transport reports a peer that loses messages as
//!   [`PeerEvent::Unreachable`]. Raft retransmits them.
//! - Appends and forwarded writes have their own stream, so other messages do not wait behind them.
//!   If either stream stalls, the other one stops too.
//! - A snapshot arrives whole or not at all.
//! - A call is sent at most once. An error says whether the peer may have received it.
//! - Two members exchange everything if either of them can dial the other.
//! - Every queue is bounded, and the node never waits for a peer.
//!
//! The transport does not know the rules of raft. The node checks the content of the messages.
//!
//! # Reading order
//!
//! 1. `protocol`: the formats, without I/O.
//! 2. `events` and `snapshot`: what the node receives and sends.
//! 3. `state`: what the tasks share.
//! 4. `connections`: the tasks for one peer.
//! 5. `supervisor`, which starts those tasks for each peer.
//! 6. `requests`: calls and snapshots, and the listener that serves them.
//!
//! Each module imports only those that come before it.

#![warn(clippy::disallowed_types)]

mod connections;
mod events;
mod protocol;
mod requests;
mod snapshot;
mod state;
mod supervisor;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::Message;
use raftkv_channels::Rejection;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{ClusterId, LogSummary, Member, MemberId, PeerUrl, Process};
use raftkv_net::{Listener, Tls};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

pub use self::connections::discover::{discover, find_duplicate, invite, join, possible_urls, verify_joiner};
pub use self::connections::exchange::ForwardError;
pub use self::connections::ping::unix_micros;
pub use self::events::{PeerCheck, PeerEvent};
pub use self::protocol::codec::{FrameDecoder, FrameEncoder};
pub use self::protocol::frame;
pub use self::protocol::header::{DiskLatency, Hashes, MessageHeader, Packet, ReportedHealth};
pub use self::protocol::rejection::PeerRejection;
pub use self::protocol::stream_kind::{STREAM_SILENCE_MAX, StreamKind};
pub use self::protocol::versioned_report::VersionedReport;
pub use self::requests::startup_port::{StartupPort, record_inbound_peer};
pub use self::snapshot::{OutgoingSnapshot, SnapshotFiles, SnapshotSink};
pub use self::state::inbound_peers::InboundPeers;
pub use self::state::outbox::deduct_wait;
use self::state::shared::Shared;
use self::supervisor::PeerSupervisor;

/// The timeout for a response, and for the next byte of a stream. An idle stream sends keep-alives
/// at a shorter interval, so that it does not time out.
///
/// Like all timeouts for a peer, this one grows with the election timeout. See
/// [`raftkv_net::TimeoutScale`].
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections to and from all peers.
pub struct Transport {
    supervisor: Arc<PeerSupervisor>,
}

/// The identity of this member, and what the transport needs from the rest of the process.
pub struct Settings {
    pub id: MemberId,
    pub bootstrap_hash: u64,
    /// The process that this member announces to its peers.
    ///
    /// Peers reject a member that returns with a different directory ID. The boot number must be
    /// durable before the transport starts: peers use it to drop delayed messages from an earlier
    /// process, and to tell two processes on copies of one directory apart.
    pub process: Process,
    /// The cluster ID, if already known.
    pub cluster_id: Option<ClusterId>,
    /// The lost clusters that this member replaced in a disaster recovery. Their members must stop.
    pub replaces: Vec<ClusterId>,
    pub urls: Vec<PeerUrl>,
    /// Receives the URLs of the members that try to open a stream.
    pub inbound_peers: InboundPeers,
    pub tls: Tls,
    pub metrics: Arc<Metrics>,
    pub snapshots: Arc<dyn SnapshotFiles>,
    /// With `None`, every machine may join.
    pub join_policy: Option<JoinPolicy>,
}

/// Decides whether a machine that the cluster does not list may join. The argument says whether the
/// machine has presented a member's certificate.
pub type JoinPolicy = Arc<dyn Fn(bool) -> Pin<Box<dyn Future<Output = Result<bool, Rejection>> + Send>> + Send + Sync>;

impl Transport {
    /// Serves peers on `listeners` and connects to `peers`, until `shutdown` is cancelled or
    /// [`Peers::close`] is called.
    ///
    /// `peers` may contain this member, which is ignored.
    pub fn start(
        settings: Settings,
        listeners: Vec<Listener>,
        peers: Vec<Member>,
        events: mpsc::Sender<PeerEvent>,
        shutdown: CancellationToken,
    ) -> Transport {
        let shared = Shared::new(settings, events, shutdown.child_token());
        let supervisor = PeerSupervisor::new(shared.clone());
        let reporter = shared.clone();
        shared.tasks.spawn(async move { reporter.events.send_unreachable().await });
        shared.tasks.spawn_stopping(requests::listener::serve(supervisor.clone(), listeners));
        supervisor.set_members(peers);
        Transport { supervisor }
    }
}

/// The node's interface to its peers. No method blocks.
///
/// [`Transport`] implements it, and so does the simulated network.
pub trait Peers: Send {
    /// Queues each message for the peer that its `to` field names.
    ///
    /// If the peer's queue is full or has no stream, the transport drops the message and reports
    /// the peer as unreachable. A message to a member without a known address is dropped too. Pass
    /// all messages of one iteration of the node's loop in a single call, because each call wakes a
    /// peer's connection at most once.
    fn send(&self, packets: Vec<Packet>);

    /// Sends a snapshot: raft's MsgSnapshot, followed by the state that its metadata describes.
    ///
    /// The node receives one [`PeerEvent::SnapshotSent`], unless the transport closes first. At
    /// most four transfers run concurrently, one per peer; further calls fail immediately. Panics
    /// if the message is not a MsgSnapshot or carries data.
    fn send_snapshot(&self, message: Message, snapshot: OutgoingSnapshot);

    /// Returns whether the stream to a peer is open. A follower forwards writes only while its
    /// stream to the leader is open.
    fn can_send(&self, peer: MemberId) -> bool;

    /// Sends a request to a peer's node, such as a membership change. Returns the response.
    ///
    /// The request and the response are each limited to `CALL_BYTES_MAX` bytes.
    fn call(&self, peer: MemberId, body: Bytes) -> ForwardFuture<Bytes>;

    /// Sets the leader that this member reports to its peers.
    ///
    /// If this member is not that leader, its queued appends and forwarded writes may be dropped.
    /// Each call also aborts the outgoing snapshot transfers that are in progress.
    fn set_leader(&self, leader: Option<MemberId>);

    /// Sets the summary of the log that this member sends in its handshakes.
    fn set_log_summary(&self, log: Option<LogSummary>);

    /// Sets the cluster ID once the node knows it. Members of other clusters are then rejected.
    fn set_cluster_id(&self, cluster_id: ClusterId);

    /// Sets the members that the log lists.
    ///
    /// Connects to new members, and reconnects immediately if a member's URLs have changed. Removes
    /// peers that are no longer listed. Peers that were never listed stay.
    ///
    /// `peers` has the URLs to dial, and `logged` has the URLs that the log records. The two lists
    /// differ if discovery has found a member at another URL. Either list may be stale, so the
    /// transport tries both when it looks for a second process on a copy of the member's data
    /// directory.
    fn set_peers(&self, peers: Vec<Member>, logged: Vec<Member>);

    /// Closes all connections with a member. If the member reconnects, the transport asks the node
    /// again whether to accept it.
    ///
    /// Use this method for a removed member that [`Peers::set_peers`] never listed, for example
    /// after a snapshot.
    fn drop_peer(&self, id: MemberId);

    /// Returns the status of all peers, sorted by ID.
    fn status(&self) -> Vec<PeerStatus>;

    /// Returns the system clocks as Unix times in milliseconds: first this member's clock, and then
    /// the clock of each peer that has reported one.
    fn system_clocks(&self) -> Vec<u64>;

    /// Stops all tasks and closes all connections. Queued messages are lost.
    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
}

/// A peer's response to a call.
pub type ForwardFuture<T> = Pin<Box<dyn Future<Output = Result<T, ForwardError>> + Send>>;

impl Peers for Transport {
    fn send(&self, mut packets: Vec<Packet>) {
        packets.sort_by_key(|packet| packet.message.to);
        let mut packets = packets.into_iter().peekable();
        while let Some(to) = packets.peek().map(|packet| packet.message.to) {
            let group = std::iter::from_fn(|| packets.next_if(|packet| packet.message.to == to));
            match self.supervisor.peer(MemberId(to)) {
                Some(peer) => {
                    let dropped = peer.outbox.push(group);
                    self.supervisor.shared.record_dropped(&peer, dropped);
                }
                None => {
                    // Count outside of the logging macro, which skips its arguments when the level
                    // is disabled. Counting consumes the messages, and without that the loop would
                    // never end.
                    let messages = group.count();
                    tracing::debug!(to, messages, "dropped messages to a member without a known address");
                }
            }
        }
    }

    fn send_snapshot(&self, message: Message, snapshot: OutgoingSnapshot) {
        let peer = self.supervisor.peer(MemberId(message.to));
        requests::send_snapshot::send_snapshot(&self.supervisor.shared, peer, message, snapshot);
    }

    fn can_send(&self, peer: MemberId) -> bool {
        self.supervisor.peer(peer).is_some_and(|peer| peer.outbox.is_attached())
    }

    fn call(&self, peer: MemberId, body: Bytes) -> ForwardFuture<Bytes> {
        let supervisor = self.supervisor.clone();
        Box::pin(async move { requests::call::call(&supervisor, peer, body).await })
    }

    fn set_leader(&self, leader: Option<MemberId>) {
        self.supervisor.shared.set_leader(leader);
        // A former leader drops its queued appends. On a slow link, those appends would keep its
        // followers from electing the next leader.
        if leader != Some(self.supervisor.shared.identity.id) {
            for peer in self.supervisor.peers() {
                peer.outbox.drop_entries();
            }
        }
    }

    fn set_log_summary(&self, log: Option<LogSummary>) {
        *self.supervisor.shared.identity.log.lock() = log;
    }

    fn set_cluster_id(&self, cluster_id: ClusterId) {
        self.supervisor.set_cluster_id(cluster_id);
    }

    fn set_peers(&self, peers: Vec<Member>, logged: Vec<Member>) {
        *self.supervisor.logged.lock() = logged;
        self.supervisor.set_members(peers);
    }

    fn drop_peer(&self, id: MemberId) {
        self.supervisor.remove(id);
    }

    fn status(&self) -> Vec<PeerStatus> {
        self.supervisor.peers().iter().map(|peer| peer.status()).collect()
    }

    fn system_clocks(&self) -> Vec<u64> {
        let peers = self.supervisor.peers().into_iter().filter_map(|peer| peer.system_clock());
        std::iter::once(connections::ping::system_clock()).chain(peers).map(|time| time.as_millis() as u64).collect()
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.supervisor.shared.tasks.close())
    }
}
