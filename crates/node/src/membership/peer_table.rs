//! The table of peers: what this member has observed about each member. Times are in ticks.
//!
//! The table only records observations. Elections, leadership transfers, membership changes and
//! snapshots each apply their own policy to these observations.
//!
//! The section "Health" of `docs/design/membership.md` defines *unreachable*, *stuck* and
//! *healthy*.

use std::collections::BTreeMap;

use raft::eraftpb::Message;
use raftkv_cluster::status::MemberHealth;
use raftkv_cluster::{MemberId, quorum};
use raftkv_transport::ReportedHealth;

use super::members::Members;
use crate::core::{Core, raft_rs};
use crate::recent_indexes::RecentIndexes;
use crate::timer::Tick;

/// A member is stuck if it lacks an entry that was committed this many election timeouts ago.
const STUCK_TIMEOUTS: u64 = 5;

/// A table with one row per member. This member has a row too, and always counts as reachable.
pub struct PeerTable {
    id: MemberId,
    timeout_ticks: u64,
    rows: BTreeMap<MemberId, Peer>,
    /// The commit index at each tick of the last [`STUCK_TIMEOUTS`] election timeouts. This history
    /// is kept across elections, so that a stuck member never counts as healthy under a new leader.
    commits: RecentIndexes,
}

/// The observations about one member.
#[derive(Clone, Copy, Default)]
pub struct Peer {
    /// The health that the member reported in its last message.
    pub health: ReportedHealth,
    /// Whether the member's service is hung while the other members' services work. Only set in
    /// this member's own row.
    pub has_hung_service: bool,
    /// Whether the peer has opened the stream on which it receives this member's messages.
    pub is_attached: bool,
    /// Whether the peer knew no leader when it accepted this member's last handshake.
    pub is_leaderless: bool,
    /// When the peer last responded to an append.
    pub append_response_at: Tick,
    /// The number of the newest liveness check to which the peer has responded.
    pub last_check: u64,
    /// Whether the peer had *watchers* when it last responded to an append. Watchers are clients
    /// that wait for changes to the peer's state.
    has_watchers: bool,
    /// When the peer's last message arrived. `None` if the connection has failed since.
    heard_at: Option<Tick>,
    /// The first whole tick without a message from the peer.
    idle_since: Option<Tick>,
    /// The last tick at which the peer was reachable. If it has not been reachable under the
    /// current leader, this is its first tick under that leader.
    last_reachable_at: Option<Tick>,
    /// When the member last reported a late disk write.
    late_disk_at: Option<Tick>,
    last_advance: Option<Advance>,
    /// The index of the last entry that the member has stored. Only the leader knows this index.
    matched: Option<u64>,
    /// The last applied index that the peer has reported.
    pub applied: u64,
}

/// The replication progress of a reachable member that lacks entries: its last index, and the tick
/// at which it reached that index.
#[derive(Clone, Copy)]
struct Advance {
    reached: u64,
    since: Tick,
}

impl PeerTable {
    pub fn new(id: MemberId, timeout_ticks: u64) -> Self {
        let commits = RecentIndexes::new(STUCK_TIMEOUTS * timeout_ticks);
        PeerTable { id, timeout_ticks, rows: BTreeMap::new(), commits }
    }

    pub fn get(&self, id: MemberId) -> Peer {
        self.rows.get(&id).copied().unwrap_or_default()
    }

    /// Returns the minimum election timeout.
    pub fn timeout_ticks(&self) -> u64 {
        self.timeout_ticks
    }

    /// Whether a member sent a message within the last election timeout, and is still connected.
    pub fn is_reachable(&self, id: MemberId, now: Tick) -> bool {
        self.was_reachable_within(1, id, now)
    }

    /// Like [`PeerTable::is_reachable`], for this many election timeouts.
    pub fn was_reachable_within(&self, timeouts: u64, id: MemberId, now: Tick) -> bool {
        id == self.id || self.get(id).heard_at.is_some_and(|tick| now - tick <= timeouts * self.timeout_ticks)
    }

