//! Events from the transport to the node.
//!
//! The *node* is the task that runs raft. The startup monitor uses the same channel for the results
//! of *discovery*, in which it asks other processes which cluster they belong to.
//!
//! A *stream* is an endless HTTP response that carries raft messages. The member that receives the
//! messages is therefore the one that sends the HTTP request. This member requests the *inbound*
//! stream, which carries a peer's messages. The peer requests the *outbound* stream, which carries
//! this member's messages.

use std::collections::BTreeSet;
use std::future;

use bytes::Bytes;
use raft::eraftpb::Message;
use raftkv_channels::{ChangeReply, ClusterChange};
use raftkv_cluster::discovery::ClusterView;
use raftkv_cluster::{LogSummary, MemberId, PeerUrl, Process};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::IO_TIMEOUT;
use crate::protocol::header::Packet;
use crate::protocol::rejection::PeerRejection;

/// An event for the node.
///
/// The channel is bounded. While it is full, the transport stops reading from its peers, and TCP
/// applies backpressure.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every event is a message, and a box would cost an allocation each"
)]
pub enum PeerEvent {
    /// A deduplicated raft message from a verified sender. The transport has not checked its
    /// content.
    Message(Packet),
    /// A part of a long message has arrived: the link is slow, but the peer is reachable.
    PartialMessage { peer: MemberId },
    /// A request from another member's node, such as a membership change.
    ///
    /// The transport does not parse the request or the response; each has at most `CALL_BYTES_MAX`
    /// bytes. Dropping `reply` tells the requesting member that the outcome is unknown.
    Call { body: Bytes, reply: oneshot::Sender<Bytes> },
    /// A snapshot from a verified sender. Its file is verified and durable.
    Snapshot { message: Message },
    /// A [`Peers::send_snapshot`](crate::Peers::send_snapshot) has finished. Sent once for each
    /// call.
    SnapshotSent { peer: MemberId, delivered: bool },
    /// A peer has rejected this member's snapshot as corrupt.
    SnapshotRejected,
    /// Another process, or the discovery monitor, asks for this member's view of the cluster.
    Describe { reply: oneshot::Sender<ClusterView> },
    /// Discovery found a peer at this URL.
    Located { peer: MemberId, url: PeerUrl },
    /// This member has bootstrapped a single-member cluster, but discovery found that its address
    /// belongs to the cluster of the member at `by`.
    Displaced { by: PeerUrl },
    /// While this member was bootstrapping, discovery found that the member at `by` already has a
    /// cluster.
    Preempted { by: PeerUrl },
    /// Discovery found a working cluster at `at`, while this member has been restored and is still
    /// the only member.
    OtherCluster { at: PeerUrl },
    /// Discovery found members of other clusters that this member lists, or that list this member.
    /// `urls` replaces the URLs of the previous event, and is empty once no such member remains.
    ForeignMembers { urls: Vec<PeerUrl> },
    /// Discovery found these voters in the log of a member of this cluster.
    PeerVoters { voters: Vec<MemberId> },
    /// A member asks to join, or to move to a new URL. The transport has verified that the member
    /// listens at its URL.
    Join { change: ClusterChange, reply: ChangeReply },
    /// A peer process introduces itself for the first time. `process` has its *directory ID*, the
    /// random number that identifies its data directory, and its *profile*, such as its name and
    /// client URLs.
    ///
    /// The transport accepts the peer once the node has returned `Ok`. Otherwise, the transport
    /// asks the node again when the peer reconnects.
    CheckPeer { peer: MemberId, process: Process, log: Option<LogSummary>, reply: oneshot::Sender<PeerCheck> },
    /// A process without a member's certificate claims to be `peer`. The node replies only if that
    /// member was removed, and records nothing.
    CheckRemoved { peer: MemberId, log: Option<LogSummary>, reply: oneshot::Sender<PeerCheck> },
    /// The inbound stream is open: the peer has accepted this member's request for it. `leader` is
    /// the peer's current leader, if it knows one.
    Accepted { peer: MemberId, leader: Option<MemberId> },
    /// The outbound stream is open: this member has accepted the peer's request for it.
    StreamOpened { peer: MemberId },
    /// Messages to the peer were lost, or a stream broke.
    ///
    /// The transport coalesces reports that the node has not received yet.
    Unreachable { peer: MemberId },
    /// All addresses of the peer refuse connections. This means that the hosts are up, but the
    /// peer's process is not running.
    ///
    /// Sent after each connection attempt.
    ConnectionRefused { peer: MemberId },
    /// The peer rejected this member. Sent after each connection attempt.
    ///
    /// [`PeerRejection::is_from_peer`] tells whether the rejection comes from the verified peer, or
    /// may come from any process at the peer's address.
    Rejected { peer: MemberId, rejection: PeerRejection },
}

/// The node's response to [`PeerEvent::CheckPeer`].
///
/// The node records the first directory ID of each member durably, and rejects any other. If the
/// node does not lead, it also accepts a peer that its log does not list yet: the node may have
/// missed the join, and need that peer's entries to catch up.
pub type PeerCheck = Result<(), PeerRejection>;

/// Sends events to the node.
pub struct EventSender {
    events: mpsc::Sender<PeerEvent>,
    /// Peers whose [`PeerEvent::Unreachable`] waits for capacity in the channel.
    unreachable: watch::Sender<BTreeSet<MemberId>>,
}

impl EventSender {
    pub fn new(events: mpsc::Sender<PeerEvent>) -> Self {
        EventSender { events, unreachable: watch::Sender::default() }
    }

    /// Sends an event. Waits while the channel is full.
    pub async fn send(&self, event: PeerEvent) {
        if self.events.send(event).await.is_err() {
            // The node has stopped and is about to close this transport, which cancels the caller.
            future::pending().await
        }
    }

    /// Sends a request to the node and waits for the response.
    ///
    /// Returns `None` if the node does not respond in time. It may still have received the request.
    pub async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> PeerEvent) -> Option<T> {
        let (reply, response) = oneshot::channel();
        let asked = async {
            self.send(request(reply)).await;
            response.await.ok()
        };
        timeout(IO_TIMEOUT, asked).await.ok().flatten()
    }

    /// Reports a peer as unreachable, without waiting.
    ///
    /// [`EventSender::send_unreachable`] sends the event.
    pub fn report_unreachable(&self, peer: MemberId) {
        self.unreachable.send_if_modified(|peers| peers.insert(peer));
    }

    /// Sends the event for each reported peer, until the task is cancelled.
    pub async fn send_unreachable(&self) {
        let mut reported = self.unreachable.subscribe();
        while reported.wait_for(|peers| !peers.is_empty()).await.is_ok() {
            if let Some(peer) = self.next_unreachable() {
                self.send(PeerEvent::Unreachable { peer }).await;
            }
        }
    }

    fn next_unreachable(&self) -> Option<MemberId> {
        let mut next = None;
        self.unreachable.send_modify(|peers| next = peers.pop_first());
        next
    }
}
