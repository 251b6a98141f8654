//! The state that all connections share.
//!
//! Every task of the transport holds the same [`Shared`]: this member's identity, the channel to
//! the node, and the limits that apply across peers. The state of a single peer is in [`Peer`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus_client::metrics::gauge::Gauge;
use raftkv_base::LogThrottle;
use raftkv_cluster::MemberId;
use raftkv_cluster::metrics::{Metrics, ReasonLabel};
use raftkv_net::{Connection, Port, Tls};
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::address_hints::AddressHints;
use super::inbound_peers::InboundPeers;
use super::known_peers::KnownPeers;
use super::peer::Peer;
use super::tasks::Tasks;
use crate::events::{EventSender, PeerEvent};
use crate::protocol::frame::{FrameError, PeerFrame};
use crate::protocol::handshake::LocalIdentity;
use crate::protocol::header::Packet;
use crate::protocol::stream_kind::StreamKind;
use crate::snapshot::{RECEIVING_MAX, SENDING_MAX, SnapshotFiles};
use crate::{IO_TIMEOUT, JoinPolicy, Settings};

/// The memory limit of all request bodies. The listener rejects further requests with 503.
pub const BODY_BYTES_MAX: usize = 64 << 20;

/// The state that all connections share.
pub struct Shared {
    pub identity: LocalIdentity,
    /// The URL of the client port. The error for a client that connects to the peer port by mistake
    /// points to this URL.
    pub client_url: Option<String>,
    pub metrics: Arc<Metrics>,
    pub events: EventSender,
    pub known_peers: KnownPeers,
    pub address_hints: AddressHints,
    pub tasks: Tasks,
    pub snapshot_files: Arc<dyn SnapshotFiles>,
    /// The number of inbound peer connections.
    pub connections: Gauge,
    /// Passes a reverse connection to the listener once the peer has sent a request on it. While
    /// the channel is full, this member does not open the next reverse connection to that peer.
    pub reversed_sender: mpsc::Sender<Connection>,
    /// The receiving end of `reversed_sender`, which the listener reads.
    pub reversed_receiver: Mutex<mpsc::Receiver<Connection>>,
    /// One permit for each byte of a request body.
    pub body_bytes: Semaphore,
    /// One permit for each snapshot that this member sends.
    pub snapshots_sending: Arc<Semaphore>,
    /// One permit for each snapshot that this member receives.
    pub snapshots_receiving: Arc<Semaphore>,
    leader: watch::Sender<Option<MemberId>>,
    pub inbound_peers: InboundPeers,
    pub join_policy: Option<JoinPolicy>,
    pub failed_join_throttle: LogThrottle,
    pub tls: Tls,
    started: Instant,
}

impl Shared {
    pub fn new(settings: Settings, events: mpsc::Sender<PeerEvent>, stop: CancellationToken) -> Arc<Shared> {
        let Settings { id, bootstrap_hash, process, cluster_id, replaces, urls, .. } = settings;
        let identity = LocalIdentity::new(id, bootstrap_hash, &process, &urls).replacing(replaces);
        if let Some(cluster_id) = cluster_id {
            identity.set_cluster_id(cluster_id);
        }
        let (reversed_sender, reversed_receiver) = mpsc::channel(1);
        Arc::new(Shared {
            identity,
            client_url: process
                .profile
                .client_urls
                .first()
                .map(|url| url.for_client(settings.tls.secures(Port::Client))),
            metrics: settings.metrics,
            events: EventSender::new(events),
            known_peers: KnownPeers::default(),
            address_hints: AddressHints::new(id),
            tasks: Tasks::new(stop),
            snapshot_files: settings.snapshots,
            connections: Gauge::default(),
            join_policy: settings.join_policy,
            failed_join_throttle: LogThrottle::default(),
            reversed_sender,
            reversed_receiver: Mutex::new(reversed_receiver),
            body_bytes: Semaphore::new(BODY_BYTES_MAX),
            snapshots_sending: Arc::new(Semaphore::new(SENDING_MAX)),
            snapshots_receiving: Arc::new(Semaphore::new(RECEIVING_MAX)),
            leader: watch::Sender::new(None),
            inbound_peers: settings.inbound_peers,
            tls: settings.tls,
            started: Instant::now(),
        })
    }

    /// Returns [`IO_TIMEOUT`], scaled to this member's election timeout.
    pub fn io_timeout(&self) -> Duration {
        self.tls.timeout_scale.apply(IO_TIMEOUT)
    }

    /// Returns the time since the transport started, on the monotonic clock.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the leader that this member reports to its peers.
    pub fn leader(&self) -> Option<MemberId> {
        *self.leader.borrow()
    }

    pub fn set_leader(&self, leader: Option<MemberId>) {
        self.leader.send_replace(leader);
    }

    /// Returns a watch receiver that is notified whenever the node reports a new leader or term.
    pub fn watch_leader(&self) -> watch::Receiver<Option<MemberId>> {
        self.leader.subscribe()
    }

    /// Sends the message in a peer's frame to the node, unless it is a duplicate.
    ///
    /// Waits while the node's channel is full.
    pub async fn deliver(&self, peer: &Peer, kind: StreamKind, frame: PeerFrame) -> Result<(), FrameError> {
        if let Some(packet) = self.check_frame(peer, kind, frame)? {
            self.events.send(PeerEvent::Message(packet)).await;
        }
        Ok(())
    }

    /// Checks sender, receiver and sequence number of a peer's frame.
    ///
    /// Returns its message, or `None` for a duplicate.
    pub fn check_frame(&self, peer: &Peer, kind: StreamKind, frame: PeerFrame) -> Result<Option<Packet>, FrameError> {
        let PeerFrame { boot, sequence, packet, .. } = frame;
        let message = &packet.message;
        if MemberId(message.from) != peer.id {
            return Err(FrameError::WrongSender(message.from));
        }
        if MemberId(message.to) != self.identity.id {
            return Err(FrameError::WrongReceiver(message.to));
        }
        let is_new = peer.check_sequence(kind, boot, sequence)?;
        if !is_new {
            self.metrics.transport_duplicates.inc();
            return Ok(None);
        }
        Ok(Some(packet))
    }

    /// Counts dropped messages to a peer. If there are any, reports the peer as unreachable.
    pub fn record_dropped(&self, peer: &Peer, messages: usize) {
        if messages > 0 {
            peer.dropped_messages.inc_by(messages as u64);
            self.events.report_unreachable(peer.id);
        }
    }

    /// Counts a rejected request, response or frame.
    pub fn count_rejected(&self, reason: &'static str) {
        self.metrics.transport_rejected.get_or_create(&ReasonLabel { reason }).inc();
    }
}