    /// Returns a member's health, which says whether the member can store new entries. A member
    /// that responds to heartbeats can still be unhealthy.
    pub fn health(&self, id: MemberId, now: Tick) -> MemberHealth {
        let peer = self.get(id);
        if !self.is_reachable(id, now) {
            MemberHealth::Unreachable
        } else if peer.health.is_hung {
            MemberHealth::HungDisk
        } else if peer.health.is_full {
            MemberHealth::FullDisk
        } else if peer.matched.is_some_and(|matched| matched < self.commits.oldest()) {
            MemberHealth::Stuck
        } else {
            MemberHealth::Healthy
        }
    }

    /// Returns the members among `ids` that cannot store new entries, each with the reason.
    pub fn unhealthy(&self, ids: &[MemberId], now: Tick) -> Vec<(MemberId, MemberHealth)> {
        let all = ids.iter().map(|id| (*id, self.health(*id, now)));
        all.filter(|(_, health)| *health != MemberHealth::Healthy).collect()
    }

    /// Returns the reachable voters.
    pub fn reachable_voters(&self, core: &Core, now: Tick) -> Vec<MemberId> {
        core.configuration().voters.iter().copied().filter(|id| self.is_reachable(*id, now)).collect()
    }

    /// Whether so many voters have a late disk write that the remaining voters cannot elect a
    /// leader.
    ///
    /// A report of a late write expires after an election timeout. An unreachable voter is
    /// therefore presumed able to write.
    pub fn is_majority_stalled(&self, core: &Core, now: Tick) -> bool {
        let is_late = |id| self.get(id).late_disk_at.is_some_and(|tick| now - tick <= self.timeout_ticks);
        let voters = &core.configuration().voters;
        voters.iter().filter(|id| !is_late(**id)).count() < quorum(voters.len())
    }

    /// Whether a reachable follower has watchers.
    pub fn any_has_watchers(&self, now: Tick) -> bool {
        self.rows.iter().any(|(id, peer)| peer.has_watchers && self.is_reachable(*id, now))
    }

    /// Whether a member could serve as leader immediately: it is reachable, and has no apply
    /// backlog.
    pub fn may_lead(&self, id: MemberId, now: Tick) -> bool {
        self.is_reachable(id, now) && !self.get(id).health.has_apply_backlog
    }

    /// Returns the highest index that another member is known to have applied.
    pub fn highest_applied(&self) -> u64 {
        self.rows.values().map(|peer| peer.applied).max().unwrap_or(0)
    }

    /// Returns the whole ticks since a member's last message.
    pub fn idle_ticks(&self, id: MemberId, now: Tick) -> u64 {
        if id == self.id {
            return 0;
        }
        self.get(id).idle_since.map_or(0, |since| now.max(since) - since)
    }

    /// Returns for how long a member has been unreachable.
    ///
    /// Followers exchange no messages with each other, so the count restarts with each new leader
    /// or term. For a new member, the count starts when the member is added.
    pub fn unreachable_ticks(&self, id: MemberId, now: Tick) -> u64 {
        if self.is_reachable(id, now) {
            return 0;
        }
        self.get(id).last_reachable_at.map_or(0, |tick| now - tick)
    }

    /// Returns the number of ticks for which a reachable member that lacks entries has accepted no
    /// entry from this leader.
    pub fn ticks_without_progress(&self, id: MemberId, now: Tick) -> u64 {
        self.get(id).last_advance.map_or(0, |last| now - last.since)
    }

    /// Drops the rows of removed members, and records each member's reachability and replication
    /// progress.
    ///
    /// `published` is the index of the last entry that this node has passed to its state machine.
    pub fn tick(&mut self, core: &Core, members: &Members, published: u64, now: Tick) {
        self.commits.push(published);

        self.rows.retain(|id, _| !members.is_removed(*id));
        for id in members.iter().map(|member| member.id) {
            let is_reachable = self.is_reachable(id, now);
            let peer = self.row(id);
            if is_reachable || peer.last_reachable_at.is_none() {
                peer.last_reachable_at = Some(now);
            }

            let should_advance = is_reachable && !core.is_sending_snapshot(id);
            let reached = core.reached(id).filter(|reached| should_advance && *reached < published);
            peer.last_advance = reached.map(|reached| {
                peer.last_advance.filter(|last| last.reached == reached).unwrap_or(Advance { reached, since: now })
            });
            peer.matched = core.progress(id).map(|progress| progress.matched);
        }
    }

