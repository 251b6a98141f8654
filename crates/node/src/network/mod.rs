//! The node's side of the transport.
//!
//! `validate` checks incoming raft messages, and `handshakes` decides which peers may connect.

pub mod handshakes;
pub mod validate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft::eraftpb::{Message, MessageType};
use raftkv_channels::Leadership;
use raftkv_channels::clock::{Clock, ClockRole, Timestamp};
use raftkv_cluster::health::{ConnectionError, Symptom};
use raftkv_cluster::status::{CLOCK_DRIFT_SECONDS_MAX, Lag, Lags, PeerStatus};
use raftkv_cluster::{MemberId, PeerUrl};
use raftkv_transport::{MessageHeader, Packet, PeerEvent, Peers, ReportedHealth};
use tokio::sync::mpsc;

use crate::Settings;
use crate::core::{Core, raft_rs};
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::membership::trends::Trends;
use crate::timer::Tick;

/// The connections to the peers, and what this member has observed through them.
pub struct Network {
    pub peers: Box<dyn Peers>,
    events: mpsc::Receiver<PeerEvent>,
    pub table: PeerTable,
    trends: Trends,
    /// The cluster's clock. The leader's messages carry its time.
    clock: Arc<Clock>,
    /// Whether this member has watchers. A follower reports the flag to the leader, which then
    /// announces each commit immediately.
    has_watchers: Arc<AtomicBool>,
    /// The number of other voters that had an open stream to this member at the last tick.
    connected_voters: u8,
    /// The URLs of members of other clusters that this member lists as peers, or that list this
    /// member as a peer.
    foreign_members: Vec<PeerUrl>,
    /// The last log index at startup, until that entry is applied or overwritten.
    last_index_at_start: Option<u64>,
}

impl Network {
    /// `applied` is the index of the last entry that the service has applied at startup.
    pub fn new(
        settings: &Settings,
        peers: Box<dyn Peers>,
        events: mpsc::Receiver<PeerEvent>,
        clock: Arc<Clock>,
        has_watchers: Arc<AtomicBool>,
        core: &Core,
        applied: u64,
    ) -> Self {
        Network {
            peers,
            events,
            table: PeerTable::new(settings.id, settings.election_ticks as u64),
            trends: Trends::default(),
            clock,
            has_watchers,
            connected_voters: 0,
            foreign_members: Vec::new(),
            // Only unapplied entries make it necessary to reset the transport's members later. A
            // needless reset would harm a joining member: it has the current URLs from a peer,
            // while its own log only has the initial members' original URLs.
            last_index_at_start: (core.last_index() > applied).then(|| core.last_index()),
        }
    }

    /// Waits for the transport's next event.
    pub async fn next_event(&mut self) -> Option<PeerEvent> {
        self.events.recv().await
    }

    /// Returns an event that the transport has already sent.
    pub fn try_next_event(&mut self) -> Option<PeerEvent> {
        self.events.try_recv().ok()
    }

    /// Returns the cluster's time for the header of a message. Only a leader sends the time.
    pub fn time_to_send(&self, core: &Core) -> Option<Timestamp> {
        core.is_leader().then(|| self.clock.now())
    }

