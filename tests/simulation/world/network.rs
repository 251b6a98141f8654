//! The simulated network. It delays, drops, duplicates and reorders messages, and carries
//! handshakes, calls and snapshots.
//!
//! It replaces the log's `transport` module, up to and including deduplication. It also shows every
//! outgoing message to the oracle, because other nodes may rely on it.
//!
//! Links and streams connect hosts, but a process knows its peers by member ID. It dials their URLs,
//! where any process may respond. The control stream and the entry stream of a link open and close
//! together, so they count as one, except where messages overtake each other or stall.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use raftkv_base::window::{Seen, SeenWindow};
use raftkv_cluster::{ClusterId, LogSummary, Member, MemberId, PeerUrl};
use raftkv_log::status::PeerStatus;
use raftkv_transport::frame::PeerFrame;
use raftkv_transport::{
    ForwardError, ForwardFuture, FrameDecoder, FrameEncoder, OutgoingSnapshot, Packet, PeerEvent, PeerRejection, Peers,
    STREAM_SILENCE_MAX, StreamKind, deduct_wait, find_duplicate, possible_urls,
};
use raftkv_wal as wal;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::oneshot;

use crate::startup;
use crate::world::observer::Observation;
use crate::world::shared_link::{Position, SharedLink};
use crate::world::slow_link::{ROUTER_QUEUE_MILLIS, SlowLink};
use crate::world::{Millis, Shared, World, lock};

/// Size of the deduplication window for reordered frames.
const WINDOW_FRAMES: usize = 8192;
/// Pause between two attempts to open a stream.
const DIAL_MILLIS: Millis = 150;
/// A call fails after this time without a response, and so does a batch of forwarded writes.
pub const FORWARD_TIMEOUT_MILLIS: Millis = 5000;
/// Delay before retrying a full queue.
const QUEUE_RETRY_MILLIS: Millis = 1;
/// A connection without progress is closed after this time.
const STALLED_MILLIS: Millis = 5000;
/// The interval at which a control stream measures its round trip.
const TIMING_MILLIS: Millis = 1000;
/// Heartbeats, votes and appends of one small write are below this size.
const LARGE_BYTES: usize = 200;

/// One direction of the path between two hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub from: u64,
    pub to: u64,
}

/// Which messages a single link loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    LosesAll,
    /// Only small packets arrive, as on a path with a wrong MTU. A large message stalls its stream.
    LosesLarge,
}

/// The generations of the processes at both ends of a stream.
#[derive(Debug, Clone, Copy)]
struct Generations {
    sender: u64,
    receiver: u64,
}

/// Identifies a process by its host and generation, and names its member.
#[derive(Clone, Copy)]
struct ProcessId {
    host: u64,
    generation: u64,
    member: u64,
}

/// Identifies a process as its peers see it.
#[derive(PartialEq)]
struct Handshake {
    directory_id: u64,
    boot: u64,
}

/// Identifies a message by the process that has sent it, its receiver and its sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FrameId {
    link: Link,
    generation: u64,
    peer: u64,
    sequence: u64,
}

/// A message in the transport's outbox, where the transport can still drop it.
struct Queued {
    frame: FrameId,
    /// The last millisecond in the outbox. A stream takes a message only after the node's
    /// iteration, and later on a slow link.
    until: Millis,
    kind: StreamKind,
}

/// The timing frame that a process has last sent to a peer.
#[derive(Default)]
struct Timing {
    echoed_at: Millis,
    round_trip: Millis,
    next_at: Millis,
    /// The last round trip whose echo has arrived.
    measured: Option<Millis>,
}

/// A stream that is stuck behind a lost message.
#[derive(Debug, Clone, Copy)]
struct Stall {
    kind: StreamKind,
    /// From this time on, the receiver also holds back the messages of the other stream.
    stops_other_at: Millis,
}

/// The state of the network. Probabilities are per mille.
#[derive(Debug, Clone)]
pub struct Network {
    pub latency: Millis,
    pub jitter: Millis,
    pub loss: u32,
    pub duplicates: u32,
    /// Blocked links.
    pub cut: BTreeSet<Link>,
    /// Links that fail while the other links of both hosts work.
    pub faulty: BTreeMap<Link, LinkFault>,
    /// Hosts with limited inbound bandwidth.
    pub slow: BTreeMap<u64, SlowLink>,
    /// Hosts with limited outbound bandwidth.
    pub slow_outbound: BTreeMap<u64, SlowLink>,
    /// Hosts whose outbound bandwidth their peers share unevenly.
    pub shared_outbound: BTreeMap<u64, SharedLink>,
    /// Hosts that receive nothing until this time, when TCP's retransmissions arrive.
    pub delayed_until: BTreeMap<u64, Millis>,
    /// Open streams.
    streams: BTreeMap<Link, Generations>,
    /// The streams that are stuck behind a lost message, until the transport closes them.
    stalled: BTreeMap<Link, Stall>,
    /// When each stream last took a message that did not stall.
    advanced_at: BTreeMap<(Link, StreamKind), Millis>,
    /// When each link last lost a message or failed a snapshot transfer. Members back off for a few
    /// seconds before they retry.
    lost_at: BTreeMap<Link, Millis>,
    /// The messages that were dropped from an outbox.
    discarded: BTreeSet<FrameId>,
    pub snapshots_lost: bool,
    pub snapshots_corrupt: bool,
    /// When each host last received a snapshot.
    pub snapshot_received_at: BTreeMap<u64, Millis>,
}

impl Default for Network {
    fn default() -> Self {
        Network {
            latency: 1,
            jitter: 0,
            loss: 0,
            duplicates: 0,
            cut: BTreeSet::new(),
            faulty: BTreeMap::new(),
            slow: BTreeMap::new(),
            slow_outbound: BTreeMap::new(),
            shared_outbound: BTreeMap::new(),
            delayed_until: BTreeMap::new(),
            streams: BTreeMap::new(),
            stalled: BTreeMap::new(),
            advanced_at: BTreeMap::new(),
            lost_at: BTreeMap::new(),
            discarded: BTreeSet::new(),
            snapshots_lost: false,
            snapshots_corrupt: false,
            snapshot_received_at: BTreeMap::new(),
        }
    }
}

