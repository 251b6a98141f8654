//! A fake transport, whose simulated members the node's tests control.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raftkv_channels::{Rejection, RequestId};
use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{ClusterId, LogSummary, Member, MemberId, PeerUrl};
use raftkv_transport::{
    ForwardError, ForwardFuture, MessageHeader, OutgoingSnapshot, Packet, PeerEvent, Peers, ReportedHealth,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use crate::core::raft_rs::tag_watchers;
use crate::formats::forward::{Admission, Forward};

/// The connections to the other members.
#[derive(Clone)]
pub struct FakePeers {
    state: Arc<Mutex<FakePeersState>>,
    events: mpsc::Sender<PeerEvent>,
    forwarded: mpsc::UnboundedSender<Forwarded>,
}

#[derive(Default)]
pub struct FakePeersState {
    /// Members that acknowledge every message.
    pub up: BTreeSet<u64>,
    /// Members without a log, which need a snapshot, and how many transfers to them fail.
    pub without_log: BTreeMap<u64, u32>,
    /// Members that report a hung disk.
    pub hung: BTreeSet<u64>,
    /// Members that report watchers.
    pub watched: BTreeSet<u64>,
    /// Members that always lack the newest entries.
    pub behind: BTreeSet<u64>,
    /// Members behind slow links, with the last index received, or 0 if the next message is still
    /// in flight.
    pub slow: BTreeMap<u64, u64>,
    /// Members that have no space for entries, each with the last index of its log.
    pub full: BTreeMap<u64, u64>,
    /// Members that accept only entries that continue their log, each with the last index of that
    /// log.
    pub log_ends: BTreeMap<u64, u64>,
    /// The appends with entries that these members have accepted.
    pub accepted: Vec<Packet>,
    /// The time that a failed transfer takes.
    pub transfer_time: Duration,
    /// The time and the index of each snapshot that the node has sent.
    pub snapshots: Vec<(Instant, u64)>,
    /// The peer list that the node last set.
    pub listed: Vec<Member>,
    pub dropped: BTreeSet<u64>,
    pub log: Option<LogSummary>,
    /// Whether the stream to the leader is closed, so that no writes can be forwarded.
    pub is_disconnected: bool,
    /// The rejected writes in the node's last response to a forwarded batch.
    pub rejected: Option<Vec<(RequestId, Rejection)>>,
    /// The receiver of the node's last leader request.
    pub last_asked: Option<MemberId>,
    /// The last raft message that the node has sent.
    pub last_sent: Option<Message>,
}

/// A request that the node forwards to the leader, and the means to respond to it.
pub enum Forwarded {
    Writes(Vec<(RequestId, Bytes)>, WritesReply),
    Change(Bytes, oneshot::Sender<Result<Bytes, ForwardError>>),
}

/// The leader's end of a batch of forwarded writes.
pub struct WritesReply {
    peers: FakePeers,
    leader: u64,
    batch: u64,
    requests: Vec<RequestId>,
}

impl WritesReply {
    /// Responds with the same result for each write.
    pub fn send(self, result: Result<(), Rejection>) {
        let rejected = self.requests.iter().filter_map(|request| Some((*request, result.err()?))).collect();
        self.peers.deliver(
            Forward::Response { batch: self.batch, rejected, admission: Admission::Done }
                .into_message(MemberId(self.leader), MemberId(1)),
        );
    }

    /// Breaks the stream instead of responding.
    pub fn lose(self) {
        self.peers.emit(PeerEvent::Unreachable { peer: MemberId(self.leader) });
    }
}

impl FakePeers {
    /// Returns connections to members that are all up.
    pub fn new() -> (Self, mpsc::Receiver<PeerEvent>, mpsc::UnboundedReceiver<Forwarded>) {
        let (events_in, events) = mpsc::channel(10_000);
        let (peers, forwarded) = FakePeers::sending_to(events_in);
        (peers, events, forwarded)
    }

    pub fn sending_to(events: mpsc::Sender<PeerEvent>) -> (Self, mpsc::UnboundedReceiver<Forwarded>) {
        let (forwarded_in, forwarded) = mpsc::unbounded_channel();
        let state = FakePeersState { up: (2..=9).collect(), ..FakePeersState::default() };
        (FakePeers { state: Arc::new(Mutex::new(state)), events, forwarded: forwarded_in }, forwarded)
    }

    pub fn state(&self) -> MutexGuard<'_, FakePeersState> {
        self.state.lock().unwrap()
    }

    /// Sends an event to the node, unless it has stopped.
    pub fn emit(&self, event: PeerEvent) {
        self.events.try_send(event).ok();
    }

    /// Sends a message from a healthy member.
    pub fn deliver(&self, message: Message) {
        self.deliver_with(ReportedHealth::default(), message);
    }

    fn deliver_with(&self, health: ReportedHealth, message: Message) {
        let header = MessageHeader { term: message.term, health, ..MessageHeader::default() };
        self.emit(PeerEvent::Message(Packet { header, message }));
    }

    /// Handles an append to a member in `log_ends`. Returns false for any other packet.
    fn append_to_log(&self, packet: &Packet) -> bool {
        let append = &packet.message;
        let mut state = self.state();
        let is_append = append.msg_type == MessageType::MsgAppend && state.up.contains(&append.to);
        let Some(end) = state.log_ends.get_mut(&append.to).filter(|_| is_append) else { return false };
        let last = append.index + append.entries.len() as u64;
        let mut response = response_to(append, MessageType::MsgAppendResponse, last);
        if append.index > *end {
            (response.reject, response.index, response.reject_hint) = (true, append.index, *end);
        } else if last > *end {
            *end = last;
            state.accepted.push(packet.clone());
        }
        self.deliver(response);
        true
    }

    fn on_forward(&self, message: &Message) {
        match Forward::read(message).unwrap() {
            Forward::Writes { batch, writes, .. } => {
                let requests = writes.iter().map(|(request, _)| *request).collect();
                let reply = WritesReply { peers: self.clone(), leader: message.to, batch, requests };
                // The test may have ended.
                self.forwarded.send(Forwarded::Writes(writes, reply)).ok();
            }
            Forward::Response { rejected, .. } => self.state().rejected = Some(rejected),
            Forward::LeaderRequest { .. } => self.state().last_asked = Some(MemberId(message.to)),
            Forward::LeaderResponse { .. } | Forward::LateDisk | Forward::Receipt(_) => {}
        }
    }
}