    /// Restarts [`PeerTable::unreachable_ticks`] for all members.
    pub fn leader_changed(&mut self) {
        for peer in self.rows.values_mut() {
            peer.last_reachable_at = None;
        }
    }

    pub fn note_message(&mut self, id: MemberId, now: Tick) {
        let peer = self.row(id);
        peer.heard_at = Some(now);
        peer.idle_since = Some(now + 1);
    }

    pub fn note_health(&mut self, id: MemberId, health: ReportedHealth) {
        self.row(id).health = health;
    }

    pub fn note_late_disk(&mut self, id: MemberId, now: Tick) {
        self.row(id).late_disk_at = Some(now);
    }

    pub fn note_applied(&mut self, id: MemberId, index: u64) {
        self.row(id).applied = index;
    }

    pub fn note_hung_service(&mut self, is_hung: bool) {
        self.row(self.id).has_hung_service = is_hung;
    }

    pub fn note_append_response(&mut self, response: &Message, now: Tick) {
        let peer = self.row(MemberId(response.from));
        peer.append_response_at = now;
        if !response.reject {
            peer.matched = peer.matched.map(|matched| matched.max(response.index));
        }
    }

    pub fn note_watchers(&mut self, id: MemberId, has_watchers: bool) {
        self.row(id).has_watchers = has_watchers;
    }

    /// Records a heartbeat response from the current term, if it belongs to a liveness check.
    pub fn note_heartbeat_response(&mut self, response: &Message) {
        if let Some(number) = raft_rs::liveness_check_number(response) {
            let peer = self.row(MemberId(response.from));
            peer.last_check = peer.last_check.max(number);
        }
    }

    /// Records that a peer accepted this member's handshake, and whether it knows a leader.
    pub fn note_accepted(&mut self, id: MemberId, leader: Option<MemberId>) {
        self.row(id).is_leaderless = leader.is_none();
    }

    pub fn note_attached(&mut self, id: MemberId) {
        self.row(id).is_attached = true;
    }

    /// Records a refused connection. The peer is unreachable until its next message.
    pub fn note_refused(&mut self, id: MemberId) {
        self.row(id).heard_at = None;
    }

    /// Records a broken connection or lost messages. The peer is unreachable until its next
    /// message.
    pub fn note_unreachable(&mut self, id: MemberId) {
        let peer = self.row(id);
        peer.heard_at = None;
        peer.is_attached = false;
        peer.is_leaderless = false;
    }

    /// Restarts [`PeerTable::ticks_without_progress`].
    pub fn reset_progress_timer(&mut self, id: MemberId) {
        self.row(id).last_advance = None;
    }

    fn row(&mut self, id: MemberId) -> &mut Peer {
        self.rows.entry(id).or_default()
    }
}

#[cfg(test)]
mod tests {
    use raftkv_wal::snapshot::Meta;

    use super::*;
    use crate::fixtures::{member, new_core, settle};

    /// Runs one tick on member 1, which leads. Member 3 has none of its entries.
    fn tick(table: &mut PeerTable, ids: &[u64], now: Tick) {
        let mut core = new_core(ids, &[]);
        core.campaign();
        settle(&mut core, &[2]);
        let meta = Meta::bootstrap(&Vec::from_iter(ids.iter().copied().map(member)));
        table.tick(&core, &Members::new(MemberId(1), &meta, BTreeMap::new(), false), core.last_index(), now);
    }

    #[test]
    fn member_is_unreachable_after_timeout() {
        let mut table = PeerTable::new(MemberId(1), 10);
        assert!(
            table.is_reachable(MemberId(1), Tick(99)) && !table.is_reachable(MemberId(2), Tick(0)),
            "member 2 was never heard"
        );
        table.note_message(MemberId(2), Tick(5));
        assert_eq!([15, 16].map(Tick).map(|now| table.is_reachable(MemberId(2), now)), [true, false]);
        assert_eq!([35, 36].map(Tick).map(|now| table.was_reachable_within(3, MemberId(2), now)), [true, false]);
        assert!(table.may_lead(MemberId(2), Tick(15)));
        table.note_health(MemberId(2), ReportedHealth { has_apply_backlog: true, ..ReportedHealth::default() });
        assert!(
            table.is_reachable(MemberId(2), Tick(15)) && !table.may_lead(MemberId(2), Tick(15)),
            "its service would respond late"
        );
    }