impl Network {
    pub fn reaches(&self, from: u64, to: u64) -> bool {
        self.carries(Link { from, to }, 0)
    }

    /// Whether a message of this size can pass a link.
    fn carries(&self, link: Link, size_bytes: usize) -> bool {
        match self.faulty.get(&link) {
            Some(LinkFault::LosesAll) => false,
            Some(LinkFault::LosesLarge) if size_bytes >= LARGE_BYTES => false,
            _ => !self.cut.contains(&link),
        }
    }

    /// Gives both directions of the link between two hosts a fault.
    pub fn break_link(&mut self, one: u64, other: u64, fault: LinkFault) {
        self.faulty.extend([(Link { from: one, to: other }, fault), (Link { from: other, to: one }, fault)]);
    }

    /// Whether the link between two hosts has a fault in either direction.
    pub fn is_faulty(&self, one: u64, other: u64) -> bool {
        [Link { from: one, to: other }, Link { from: other, to: one }].iter().any(|link| self.faulty.contains_key(link))
    }

    /// Whether the link between two hosts currently carries no heartbeats in one of its directions.
    pub fn is_blocked(&self, one: u64, other: u64) -> bool {
        let links = [Link { from: one, to: other }, Link { from: other, to: one }];
        links.iter().any(|link| !self.carries(*link, 0) || self.stalled.contains_key(link))
    }

    /// Whether the bandwidth to a host or from it is limited.
    pub fn is_slow(&self, host: u64) -> bool {
        self.slow.contains_key(&host) || self.slow_outbound.contains_key(&host)
    }

    fn slow_links(&self, link: Link) -> impl Iterator<Item = &SlowLink> {
        self.slow_outbound.get(&link.from).into_iter().chain(self.slow.get(&link.to))
    }

    /// Returns how long a message waits in the router's queue of a shared link.
    fn shared_router_millis(&mut self, from: u64, now: Millis) -> Millis {
        self.shared_outbound.get_mut(&from).map_or(0, |link| link.backlog_millis(now).min(ROUTER_QUEUE_MILLIS))
    }

    /// Returns when a message arrives at a host, if it would arrive at `time` without retransmissions.
    fn arrival(&self, host: u64, time: Millis) -> Millis {
        self.delayed_until.get(&host).map_or(time, |until| time.max(*until))
    }

    /// Returns the round trip that a control stream measures now, with the queues on its way.
    fn round_trip(&mut self, one: u64, other: u64, now: Millis) -> Millis {
        let mut time = now;
        for link in [Link { from: one, to: other }, Link { from: other, to: one }] {
            time += self.latency + self.shared_router_millis(link.from, now);
            time += self.slow_links(link).map(|link| link.router_millis(now)).sum::<Millis>();
            time = self.arrival(link.to, time);
        }
        time - now
    }

    /// Returns the bytes that wait in the outbox of a link.
    fn outbox_bytes(&mut self, link: Link, now: Millis) -> u64 {
        let shared = self.shared_outbound.get_mut(&link.from).map_or(0, |shared| shared.backlog_bytes(link.to, now));
        shared + self.slow_links(link).map(|link| link.outbox_millis(now) * link.bytes_per_second / 1000).sum::<u64>()
    }

    /// Blocks both directions between a host and each of the others.
    pub fn separate(&mut self, host: u64, others: &[u64]) {
        for other in others {
            self.cut.extend([Link { from: host, to: *other }, Link { from: *other, to: host }]);
        }
    }

    /// Whether a message between these hosts was lost at this time or later.
    pub fn has_lost(&self, hosts: &BTreeMap<u64, u64>, since: Millis) -> bool {
        self.lost_at
            .iter()
            .any(|(Link { from, to }, at)| *at >= since && hosts.contains_key(from) && hosts.contains_key(to))
    }
}

/// What a process knows about its peers. Mirrors the transport's hub.
#[derive(Default)]
pub struct PeerTable {
    /// Peers to connect to, with their addresses.
    pub peers: BTreeMap<u64, Vec<PeerUrl>>,
    /// The members at their URLs in the log.
    logged: Vec<Member>,
    /// Peers that connected without being on the list, with the hosts that they have announced.
    unlisted: BTreeMap<u64, u64>,
    /// The accepted process of each peer.
    accepted: BTreeMap<u64, Handshake>,
    /// The summary of the log in this process's handshakes.
    log: Option<LogSummary>,
    /// How often a peer was dropped.
    dropped: u64,
    /// The newest boot of each peer, and the frames received on each of its streams.
    received: BTreeMap<u64, (u64, [SeenWindow; 2])>,
    /// Both ends of each stream from each peer.
    codecs: BTreeMap<(u64, StreamKind), (FrameEncoder, FrameDecoder)>,
    /// The number of frames sent to each peer.
    sent: BTreeMap<u64, u64>,
    timings: BTreeMap<u64, Timing>,
    /// The outboxes of all peers.
    outbox: Vec<Queued>,
    /// Events that do not fit into the queue of the node yet, and when they arrived.
    queued_events: VecDeque<(Millis, PeerEvent)>,
    /// Peers that are receiving a snapshot.
    snapshots_in_flight: BTreeSet<u64>,
    /// The leader that this process reports to its peers.
    pub leader: Option<MemberId>,
}

impl PeerTable {
    fn knows(&self, peer: u64) -> bool {
        self.peers.contains_key(&peer) || self.unlisted.contains_key(&peer)
    }