impl Peers for FakePeers {
    fn send(&self, packets: Vec<Packet>) {
        let packets = packets.into_iter().filter(|packet| !self.append_to_log(packet));
        let mut messages: Vec<Message> = packets.map(|packet| packet.message).collect();
        for forward in messages.extract_if(.., |message| message.msg_type == MessageType::MsgPropose) {
            self.on_forward(&forward);
        }
        self.state().last_sent = messages.last().cloned();
        for message in messages.into_iter().filter(|message| self.state().up.contains(&message.to)) {
            let mut response = agree(&message);
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && self.state().without_log.contains_key(&message.to)
            {
                (response.reject, response.index, response.reject_hint, response.log_term) =
                    (true, message.index, 1, 1);
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && self.state().behind.contains(&message.to)
            {
                response.index = message.index - 1;
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && let Some(end) = self.state().slow.get(&message.to)
            {
                if *end == 0 {
                    continue;
                }
                response.index = response.index.min(*end);
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && let Some(end) = self.state().full.get(&message.to)
            {
                if !message.entries.is_empty() {
                    continue;
                }
                (response.reject, response.reject_hint) = (message.index > *end, *end);
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && self.state().watched.contains(&message.to)
            {
                tag_watchers(response);
            }
            let health = ReportedHealth { is_hung: self.state().hung.contains(&message.to), ..Default::default() };
            response.into_iter().for_each(|response| self.deliver_with(health, response));
        }
    }

    fn send_snapshot(&self, message: Message, _: OutgoingSnapshot) {
        let (peer, index) = (message.to, message.get_snapshot().get_metadata().index);
        let mut state = self.state();
        state.snapshots.push((Instant::now(), index));
        let delivered = match state.without_log.get_mut(&peer) {
            Some(failures @ 1..) => {
                *failures -= 1;
                false
            }
            _ => true,
        };
        if delivered {
            self.emit(PeerEvent::SnapshotSent { peer: MemberId(peer), delivered });
            state.without_log.remove(&peer);
            state.full.remove(&peer);
            state.log_ends.remove(&peer);
            self.deliver(response_to(&message, MessageType::MsgAppendResponse, index));
        } else {
            let (others, transfer_time) = (self.clone(), state.transfer_time);
            tokio::spawn(async move {
                sleep(transfer_time).await;
                others.emit(PeerEvent::SnapshotSent { peer: MemberId(peer), delivered });
            });
        }
    }

    fn can_send(&self, _: MemberId) -> bool {
        !self.state().is_disconnected
    }

    fn call(&self, _: MemberId, body: Bytes) -> ForwardFuture<Bytes> {
        let (reply, response) = oneshot::channel();
        // The test may have ended.
        self.forwarded.send(Forwarded::Change(body, reply)).ok();
        Box::pin(async { response.await.unwrap_or(Err(ForwardError::Unknown("no response".to_owned()))) })
    }

    fn set_leader(&self, _: Option<MemberId>) {}

    fn set_log_summary(&self, log: Option<LogSummary>) {
        self.state().log = log;
    }

    fn set_cluster_id(&self, _: ClusterId) {}

    fn set_peers(&self, peers: Vec<Member>, _: Vec<Member>) {
        self.state().listed = peers;
    }

    fn drop_peer(&self, id: MemberId) {
        self.state().dropped.insert(id.0);
    }

    fn status(&self) -> Vec<PeerStatus> {
        Vec::new()
    }

    fn system_clocks(&self) -> Vec<u64> {
        Vec::new()
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {})
    }
}

/// Returns the response of a member that accepts everything.
pub fn agree(message: &Message) -> Option<Message> {
    use MessageType::*;
    let kind = match message.get_msg_type() {
        MsgRequestPreVote => MsgRequestPreVoteResponse,
        MsgRequestVote => MsgRequestVoteResponse,
        MsgAppend => MsgAppendResponse,
        MsgHeartbeat => MsgHeartbeatResponse,
        // The member is the target of a leadership transfer, and wins its election immediately.
        MsgTimeoutNow => MsgHeartbeat,
        _ => return None,
    };
    let mut response = response_to(message, kind, message.index + message.entries.len() as u64);
    response.term += u64::from(kind == MsgHeartbeat);
    Some(response)
}

pub fn response_to(message: &Message, kind: MessageType, index: u64) -> Message {
    let (term, context) = (message.term, message.context.clone());
    let mut response = Message { from: message.to, to: message.from, term, index, context, ..Message::default() };
    response.set_msg_type(kind);
    response
}

pub fn member(id: u64) -> Member {
    Member { id: MemberId(id), urls: vec![PeerUrl::parse(&format!("http://a:{id}")).unwrap()] }
}