    #[test]
    fn outage_counts_from_election_or_addition() {
        let mut table = PeerTable::new(MemberId(1), 10);
        table.note_message(MemberId(2), Tick(5));
        table.leader_changed();
        tick(&mut table, &[1, 2], Tick(100));
        assert_eq!([1, 2, 3].map(|id| table.unreachable_ticks(MemberId(id), Tick(150))), [0, 50, 0]);
        tick(&mut table, &[1, 2, 3], Tick(150));
        assert_eq!([1, 2, 3].map(|id| table.unreachable_ticks(MemberId(id), Tick(170))), [0, 70, 20]);
    }

    #[test]
    fn message_between_ticks_resets_idle_time() {
        let mut table = PeerTable::new(MemberId(1), 10);
        tick(&mut table, &[1, 2], Tick(100));
        table.note_message(MemberId(2), Tick(150));
        table.note_unreachable(MemberId(2));
        tick(&mut table, &[1, 2], Tick(151));
        assert_eq!([150, 151, 152].map(Tick).map(|now| table.idle_ticks(MemberId(2), now)), [0, 0, 1]);
        assert_eq!(table.unreachable_ticks(MemberId(2), Tick(152)), 52);
    }

    #[test]
    fn member_that_stores_nothing_is_unhealthy() {
        let mut table = PeerTable::new(MemberId(1), 10);
        assert_eq!(table.unhealthy(&[MemberId(1), MemberId(2)], Tick(0)), [(MemberId(2), MemberHealth::Unreachable)]);
        // The entries that member 3 lacks are committed at tick 1.
        table.commits.push(0);
        for now in (1..=51).map(Tick) {
            assert!(table.health(MemberId(3), now.earlier_by(1)) != MemberHealth::Stuck, "at tick {now}");
            table.note_message(MemberId(2), now);
            table.note_message(MemberId(3), now);
            tick(&mut table, &[1, 2, 3], now);
            table.reset_progress_timer(MemberId(3));
        }
        assert_eq!(
            table.unhealthy(&[MemberId(1), MemberId(2), MemberId(3)], Tick(51)),
            [(MemberId(3), MemberHealth::Stuck)]
        );

        table.note_unreachable(MemberId(3));
        table.leader_changed();
        tick(&mut table, &[1, 2, 3], Tick(51));
        table.note_message(MemberId(3), Tick(51));
        assert_eq!(table.health(MemberId(3), Tick(51)), MemberHealth::Stuck, "a new stream or leader changes nothing");
        table.note_append_response(&Message { from: 3, index: 1, ..Message::default() }, Tick(51));
        assert_eq!(table.health(MemberId(3), Tick(51)), MemberHealth::Stuck, "nor does a part of the entries");
        table.note_append_response(&Message { from: 3, index: 2, ..Message::default() }, Tick(51));
        assert_eq!(table.health(MemberId(3), Tick(51)), MemberHealth::Healthy, "the missing entries do");

        table.note_health(MemberId(1), ReportedHealth { is_hung: true, ..ReportedHealth::default() });
        table.note_health(MemberId(2), ReportedHealth { is_full: true, ..ReportedHealth::default() });
        assert_eq!(
            table.unhealthy(&[MemberId(1), MemberId(2)], Tick(51)),
            [(MemberId(1), MemberHealth::HungDisk), (MemberId(2), MemberHealth::FullDisk)]
        );
    }

    /// Otherwise a member would get a snapshot as soon as it returns.
    #[test]
    fn unreachable_member_need_not_advance() {
        let mut table = PeerTable::new(MemberId(1), 10);
        tick(&mut table, &[1, 2, 3], Tick(100));
        table.note_message(MemberId(3), Tick(500));
        tick(&mut table, &[1, 2, 3], Tick(500));
        tick(&mut table, &[1, 2, 3], Tick(505));
        assert_eq!(table.ticks_without_progress(MemberId(3), Tick(505)), 5);
    }
}