    /// Records the boot of a peer. Rejects a boot that is older than a known one.
    fn check_boot(&mut self, peer: u64, boot: u64) -> Option<PeerRejection> {
        let windows = || StreamKind::ALL.map(|_| SeenWindow::new(WINDOW_FRAMES));
        let received = self.received.entry(peer).or_insert_with(|| (boot, windows()));
        if boot > received.0 {
            *received = (boot, windows());
        }
        (boot < received.0).then_some(PeerRejection::Superseded)
    }
}

/// The connection of a process to its peers.
pub struct SimulatedPeers {
    pub world: Shared,
    pub id: u64,
    pub generation: u64,
    pub member: u64,
}

impl SimulatedPeers {
    fn with(&self, act: impl FnOnce(&mut World)) {
        let mut world = lock(&self.world);
        // Messages of a dead process are dropped.
        if world.is_up(self.id, self.generation) {
            act(&mut world);
        }
    }
}

impl Peers for SimulatedPeers {
    fn send(&self, packets: Vec<Packet>) {
        self.with(|world| packets.into_iter().for_each(|packet| world.send(self.id, self.generation, packet)));
    }

    fn send_snapshot(&self, message: Message, snapshot: OutgoingSnapshot) {
        self.with(|world| world.send_snapshot(self.id, self.generation, message, snapshot));
    }

    fn can_send(&self, MemberId(peer): MemberId) -> bool {
        let mut is_connected = false;
        self.with(|world| is_connected = world.connected(self.id, peer).is_some());
        is_connected
    }

    fn call(&self, MemberId(peer): MemberId, body: Bytes) -> ForwardFuture<Bytes> {
        let (reply, response) = oneshot::channel();
        self.with(|world| world.call(self.id, self.generation, peer, body, reply));
        Box::pin(async move { response.await.unwrap_or(Err(no_response())) })
    }

    fn set_leader(&self, leader: Option<MemberId>) {
        self.with(|world| {
            world.peer_table(self.id).leader = leader;
            if leader != Some(MemberId(self.member)) {
                world.discard_queued(self.id, |queued| queued.kind == StreamKind::Entries);
            }
        });
    }

    fn set_log_summary(&self, log: Option<LogSummary>) {
        self.with(|world| world.peer_table(self.id).log = log);
    }

    fn set_cluster_id(&self, cluster_id: ClusterId) {
        self.with(|world| {
            world.process_mut(self.id).cluster_id.get_or_insert(cluster_id);
            if !world.hosts[&self.id].directory.is_outside() {
                world.oracle.identified(self.id, cluster_id);
            }
        });
    }

    fn set_peers(&self, peers: Vec<Member>, logged: Vec<Member>) {
        self.with(|world| {
            let listed: BTreeMap<u64, Vec<PeerUrl>> = peers
                .into_iter()
                .filter(|peer| peer.id != MemberId(self.member))
                .map(|peer| (peer.id.0, peer.urls))
                .collect();
            let known = world.peer_table(self.id);
            known.logged = logged;
            known.unlisted.retain(|peer, _| !listed.contains_key(peer));
            let before = std::mem::replace(&mut known.peers, listed.clone());
            for peer in before.keys().filter(|peer| !listed.contains_key(peer)) {
                world.disconnect(self.id, *peer);
            }
            for (peer, urls) in &listed {
                match before.get(peer) {
                    None => world.dial(self.id, self.generation, *peer),
                    // Close the connections to the old address. This peer's dialer keeps running.
                    Some(known) if known != urls => {
                        if let Some(other) = world.connected(self.id, *peer) {
                            world.net.streams.remove(&Link { from: other.host, to: self.id });
                        }
                    }
                    Some(_) => {}
                }
            }
        });
    }

    fn drop_peer(&self, MemberId(id): MemberId) {
        self.with(|world| {
            let known = world.peer_table(self.id);
            known.peers.remove(&id);
            known.unlisted.remove(&id);
            world.disconnect(self.id, id);
        });
    }

    fn status(&self) -> Vec<PeerStatus> {
        let mut statuses = Vec::new();
        self.with(|world| {
            for (peer, urls) in world.peer_table(self.id).peers.clone() {
                statuses.push(world.peer_status(self.id, peer, urls));
            }
        });
        statuses
    }

    fn system_clocks(&self) -> Vec<u64> {
        let mut clocks = Vec::new();
        self.with(|world| {
            let peers = Vec::from_iter(world.peer_table(self.id).peers.keys().copied());
            let hosts = [self.id].into_iter().chain(peers).filter(|id| world.hosts.contains_key(id));
            clocks.extend(hosts.map(|id| world.wall_clock_micros(id) / 1000));
        });
        clocks
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        self.with(|world| world.discard_queued(self.id, |_| true));
        Box::pin(async {})
    }
}

fn no_response() -> ForwardError {
    ForwardError::Unknown("no response".to_owned())
}

impl World {
    fn peer_table(&mut self, id: u64) -> &mut PeerTable {
        &mut self.process_mut(id).peer_table
    }

    fn peer_status(&mut self, id: u64, peer: u64, urls: Vec<PeerUrl>) -> PeerStatus {
        let now = self.now();
        let other = self.connected(id, peer).map(|other| other.host);
        let round_trip = other.map(|other| self.net.round_trip(id, other, now));
        let timing = self.peer_table(id).timings.entry(peer).or_default();
        if timing.next_at > 0 && timing.echoed_at <= now {
            timing.measured = Some(timing.round_trip);
        }
        if let Some(round_trip) = round_trip.filter(|_| timing.next_at <= now) {
            let next_at = now + round_trip.max(TIMING_MILLIS);
            *timing = Timing { echoed_at: now + round_trip, round_trip, next_at, ..*timing };
        }
        let round_trip_seconds = timing.measured.map(|millis| millis as f64 / 1000.0);
        PeerStatus {
            id: MemberId(peer),
            urls,
            stream_in: other.is_some_and(|other| self.has_stream(other, id)),
            stream_out: false,
            round_trip_count: 0,
            round_trip_seconds,
            clock_drift_seconds: None,
            queued_messages: 0,
            queued_bytes: other.map_or(0, |to| self.net.outbox_bytes(Link { from: id, to }, now) as usize),
            snapshot: None,
            last_error: None,
            is_rejected: false,
            is_starting: false,
            is_reversed: false,
            secrets: Vec::new(),
        }
    }