    /// Records that the sender of a valid message is reachable. If the sender is the current leader,
    /// this member's clock follows `time`.
    pub fn note_message(&mut self, message: &Message, time: Option<Timestamp>, core: &Core, now: Tick) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgReadIndexResp, MsgTimeoutNow};

        self.table.note_message(MemberId(message.from), now);
        if matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat | MsgReadIndexResp | MsgTimeoutNow)
            && message.term >= core.status().term
            && let Some(time) = time
        {
            self.clock.follow(message.term, time);
        }
    }

    /// On a leader, adjusts the cluster's clock to the system clocks of the members.
    pub fn synchronize_clock(&self, core: &Core) {
        if core.is_leader() {
            self.clock.synchronize(self.peers.system_clocks());
        }
    }

    /// Sends each message with this member's `header`.
    pub fn send(&self, messages: Vec<Message>, header: MessageHeader, core: &Core) {
        let has_watchers = self.has_watchers.load(Ordering::Relaxed);
        let add_header = |mut message: Message| {
            if has_watchers && message.get_msg_type() == MessageType::MsgAppendResponse {
                raft_rs::tag_watchers(&mut message);
            }
            // A forwarded proposal omits the time and the hashes, because the receiver would ignore
            // them.
            if message.get_msg_type() == MessageType::MsgPropose {
                return Packet { header: MessageHeader { time: None, hashes: None, ..header }, message };
            }
            // Only an append from the current term gets a log hash. A former leader's append may
            // have waited for the disk, and the log may have changed in the meantime.
            let is_append = message.get_msg_type() == MessageType::MsgAppend && message.term == header.term;
            let previous_log_hash = if is_append { core.previous_log_hash(&message) } else { None };
            Packet { header: MessageHeader { previous_log_hash, ..header }, message }
        };
        self.peers.send(messages.into_iter().map(add_header).collect());
    }

    /// Connects the transport to all members and disconnects removed ones.
    pub fn connect_members(&self, members: &mut Members) {
        // A peer that connected before the log listed it must repeat its handshake.
        for id in members.take_newly_listed() {
            self.peers.drop_peer(id);
        }
        self.peers.set_peers(members.addresses(), members.list());
        for id in members.removed() {
            self.peers.drop_peer(id);
        }
    }

    /// Resets the connections once the entries found at startup are all committed or overwritten,
    /// because those entries may have listed different members.
    pub fn reconnect_after_startup(&mut self, core: &Core, members: &mut Members, published: u64) {
        // A leader may have truncated the log below `last`.
        if self.last_index_at_start.is_some_and(|last| published >= last.min(core.last_index())) {
            self.last_index_at_start = None;
            self.connect_members(members);
        }
    }

    /// Updates the clock's role after a leader change, and tells the transport which member leads.
    pub fn leader_changed(&self, Leadership { term, leader, is_transferred }: Leadership, core: &Core) {
        if core.is_leader() {
            self.clock.set_role(ClockRole::Leader { term, is_transferred });
            self.clock.synchronize(self.peers.system_clocks());
        } else {
            self.clock.set_role(if leader.is_none() { ClockRole::NoLeader } else { ClockRole::Follower });
        }
        self.peers.set_leader(leader);
    }

    /// Updates the health and the trend of each member. `own` is this member's health.
    pub fn tick(
        &mut self,
        own: ReportedHealth,
        connections: &[PeerStatus],
        core: &Core,
        members: &Members,
        published: u64,
        now: Tick,
    ) {
        let voters = &core.configuration().voters;
        let connected = connections.iter().filter(|peer| peer.stream_in && voters.contains(&peer.id));
        self.connected_voters = connected.count().try_into().unwrap_or(u8::MAX);
        self.table.note_health(core.status().id, ReportedHealth { connected_voters: self.connected_voters, ..own });
        self.table.tick(core, members, published, now);
        self.trends.tick(core, members, &self.table, connections, now);
    }

    /// Returns the number of other voters that had an open stream to this member at the last tick.
    pub fn connected_voters(&self) -> u8 {
        self.connected_voters
    }

    /// Records the members of other clusters that the transport has found among the peers.
    pub fn on_foreign_members(&mut self, urls: Vec<PeerUrl>) {
        self.foreign_members = urls;
    }

    /// Returns the symptom of a peer that belongs to another cluster, if there is one.
    pub fn foreign_member_symptom(&self) -> Option<Symptom> {
        self.foreign_members.first().cloned().map(Symptom::ForeignMember)
    }

    /// Returns the symptom of a clock that differs from the clocks of most peers, if it does.
    pub fn clock_symptom(&self) -> Option<Symptom> {
        clock_skew(&self.peers.status()).map(|seconds| Symptom::ClockSkewed { seconds })
    }

    /// Counts a follower toward this leader's quorum while its forwarded writes keep arriving. On a
    /// slow link, the forwarded writes delay the follower's heartbeat responses.
    pub fn note_active(&mut self, follower: MemberId, core: &mut Core, now: Tick) {
        if core.is_leader() && core.is_member(follower) {
            core.mark_active(follower);
            self.table.note_message(follower, now);
        }
    }

    /// Returns the lag of each member, or `None` unless this member is the leader.
    pub fn lags(&self, core: &Core, members: &Members, now: Tick) -> Option<Lags> {
        let last = core.last_index();
        let mut lags = Lags::new();
        for id in members.iter().map(|member| member.id) {
            let progress = core.progress(id)?;
            let lag = Lag {
                entries: last.saturating_sub(progress.matched),
                health: self.table.health(id, now),
                votes: core.configuration().voters.contains(&id),
                is_receiving_snapshot: core.is_sending_snapshot(id),
                trend: self.trends.get(id),
            };
            lags.insert(id, lag);
        }
        Some(lags)
    }

    /// Returns the connection error of each peer that has no open stream to this member.
    pub fn connection_errors(&self) -> BTreeMap<MemberId, ConnectionError> {
        let mut errors = BTreeMap::new();
        for peer in self.peers.status().into_iter().filter(|peer| !peer.stream_in) {
            let message = peer.last_error.unwrap_or_else(|| "not connected yet".to_owned());
            errors.insert(
                peer.id,
                ConnectionError { message, is_rejection: peer.is_rejected, is_starting: peer.is_starting },
            );
        }
        errors
    }
}

/// Returns the skew between this member's clock and the clocks of most connected peers, in seconds.
/// Returns `None` unless the skew exceeds `CLOCK_DRIFT_SECONDS_MAX`.
fn clock_skew(peers: &[PeerStatus]) -> Option<f64> {
    // The peer may have read its clock at any moment of the round trip, so subtract that
    // uncertainty.
    let proven_drift = |peer: &PeerStatus| Some(peer.clock_drift_seconds?.abs() - peer.round_trip_seconds? / 2.0);
    let mut drifts = Vec::from_iter(peers.iter().filter(|peer| peer.stream_in).filter_map(proven_drift));
    drifts.sort_by(|one, other| other.total_cmp(one));
    drifts.get(drifts.len() / 2).copied().filter(|seconds| *seconds > CLOCK_DRIFT_SECONDS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::peer_status;

    #[test]
    fn clock_is_skewed_if_most_peers_disagree() {
        for (drifts, round_trip, expected) in [
            (&[][..], 0.0, None),
            (&[0.0, 5.0], 0.0, None),
            (&[-5.0, -6.0], 0.0, Some(5.0)),
            (&[0.0, 5.0, 5.0, 5.0], 0.0, Some(5.0)),
            (&[2.0, 2.0], 4.0, None),
        ] {
            let peer = |drift: &f64| PeerStatus {
                round_trip_seconds: Some(round_trip),
                clock_drift_seconds: Some(*drift),
                ..peer_status(2)
            };
            assert_eq!(clock_skew(&Vec::from_iter(drifts.iter().map(peer))), expected, "{drifts:?}");
        }
    }
}