    /// Drops the selected messages of a host, unless they have left its outboxes.
    fn discard_queued(&mut self, id: u64, is_selected: impl Fn(&Queued) -> bool) {
        let now = self.now();
        let outbox = &mut self.peer_table(id).outbox;
        let discarded = Vec::from_iter(outbox.extract_if(.., |queued| now <= queued.until && is_selected(queued)));
        for Queued { frame, .. } in discarded {
            self.net.lost_at.insert(frame.link, now);
            self.net.discarded.insert(frame);
        }
    }

    fn disconnect(&mut self, id: u64, peer: u64) {
        self.discard_queued(id, |queued| queued.frame.peer == peer);
        let known = self.peer_table(id);
        known.accepted.remove(&peer);
        known.dropped += 1;
        if let Some(other) = self.connected(id, peer) {
            self.net.streams.remove(&Link { from: other.host, to: id });
            self.net.streams.remove(&Link { from: id, to: other.host });
        }
    }

    /// Whether the firewall of host `to` lets host `from` open a connection.
    pub fn passes_firewall(&self, from: u64, to: u64) -> bool {
        from == to || !self.hosts[&to].is_firewalled
    }

    fn delay(&mut self) -> Millis {
        self.net.latency + if self.net.jitter > 0 { self.rng.u64(0..=self.net.jitter) } else { 0 }
    }

    fn is_lost(&mut self, from: u64, to: u64, size_bytes: usize) -> bool {
        let loss = self.net.loss;
        let is_lost = !self.net.carries(Link { from, to }, size_bytes) || self.chance(loss);
        if is_lost {
            self.net.lost_at.insert(Link { from, to }, self.now());
        }
        is_lost
    }

    fn chance(&mut self, per_mille: u32) -> bool {
        per_mille > 0 && self.rng.u32(0..1000) < per_mille
    }

    /// Sends an event to a node. If its queue is full, the event and all later ones wait, as on a
    /// TCP connection. Returns false if the process is gone.
    fn send_event(&mut self, id: u64, generation: u64, event: PeerEvent) -> bool {
        let now = self.now();
        let process = self.hosts.get_mut(&id).and_then(|host| host.process.as_mut());
        let Some(process) = process.filter(|process| process.generation == generation) else { return false };
        let queued_events = &mut process.peer_table.queued_events;
        if !queued_events.is_empty() {
            queued_events.push_back((now, event));
        } else if let Err(TrySendError::Full(event)) = process.peer_events.try_send(event) {
            queued_events.push_back((now, event));
            self.after(QUEUE_RETRY_MILLIS, move |world| world.send_queued_events(id, generation));
        }
        true
    }

    /// Sends the queued events to a node. Events that waited too long are lost with their
    /// connection.
    fn send_queued_events(&mut self, id: u64, generation: u64) {
        let now = self.now();
        let process = self.hosts.get_mut(&id).and_then(|host| host.process.as_mut());
        let Some(process) = process.filter(|process| process.generation == generation) else { return };
        let mut stalled = false;
        while let Some((since, event)) = process.peer_table.queued_events.pop_front() {
            // The transport always reports the end of a transfer. See `Peers::send_snapshot`.
            if since + STALLED_MILLIS < now && !matches!(event, PeerEvent::SnapshotSent { .. }) {
                stalled = true;
                continue;
            }
            if let Err(TrySendError::Full(event)) = process.peer_events.try_send(event) {
                process.peer_table.queued_events.push_front((since, event));
                break;
            }
        }
        if !process.peer_table.queued_events.is_empty() {
            self.after(QUEUE_RETRY_MILLIS, move |world| world.send_queued_events(id, generation));
        }
        if stalled {
            // The lost events may include the one that opened the stream.
            self.net.streams.retain(|link, _| link.to != id && link.from != id);
        }
    }

    /// Returns the process that runs raft on a host.
    fn process_id(&self, host: u64) -> Option<ProcessId> {
        let process = self.hosts.get(&host)?.process.as_ref()?;
        Some(ProcessId { host, generation: process.generation, member: process.member })
    }

    /// Whether the stream from one host to another is open.
    fn has_stream(&self, from: u64, to: u64) -> bool {
        let Some(generations) = self.net.streams.get(&Link { from, to }) else { return false };
        let ends = self.process(from, generations.sender).zip(self.process(to, generations.receiver));
        ends.is_some_and(|(sender, receiver)| sender.is_same_cluster(receiver))
    }

    /// Returns the process of member `peer` if it has dialed this host, or this host has dialed it.
    /// One may know only an old address of the other, and then uses reverse connections.
    fn connected(&self, id: u64, peer: u64) -> Option<ProcessId> {
        let hosts = self.hosts.values().filter(|host| host.process.as_ref().is_some_and(|other| other.member == peer));
        let host = hosts.map(|host| host.id).find(|host| self.has_stream(id, *host) || self.has_stream(*host, id))?;
        self.process_id(host)
    }

    /// Shows an outgoing message to the oracle.
    fn show_to_oracle(&mut self, from: u64, message: &Message) {
        let process = self.hosts[&from].process.as_ref().expect("the sender is running");
        let (member, directory_id) = (process.member, process.process.directory_id);
        // Without the shipped startup, a wiped host runs under its old ID until a peer rejects it.
        // Hosts without their volumes are another cluster, which uses the same IDs.
        if self.is_supervised && self.hosts[&from].directory.defect != Some(startup::Defect::Unmounted) {
            self.oracle.sent_by_directory(directory_id, message);
        }
        if let Some(oracle) = self.oracle_for(from) {
            oracle.sent(member, message);
        }
    }

    /// Shows a message to a script, unless its receiver is down.
    fn trace(&mut self, message: &Message, is_lost: bool) {
        // The response to forwarded writes is no part of raft, and would only distract.
        let is_forward = message.msg_type == MessageType::MsgPropose;
        if self.process_id(message.to).is_none() || (is_forward && message.entries.is_empty()) {
            return;
        }
        if let Some(trace) = self.message_rules.trace.as_ref().filter(|_| !is_forward) {
            trace.record(message, is_lost);
        }
        self.observe(|| Observation::Sent { message: Box::new(message.clone()), is_lost });
    }

    /// Transmits a message, unless a script holds it.
    fn send(&mut self, from: u64, generation: u64, packet: Packet) {
        let is_pre_vote = packet.message.msg_type == MessageType::MsgRequestPreVote;
        if is_pre_vote && self.message_rules.holds_pre_votes {
            self.message_rules.held.insert(Link { from, to: packet.message.to }, (generation, packet));
        } else {
            self.transmit(from, generation, packet);
        }
    }

    /// Transmits the held pre-votes of these hosts, and drops the others.
    pub fn release_pre_votes(&mut self, hosts: &[u64]) {
        for (link, (generation, packet)) in std::mem::take(&mut self.message_rules.held) {
            if hosts.contains(&link.from) && self.is_up(link.from, generation) {
                self.transmit(link.from, generation, packet);
            }
        }
    }

    fn transmit(&mut self, from: u64, generation: u64, mut packet: Packet) {
        let (link, now) = (Link { from, to: packet.message.to }, self.now());
        let waited = || Duration::from_millis(self.net.slow_links(link).map(|link| link.outbox_millis(now)).sum());
        if !deduct_wait(&mut packet.message, waited) {
            return;
        }
        let message = &packet.message;
        self.show_to_oracle(from, message);
        self.messages += 1;
        let peer = message.to;
        let receiver = self.connected(from, peer);
        let to = receiver.map_or(peer, |receiver| receiver.host);
        if self.message_rules.loses_entry(message) {
            return self.trace(message, true);
        }
        let size_bytes = message.compute_size() as usize;
        let kind = StreamKind::of(message);
        if self.stalls(Link { from, to }, message) {
            return self.trace(message, true);
        }
        let lost = self.is_lost(from, to, size_bytes) || self.message_rules.loses_kind(message);
        let slow_links = self.net.slow_outbound.get_mut(&from).into_iter().chain(self.net.slow.get_mut(&to));
        let sends: Option<Millis> = slow_links.map(|link| link.queue(message, now)).sum();
        self.trace(message, lost || receiver.is_none() || sends.is_none());
        let Some((receiver, sends)) = receiver.filter(|_| !lost).zip(sends) else {
            // The transport notices some of the losses, and reports several losses as one.
            if self.scripted || self.chance(100) {
                self.send_event(from, generation, PeerEvent::Unreachable { peer: MemberId(peer) });
            }
            return;
        };
        let sent = self.peer_table(from).sent.entry(peer).or_default();
        *sent += 1;
        let frame = FrameId { link: Link { from, to }, generation, peer, sequence: *sent };
        let outbox = &mut self.peer_table(from).outbox;
        outbox.retain(|queued| now <= queued.until);
        outbox.push(Queued { frame, until: now + sends, kind });
        let sender = self.process_id(from).expect("the sender is running");
        let boot = self.process(from, generation).expect("the sender is running").process.boot;
        let duplicates = self.net.duplicates;
        let twice = self.chance(duplicates);
        for copy in if twice { vec![packet.clone(), packet] } else { vec![packet] } {
            let deliver = move |world: &mut World| world.deliver(sender, boot, receiver, frame, copy);
            match self.net.shared_outbound.get_mut(&from) {
                Some(shared) if kind == StreamKind::Entries => {
                    let position = shared.queue(to, size_bytes as u64, now);
                    self.pass_shared_link(frame.link, position, sends, deliver);
                }
                _ => {
                    let queued = sends + self.net.shared_router_millis(from, now);
                    self.propagate(to, queued, deliver);
                }
            }
        }
    }

    /// Lets a message travel to a host after it has waited for `queued` milliseconds.
    fn propagate(&mut self, to: u64, queued: Millis, deliver: impl FnOnce(&mut World) + Send + 'static) {
        let (now, delay) = (self.now(), queued + self.delay());
        self.after(self.net.arrival(to, now + delay) - now, deliver);
    }

    /// Waits until a message has passed its sender's shared link, and lets it travel on.
    fn pass_shared_link(
        &mut self,
        link: Link,
        position: Position,
        queued: Millis,
        deliver: impl FnOnce(&mut World) + Send + 'static,
    ) {
        let now = self.now();
        let shared = self.net.shared_outbound.get_mut(&link.from).expect("a link stays shared");
        match shared.take(link.to, position, now) {
            Ok(()) => {
                let queued = queued + self.net.shared_router_millis(link.from, now);
                self.propagate(link.to, queued, deliver);
            }
            Err(wait) => self.after(wait, move |world| world.pass_shared_link(link, position, queued, deliver)),
        }
    }

    /// Whether a message gets stuck. TCP delivers nothing after a packet that it retransmits in
    /// vain. Once that stream has been silent for [`STREAM_SILENCE_MAX`], the receiver holds back
    /// the other one, too. So it hears nothing, and closes both.
    fn stalls(&mut self, link: Link, message: &Message) -> bool {
        let (kind, now) = (StreamKind::of(message), self.now());
        let is_too_large = self.net.carries(link, 0) && !self.net.carries(link, message.compute_size() as usize);
        if is_too_large && !self.net.stalled.contains_key(&link) {
            let advanced_at = self.net.advanced_at.get(&(link, kind));
            let stops_other_at = advanced_at.map_or(now, |at| at + STREAM_SILENCE_MAX.as_millis() as Millis);
            self.net.stalled.insert(link, Stall { kind, stops_other_at });
            self.after(STALLED_MILLIS, move |world| world.close_stalled(link));
        }
        let Some(stall) = self.net.stalled.get_mut(&link) else {
            self.net.advanced_at.insert((link, kind), now);
            return false;
        };
        if is_too_large && kind != stall.kind {
            stall.stops_other_at = now;
        }
        let is_stalled = kind == stall.kind || now >= stall.stops_other_at;
        if is_stalled {
            self.net.lost_at.insert(link, now);
        }
        is_stalled
    }

    pub fn close_stalled(&mut self, link: Link) {
        self.net.stalled.remove(&link);
        self.net.streams.remove(&link);
        if let (Some(sender), Some(receiver)) = (self.process_id(link.from), self.process_id(link.to)) {
            self.send_event(sender.host, sender.generation, PeerEvent::Unreachable { peer: MemberId(receiver.member) });
            self.send_event(
                receiver.host,
                receiver.generation,
                PeerEvent::Unreachable { peer: MemberId(sender.member) },
            );
        }
    }

    fn deliver(&mut self, sender: ProcessId, boot: u64, receiver: ProcessId, frame: FrameId, packet: Packet) {
        let message = &packet.message;
        let (from, to) = (sender.host, receiver.host);
        // A process that has dropped a peer no longer reads that peer's stream.
        let is_read = self.process(to, receiver.generation).is_some_and(|own| own.peer_table.knows(sender.member));
        if !self.net.reaches(from, to) || !is_read || self.net.discarded.contains(&frame) {
            return self.observe(|| Observation::Dropped { message: Box::new(message.clone()) });
        }
        // Drop duplicates and messages from an earlier boot.
        let stream = StreamKind::of(message);
        let Some((newest, windows)) = self.peer_table(to).received.get_mut(&sender.member) else { return };
        if *newest != boot || windows[stream as usize].insert(frame.sequence) != Seen::New {
            return;
        }
        let kind = message.get_msg_type() as u64;
        self.digest_numbers(&[
            from,
            to,
            kind,
            message.term,
            message.index,
            message.commit,
            message.entries.len() as u64,
        ]);
        let now = self.now();
        self.digest_numbers(&[now]);
        let frame = PeerFrame { boot, sequence: frame.sequence, other_sequence: 0, packet };
        let mut packet = self.encode_and_decode(sender, to, stream, frame);
        self.hosts[&to].directory.pretend_newer_version(&mut packet);
        self.send_event(to, receiver.generation, PeerEvent::Message(packet));
    }

    /// Passes a frame through the codec of its stream. This happens on arrival, because a real stream
    /// neither loses nor reorders frames.
    fn encode_and_decode(&mut self, sender: ProcessId, to: u64, stream: StreamKind, frame: PeerFrame) -> Packet {
        let codec = self.peer_table(to).codecs.entry((sender.member, stream));
        let (encoder, decoder) = codec.or_default();
        let mut bytes = BytesMut::new();
        encoder.encode(&mut bytes, frame.clone());
        decoder.push(bytes.freeze());
        let decoded = decoder.next().expect("the frame is valid").expect("the frame is complete");
        assert_eq!(decoded, frame, "the codec has changed a frame");
        decoded.packet
    }

    /// Opens the message stream from a peer to a process. Retries as long as the peer is listed.
    pub fn dial(&mut self, id: u64, generation: u64, peer: u64) {
        if !self.process(id, generation).is_some_and(|process| process.peer_table.knows(peer)) {
            return;
        }
        if !self.connected(id, peer).is_some_and(|other| self.has_stream(other.host, id)) {
            self.request_stream(self.process_id(id).expect("checked above"), peer);
        }
        let pause = DIAL_MILLIS + if self.scripted { 0 } else { self.rng.u64(0..DIAL_MILLIS) };
        self.after(pause, move |world| world.dial(id, generation, peer));
    }

    /// Sends a connection request to the address of member `peer`.
    fn request_stream(&mut self, caller: ProcessId, peer: u64) {
        let id = caller.host;
        let process = self.hosts[&id].process.as_ref().expect("the caller is running");
        let found = match process.peer_table.peers.get(&peer) {
            Some(urls) => urls.iter().find_map(|url| self.resolve(id, url)),
            None => process.peer_table.unlisted.get(&peer).copied(),
        };
        let found = found.filter(|host| self.passes_firewall(id, *host));
        let announced = process.cluster_id.map(|_| process.handle.own_urls().to_vec());
        let host = found.unwrap_or(peer);
        let delay = self.hosts[&id].dns.delay_millis + self.delay();
        let lost = self.is_lost(id, host, 0) || found.is_none();
        let is_heard = !lost && self.hosts[&host].listens();
        if is_heard && let Some(urls) = announced {
            self.host(host).record_inbound_peer(urls);
        }
        let event = match self.process_id(host) {
            Some(responder) if !lost => return self.after(delay, move |world| world.connect(caller, peer, responder)),
            // The startup serves no streams.
            None if is_heard => return,
            // A host without power does not respond. A host without the process refuses the
            // connection.
            None if !lost && !self.scripted && self.rng.bool() => PeerEvent::ConnectionRefused { peer: MemberId(peer) },
            // A firewall can refuse a connection although the process is running.
            Some(_) if !self.scripted && self.chance(100) => PeerEvent::ConnectionRefused { peer: MemberId(peer) },
            _ => PeerEvent::Unreachable { peer: MemberId(peer) },
        };
        self.send_event(id, caller.generation, event);
    }

    /// The connection request for member `wanted` arrives at a process, which may be another member
    /// or belong to another cluster.
    fn connect(&mut self, caller: ProcessId, wanted: u64, peer: ProcessId) {
        let Some(calling) = self.process(caller.host, caller.generation) else { return };
        let Some(responding) = self.process(peer.host, peer.generation) else { return };
        if self.hosts[&caller.host].has_wrong_secret || self.hosts[&peer.host].has_wrong_secret {
            return;
        }
        if calling.cluster_id.is_some_and(|cluster_id| responding.replaces.contains(&cluster_id)) {
            let rejected = PeerEvent::Rejected { peer: MemberId(wanted), rejection: PeerRejection::ClusterReplaced };
            self.send_event(caller.host, caller.generation, rejected);
            return;
        }
        if peer.member != wanted || !calling.is_same_cluster(responding) {
            return;
        }
        let (directory_id, boot) = (calling.process.directory_id, calling.process.boot);
        let is_known = responding.peer_table.accepted.get(&caller.member) == Some(&Handshake { directory_id, boot });
        if is_known || !self.is_supervised {
            return self.accept_peer(caller, peer);
        }
        // A new process is a copy if another one with its directory responds at its address.
        let PeerTable { peers, logged, .. } = &responding.peer_table;
        let dialed = peers.get(&caller.member).cloned().unwrap_or_default();
        let urls = possible_urls(MemberId(caller.member), dialed, logged);
        let world = self.shared();
        tokio::spawn(async move {
            let discover = |url| startup::discover(world.clone(), peer.host, url);
            match find_duplicate(&urls, directory_id, boot, discover).await {
                Some(_) => lock(&world).on_rejected(caller, peer, PeerRejection::Superseded),
                None => lock(&world).accept_peer(caller, peer),
            }
        });
    }

    /// Opens the stream if the peer accepts the caller, and the caller then accepts the peer.
    fn accept_peer(&mut self, caller: ProcessId, peer: ProcessId) {
        self.check_peer(peer, caller, move |world, rejection| {
            let delay = world.delay();
            if !world.net.reaches(peer.host, caller.host) {
                return;
            }
            if let Some(rejection) = rejection {
                world.host(caller.host).rejected |= rejection == PeerRejection::OtherDirectory;
                return world.after(delay, move |world| world.on_rejected(caller, peer, rejection));
            }
            let known = world.peer_table(peer.host);
            if !known.peers.contains_key(&caller.member) {
                known.unlisted.insert(caller.member, caller.host);
                world.dial(peer.host, peer.generation, caller.member);
            }
            world.after(delay, move |world| {
                world.check_peer(caller, peer, move |world, rejection| {
                    if rejection.is_none() {
                        world.open_stream(caller, peer);
                    }
                });
            });
        });
    }

    /// A rejection arrives at the caller. Where any process may respond at an address, the caller
    /// believes only a peer that it accepts.
    fn on_rejected(&mut self, caller: ProcessId, peer: ProcessId, rejection: PeerRejection) {
        let rejected = PeerEvent::Rejected { peer: MemberId(peer.member), rejection };
        if !self.is_supervised {
            self.send_event(caller.host, caller.generation, rejected);
            return;
        }
        self.check_peer(caller, peer, move |world, distrust| {
            if distrust.is_none() {
                world.send_event(caller.host, caller.generation, rejected);
            }
        });
    }

    fn open_stream(&mut self, receiver: ProcessId, sender: ProcessId) {
        // A peer that was dropped in the meantime has to connect again.
        let knows = |own: ProcessId, other: ProcessId| {
            self.process(own.host, own.generation).is_some_and(|process| process.peer_table.knows(other.member))
        };
        if !knows(receiver, sender) || !knows(sender, receiver) {
            return;
        }
        let leader = self.peer_table(sender.host).leader;
        if self.send_event(
            receiver.host,
            receiver.generation,
            PeerEvent::Accepted { peer: MemberId(sender.member), leader },
        ) && self.send_event(
            sender.host,
            sender.generation,
            PeerEvent::StreamOpened { peer: MemberId(receiver.member) },
        ) {
            self.digest_numbers(&[1, receiver.host, sender.host]);
            self.peer_table(receiver.host).codecs.retain(|(member, _), _| *member != sender.member);
            let generations = Generations { sender: sender.generation, receiver: receiver.generation };
            self.net.streams.insert(Link { from: sender.host, to: receiver.host }, generations);
        }
    }

    /// A process decides whether to accept a peer. `then` gets the decision. It is not called if
    /// the process never decides.
    fn check_peer(
        &mut self,
        ProcessId { host: id, generation, .. }: ProcessId,
        ProcessId { host: peer_host, generation: peer_generation, member: peer }: ProcessId,
        then: impl FnOnce(&mut World, Option<PeerRejection>) + Send + 'static,
    ) {
        let Some(other) = self.process(peer_host, peer_generation) else { return };
        let process = other.process.clone();
        let log = other.peer_table.log;
        let (directory_id, boot) = (process.directory_id, process.boot);
        if self.process(id, generation).is_none() {
            return;
        }
        if self.peer_table(id).accepted.get(&peer) == Some(&Handshake { directory_id, boot }) {
            let rejection = self.peer_table(id).check_boot(peer, boot);
            return then(self, rejection);
        }
        let dropped = self.peer_table(id).dropped;
        let (reply, response) = oneshot::channel();
        if !self.send_event(id, generation, PeerEvent::CheckPeer { peer: MemberId(peer), process, log, reply }) {
            return;
        }
        let world = self.shared();
        tokio::spawn(async move {
            let Ok(check) = response.await else { return };
            let mut world = lock(&world);
            // If a peer was dropped meanwhile, the response may be outdated.
            if world.process(id, generation).is_none() || world.peer_table(id).dropped != dropped {
                return;
            }
            let rejection = match check {
                Ok(()) => {
                    world.peer_table(id).accepted.insert(peer, Handshake { directory_id, boot });
                    world.witnesses.insert(Link { from: peer_host, to: id });
                    world.peer_table(id).check_boot(peer, boot)
                }
                Err(rejection) => Some(rejection),
            };
            then(&mut world, rejection);
        });
    }

    /// Sends a call to a peer and returns its response. Either can be lost.
    fn call(
        &mut self,
        id: u64,
        generation: u64,
        peer: u64,
        body: Bytes,
        reply: oneshot::Sender<Result<Bytes, ForwardError>>,
    ) {
        let Some(ProcessId { host: peer, generation: peer_generation, .. }) = self.connected(id, peer) else {
            // The requester may be gone.
            reply.send(Err(ForwardError::NotSent("not connected".to_owned()))).ok();
            return;
        };
        if self.is_lost(id, peer, body.len()) {
            return self.after(FORWARD_TIMEOUT_MILLIS, move |_| drop(reply));
        }
        let delay = self.delay();
        self.after(delay, move |world| {
            let (request_reply, response) = oneshot::channel();
            let now = world.now();
            world.digest_numbers(&[2, id, peer, now]);
            if world.process(id, generation).is_none()
                || !world.send_event(peer, peer_generation, PeerEvent::Call { body, reply: request_reply })
            {
                return world.after(FORWARD_TIMEOUT_MILLIS, move |_| drop(reply));
            }
            let shared = world.shared();
            tokio::spawn(async move {
                let response = response.await;
                let mut world = lock(&shared);
                let (delay, lost) = (world.delay(), world.is_lost(peer, id, 0));
                match response {
                    Ok(response) if !lost => {
                        // The requester may be gone.
                        world.after(delay, move |_| drop(reply.send(Ok(response))));
                    }
                    _ => world.after(FORWARD_TIMEOUT_MILLIS, move |_| drop(reply)),
                }
            });
        });
    }

    fn send_snapshot(&mut self, from: u64, generation: u64, message: Message, snapshot: OutgoingSnapshot) {
        assert_eq!(message.get_msg_type(), MessageType::MsgSnapshot);
        self.show_to_oracle(from, &message);
        let to = message.to;
        if !self.peer_table(from).snapshots_in_flight.insert(to) {
            return self.snapshot_sent(from, generation, to, false);
        }
        self.process_mut(from).snapshots_sent += 1;
        let delay = self.delay() * 5;
        let size_bytes = snapshot.estimated_bytes;
        let finish = move |world: &mut World| {
            let delivered = world.copy_snapshot(from, generation, message, snapshot);
            if !delivered {
                let now = world.now();
                world.net.lost_at.insert(Link { from, to }, now);
            }
            if world.process(from, generation).is_some() {
                world.peer_table(from).snapshots_in_flight.remove(&to);
            }
            let delay = world.delay();
            world.after(delay, move |world| world.snapshot_sent(from, generation, to, delivered));
        };
        self.after(delay, move |world| world.after_transfer(Link { from, to }, size_bytes, finish));
    }

    /// Calls `then` once this many bytes have passed a link. That takes time only while it is slow.
    fn after_transfer(&mut self, link: Link, size_bytes: u64, then: impl FnOnce(&mut World) + Send + 'static) {
        match self.net.slow_links(link).map(|link| link.bytes_per_second).min() {
            Some(per_second) if size_bytes > per_second => {
                self.after(1000, move |world| world.after_transfer(link, size_bytes - per_second, then));
            }
            _ => then(self),
        }
    }

    /// Copies the snapshot to the other host and delivers the message. Returns false if any step
    /// fails.
    fn copy_snapshot(&mut self, from: u64, generation: u64, message: Message, snapshot: OutgoingSnapshot) -> bool {
        let receiver = self.connected(from, message.to);
        let to = receiver.map_or(message.to, |receiver| receiver.host);
        let lost = self.is_lost(from, to, LARGE_BYTES) || self.is_lost(to, from, 0) || self.net.snapshots_lost;
        self.trace(&message, lost || receiver.is_none());
        if self.net.snapshots_lost {
            self.note(format_args!("a snapshot from {from} to {to} is lost"));
        }
        let Some(ProcessId { generation: to_generation, .. }) = receiver.filter(|_| !lost) else {
            return false;
        };
        let (Some(_), Some(receiver)) = (self.process(from, generation), self.process(to, to_generation)) else {
            return false;
        };
        let (index, mut bytes) = (message.get_snapshot().get_metadata().index, Vec::new());
        if let Err(error) = (snapshot.write)(&mut bytes) {
            let is_tampered = self.hosts[&from].directory.defect == Some(startup::Defect::Tampered);
            self.oracle.expect(is_tampered, || format!("host {from} cannot send its state: {error}"));
            return false;
        }
        let snapshots = receiver.snapshots.clone();
        let loss = self.net.loss;
        let corrupt = self.net.snapshots_corrupt || self.chance(loss);
        if corrupt {
            let at = self.rng.usize(0..bytes.len());
            bytes[at] ^= 1;
        }
        let outcome = snapshots.receive().and_then(|mut incoming| {
            incoming.write(&bytes)?;
            incoming.finish()
        });
        if self.hosts[&to].disk.has_stopped() {
            self.cut_power(to);
            return false;
        }
        if corrupt && outcome.is_ok() {
            self.oracle.fail(format!("host {to} accepted a corrupt snapshot of entry {index}"));
        }
        let now = self.now();
        self.digest_numbers(&[3, from, to, index, now]);
        if let Err(error) = outcome {
            if matches!(error, wal::Error::IncomingCorrupt { .. }) {
                self.send_event(from, generation, PeerEvent::SnapshotRejected);
            }
            return false;
        }
        self.net.snapshot_received_at.insert(to, now);
        self.note(format_args!("snapshot {index} goes from {from} to {to}"));
        self.send_event(to, to_generation, PeerEvent::Snapshot { message })
    }

    fn snapshot_sent(&mut self, id: u64, generation: u64, peer: u64, delivered: bool) {
        self.send_event(id, generation, PeerEvent::SnapshotSent { peer: MemberId(peer), delivered });
    }
}
