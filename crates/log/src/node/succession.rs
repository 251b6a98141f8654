//! Moves the leadership to the best member.
//!
//! Each message reports its sender's health. The leader ranks the voters by it, and transfers
//! leadership when another voter outranks it. Elections ignore the ranks, so any voter can win one.
//!
//! A leader that is corrupt, or whose disk is hung or full, acts at once. One that is only slow, or
//! has a lower priority, acts after [`STABLE_TIMEOUTS`], and passes over members that are on
//! *probation*, because they have recently given up leadership for their health. For example,
//! member 1 has a disk that stalls under load. It gives up leadership, and is on probation for one
//! minute, the next time for two, and so on up to an hour.
//!
//! A *preferred* member has a higher priority than the leader. A transfer for priority is optional,
//! so it must do no harm. It goes only to a member that reaches every voter that the leader
//! reaches, and that has not failed as the leader in the last ten minutes. A transfer for health
//! has neither condition.
//!
//! An operator's transfer overrules the priorities for one term, while that leader is healthy.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raftkv_base::Backoff;
use raftkv_base::rare_paths::count_reached;
use tracing::{info, warn};

use super::core::{Core, raft_rs};
use super::leader_failures::LeaderFailures;
use super::peer_table::PeerTable;
use super::reach_check::{Ask, Question, ReachCheck};
use super::timer::ticks;
use crate::status::Role;
use crate::transport::Health;

/// A disk is slow if its median append takes this many times as long as the slowest appends of a
/// majority, and at least [`SLOW_MILLIS_MIN`] longer.
const SLOW_FACTOR: u32 = 5;
const SLOW_MILLIS_MIN: u32 = 50;

/// A leader that can serve stays unless its successor and a majority append within this time. An
/// election pauses writes for several fsyncs, and may never end if one exceeds its timeout.
const ELECTABLE_MILLIS_MAX: u32 = 250;

/// Election timeouts for which a healthy or slow leader must be outranked before it transfers
/// leadership.
const STABLE_TIMEOUTS: u64 = 5;
/// The shorter wait before a leader with priority 0 transfers to a preferred member. It only needs
/// to hear from all voters that are up.
const PROMPT_TIMEOUTS: u64 = 1;

/// The pause between transfers, in election timeouts. It doubles each time, because writes wait
/// during a transfer that fails. A transfer that succeeds resets it.
const COOLDOWN_MIN: u32 = 2;
const URGENT_COOLDOWN_MAX: u32 = 32;
const COOLDOWN_MAX: u32 = 600;

/// The length of the probation, in election timeouts.
const PROBATION_MIN: u32 = 60;
const PROBATION_MAX: u32 = 3600;

/// A member's most serious health problem. The variants are ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    HungDisk,
    FullDisk,
    Corrupt,
    SlowDisk,
    Healthy,
}

impl Condition {
    /// Whether a leader in this condition must transfer leadership at once.
    fn is_urgent(self) -> bool {
        match self {
            Condition::HungDisk | Condition::FullDisk | Condition::Corrupt => true,
            Condition::SlowDisk | Condition::Healthy => false,
        }
    }
}

/// How well a voter would lead. Health outranks priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    condition: Condition,
    priority: u8,
}

/// How suitable a voter is as the target of a transfer. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Suitability {
    /// The voter's condition, with no difference between a slow and a healthy disk.
    coarse_condition: Condition,
    /// A lagging voter would not take over in time, however high its rank is.
    has_caught_up: bool,
    rank: Rank,
}

/// Ranks the voters, and decides when the leader gives way. Times are in ticks.
pub struct Succession {
    /// The commit index, sampled once per election timeout.
    sampled_commit: u64,
    /// The sample before that. A member that has this entry counts as caught up.
    caught_up_index: u64,
    /// For how long a healthier member could have taken over.
    has_healthier: Streak,
    /// For how long a preferred member could have taken over.
    has_preferred: Streak,
    reach_check: ReachCheck,
    failures: LeaderFailures,
    /// The last logged reason for which this leader has passed over each preferred member.
    passed_over: BTreeMap<u64, String>,
    /// Whether an operator has requested the last transfer that this member began.
    is_operator_transfer: bool,
    /// The term for which an operator has chosen this member as the leader.
    chosen_term: Option<u64>,
    /// Spaces out the transfers for a slow disk or for priority.
    cooldown: Cooldown,
    /// Spaces out the transfers of a leader that is corrupt, or whose disk is hung or full.
    urgent_cooldown: Cooldown,
    probation: Cooldown,
}

impl Succession {
    /// `timeout_ticks` is the minimum election timeout.
    pub fn new(tick: Duration, timeout_ticks: usize) -> Self {
        let timeout = tick * timeout_ticks as u32;
        Succession {
            sampled_commit: 0,
            caught_up_index: 0,
            has_healthier: Streak::default(),
            has_preferred: Streak::default(),
            reach_check: ReachCheck::default(),
            failures: LeaderFailures::new(tick),
            passed_over: BTreeMap::new(),
            is_operator_transfer: false,
            chosen_term: None,
            cooldown: Cooldown::new(COOLDOWN_MIN * timeout, COOLDOWN_MAX * timeout, tick),
            urgent_cooldown: Cooldown::new(COOLDOWN_MIN * timeout, URGENT_COOLDOWN_MAX * timeout, tick),
            probation: Cooldown::new(PROBATION_MIN * timeout, PROBATION_MAX * timeout, tick),
        }
    }

    /// Starts a leadership transfer if one is due.
    pub fn tick(&mut self, core: &mut Core, table: &mut PeerTable, ask: Ask<'_>, now: u64) {
        let status = core.status();
        if now.is_multiple_of(table.timeout_ticks()) {
            self.caught_up_index = self.sampled_commit;
            self.sampled_commit = status.commit;
        }
        // A learner gets no vote requests, so it cannot recognize a transfer.
        if status.leader != 0 && core.role() != Role::Learner {
            self.failures.note_leader(status.term, status.leader, table, now);
        }
        if core.follows_successor() {
            self.cooldown.reset();
        }

        if !core.is_leader() {
            self.has_healthier = Streak::default();
            self.has_preferred = Streak::default();
            self.urgent_cooldown.reset();
            self.reach_check.cancel();
            self.passed_over.clear();
            return;
        }

        if Rank::of(status.id, core, table, now).condition != Condition::Healthy {
            self.chosen_term = None;
        }
        self.transfer_for_health(core, table, now);
        self.transfer_for_priority(core, table, ask, now);
    }

    fn transfer_for_health(&mut self, core: &mut Core, table: &PeerTable, now: u64) {
        let timeout = table.timeout_ticks();
        let own = Rank::of(core.status().id, core, table, now);
        let is_healthier = |id: &u64| {
            let condition = Rank::of(*id, core, table, now).condition;
            let is_electable = self.is_electable(*id, core, table, now);
            match own.condition {
                Condition::HungDisk | Condition::FullDisk => condition > Condition::FullDisk,
                Condition::Corrupt => condition > Condition::Corrupt && is_electable,
                Condition::SlowDisk | Condition::Healthy => {
                    condition > own.condition && is_electable && !table.get(*id).health.is_on_probation
                }
            }
        };
        let healthier: Vec<u64> = table.live_voters(core, now).into_iter().filter(is_healthier).collect();

        let Some(outranked_ticks) = self.has_healthier.update(!healthier.is_empty(), now) else { return };
        let is_stable = outranked_ticks >= STABLE_TIMEOUTS * timeout;
        let is_urgent = own.condition.is_urgent();
        let cooldown = if is_urgent { &mut self.urgent_cooldown } else { &mut self.cooldown };
        if (is_urgent || is_stable) && !cooldown.is_active(now) {
            cooldown.begin(now);
            self.give_way(&healthier, core, table, now);
        }
    }

    fn transfer_for_priority(&mut self, core: &mut Core, table: &PeerTable, ask: Ask<'_>, now: u64) {
        let timeout = table.timeout_ticks();
        let mut preferred = Vec::new();
        for id in self.preferred(core, table, now) {
            if table.get(id).health.is_on_probation || self.failures.has_failed_recently(id, table, now) {
                self.pass_over(id, "it has recently failed as the leader".to_owned());
            } else {
                preferred.push(id);
            }
        }

        let outranked_ticks = self.has_preferred.update(!preferred.is_empty(), now);
        let timeouts = if table.get(core.status().id).health.priority == 0 { PROMPT_TIMEOUTS } else { STABLE_TIMEOUTS };
        let is_stable = outranked_ticks.is_some_and(|ticks| ticks >= timeouts * timeout);
        if !is_stable || self.cooldown.is_active(now) || core.is_transferring() {
            self.reach_check.cancel();
            return;
        }

        let live_voters = table.live_voters(core, now);
        let question = Question { candidates: preferred.clone(), voters: live_voters.clone() };
        let Some(reports) = self.reach_check.poll(question, ask) else { return };
        let mut connected = Vec::new();
        for id in preferred {
            let Some(reached) = reports.get(&id) else {
                self.pass_over(id, "it does not report which voters it reaches".to_owned());
                continue;
            };
            match live_voters.iter().find(|voter| !reached.contains(voter)) {
                Some(voter) => self.pass_over(id, format!("it does not reach member {voter}")),
                None => connected.push(id),
            }
        }

        if connected.is_empty() {
            // The next check follows after another wait.
            self.has_preferred = Streak::default();
        } else {
            self.cooldown.begin(now);
            self.give_way(&connected, core, table, now);
        }
    }

    /// Returns the voters that have a higher priority than this leader, and are at least as
    /// healthy.
    fn preferred(&self, core: &Core, table: &PeerTable, now: u64) -> Vec<u64> {
        let own = Rank::of(core.status().id, core, table, now);
        if own.condition.is_urgent() || self.chosen_term == Some(core.status().term) {
            return Vec::new();
        }
        let is_preferred = |id: &u64| {
            let rank = Rank::of(*id, core, table, now);
            let outranks = rank.priority > own.priority && rank.condition >= own.condition;
            outranks && self.is_electable(*id, core, table, now)
        };
        table.live_voters(core, now).into_iter().filter(is_preferred).collect()
    }

    /// Logs why a preferred member does not get the leadership, unless the reason is unchanged.
    fn pass_over(&mut self, member: u64, reason: String) {
        if self.passed_over.get(&member) != Some(&reason) {
            info!("not transferring leadership to member {member} despite its higher priority: {reason}");
            self.passed_over.insert(member, reason);
        }
    }

    /// Transfers leadership to one of the `better` members. An unhealthy leader goes on probation.
    fn give_way(&mut self, better: &[u64], core: &mut Core, table: &PeerTable, now: u64) {
        let own = Rank::of(core.status().id, core, table, now);
        count_reached("node: an outranked leader transfers leadership");
        warn!(condition = ?own.condition, own.priority, ?better, "transferring leadership to a better member");
        if own.condition != Condition::Healthy && !self.is_on_probation(now) {
            self.probation.begin(now);
        }
        self.transfer_to_best(core, table, now, |id| better.contains(&id));
    }

    /// Starts a leadership transfer to the best candidate. Returns false if there is none.
    pub fn transfer_to_best(
        &mut self,
        core: &mut Core,
        table: &PeerTable,
        now: u64,
        is_candidate: impl Fn(u64) -> bool,
    ) -> bool {
        let mut scores = BTreeMap::new();
        for id in table.live_voters(core, now) {
            if id == core.status().id || !is_candidate(id) {
                continue;
            }
            let rank = Rank::of(id, core, table, now);
            let coarse_condition = rank.condition.min(Condition::SlowDisk);
            let has_caught_up = self.has_caught_up(id, core, table);
            scores.insert(id, Suitability { coarse_condition, has_caught_up, rank });
        }

        let Some(best) = scores.values().max() else { return false };
        self.is_operator_transfer = false;
        core.transfer_leadership(|id| scores.get(&id) == Some(best))
    }

    /// Starts an operator's transfer. Returns false if `member` is not a voter that is up.
    pub fn transfer_for_operator(&mut self, core: &mut Core, table: &PeerTable, now: u64, member: u64) -> bool {
        let begins = self.transfer_to_best(core, table, now, |id| id == member);
        if begins {
            self.is_operator_transfer = true;
        }
        begins
    }

    /// Tags an outgoing message if it completes an operator's transfer.
    pub fn tag_transfer(&self, message: &mut Message) {
        if self.is_operator_transfer && message.get_msg_type() == MessageType::MsgTimeoutNow {
            raft_rs::tag_operator(message);
        }
    }

    /// Handles the leader's `MsgTimeoutNow`, which starts the election for the next term.
    pub fn on_transfer(&mut self, message: &Message) {
        self.failures.note_transfer(message.term + 1);
        if raft_rs::has_operator_tag(message) {
            self.note_chosen(message.term + 1);
        }
    }

    /// Learns from a vote request or response whether the last leader has failed.
    pub fn on_vote(&mut self, message: &Message, core: &Core) {
        if core.status().leader == 0 {
            self.failures.note_voting(message.from);
        }
        if raft_rs::is_transfer_vote_request(message) {
            self.failures.note_transfer(message.term);
        }
    }

    /// Records that an operator has chosen this member as the leader of `term`.
    pub fn note_chosen(&mut self, term: u64) {
        if self.chosen_term != Some(term) {
            self.chosen_term = Some(term);
            info!(term, "an operator has chosen this member as the leader; priorities do not apply in this term");
        }
    }

    pub fn is_on_probation(&self, now: u64) -> bool {
        self.probation.is_active(now)
    }

    /// Whether `member` would win an election quickly. See [`ELECTABLE_MILLIS_MAX`].
    fn is_electable(&self, member: u64, core: &Core, table: &PeerTable, now: u64) -> bool {
        let latency = |id| table.get(id).health.disk_latency;
        let is_fast = |id| latency(id).is_none_or(|latency| latency.median_millis <= ELECTABLE_MILLIS_MAX);
        let fast_voters = table.live_voters(core, now).into_iter().filter(|id| is_fast(*id)).count();
        self.has_caught_up(member, core, table) && is_fast(member) && fast_voters > core.conf_state().voters.len() / 2
    }

    fn has_caught_up(&self, member: u64, core: &Core, table: &PeerTable) -> bool {
        let has_entries = core.progress(member).is_some_and(|progress| progress.matched >= self.caught_up_index);
        has_entries && !table.get(member).health.is_congested
    }
}

impl Rank {
    fn of(member: u64, core: &Core, table: &PeerTable, now: u64) -> Rank {
        let health = table.get(member).health;
        let median_millis = health.disk_latency.map_or(0, |latency| latency.median_millis);
        // Another disk is much faster if even its slowest appends take less than this. A median of
        // 300 ms gives 60 ms (a fifth), and a median of 60 ms gives 10 ms (50 ms less).
        let fast_millis = (median_millis / SLOW_FACTOR).min(median_millis.saturating_sub(SLOW_MILLIS_MIN));
        let latencies = table.live_voters(core, now).into_iter().filter_map(|id| table.get(id).health.disk_latency);
        let much_faster = latencies.filter(|latency| latency.slowest_millis < fast_millis).count();
        let condition = match health {
            Health { is_hung: true, .. } => Condition::HungDisk,
            Health { is_full: true, .. } => Condition::FullDisk,
            Health { is_corrupt: true, .. } => Condition::Corrupt,
            _ if much_faster > core.conf_state().voters.len() / 2 => Condition::SlowDisk,
            _ => Condition::Healthy,
        };
        Rank { condition, priority: health.priority }
    }
}

/// Measures for how long a condition has held without interruption.
#[derive(Default)]
struct Streak {
    since: Option<u64>,
}

impl Streak {
    /// Returns the length of the streak in ticks, or `None` if the condition does not hold.
    fn update(&mut self, holds: bool, now: u64) -> Option<u64> {
        if !holds {
            self.since = None;
            return None;
        }
        let since = *self.since.get_or_insert(now);
        Some(now - since)
    }
}

/// A waiting period that doubles each time. It starts over with the minimum after it has been
/// inactive for longer than the maximum.
struct Cooldown {
    backoff: Backoff,
    tick: Duration,
    ticks_max: u64,
    /// The tick at which the last period ends.
    until: u64,
}

impl Cooldown {
    fn new(min: Duration, max: Duration, tick: Duration) -> Self {
        Cooldown { backoff: Backoff::new(min, max), tick, ticks_max: ticks(max, tick), until: 0 }
    }

    fn is_active(&self, now: u64) -> bool {
        now < self.until
    }

    fn begin(&mut self, now: u64) {
        if now > self.until + self.ticks_max {
            self.backoff.reset();
        }
        self.until = now + ticks(self.backoff.next_delay(), self.tick);
    }

    /// Ends the current period, and starts over with the minimum.
    fn reset(&mut self) {
        self.backoff.reset();
        self.until = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use raft::eraftpb::MessageType;
    use tokio::sync::oneshot;

    use super::super::reach_check::Reached;
    use super::super::tests::{agree, healthy, new_core, settle};
    use super::*;
    use crate::transport::DiskLatency;

    const ALL: [u64; 3] = [1, 2, 3];

    struct Cluster {
        succession: Succession,
        core: Core,
        table: PeerTable,
    }

    /// Elects member 1. Only the `followers` have its entries.
    fn cluster(health: [Health; 3], followers: &[u64]) -> Cluster {
        let mut core = new_core(&ALL, &[]);
        core.campaign();
        settle(&mut core, followers);
        let mut table = PeerTable::new(1, 10);
        for (id, health) in ALL.into_iter().zip(health) {
            table.note_health(id, health, 0);
            table.note_message(id, 0);
        }
        Cluster { succession: Succession::new(Duration::from_millis(100), 10), core, table }
    }

    /// Returns the tick and the target of each transfer. No target takes over.
    fn transfers(cluster: &mut Cluster, ticks: Range<u64>) -> Vec<(u64, u64)> {
        transfers_with(cluster, ticks, &responding(&[(2, &ALL), (3, &ALL)]))
    }

    /// Returns candidates that report at once which voters they reach.
    fn responding(reached: &[(u64, &[u64])]) -> impl Fn(&Question) -> oneshot::Receiver<Reached> + use<> {
        let reached = Reached::from_iter(reached.iter().map(|(id, voters)| (*id, voters.to_vec())));
        move |_| {
            let (reply, result) = oneshot::channel();
            reply.send(reached.clone()).unwrap();
            result
        }
    }

    fn transfers_with(
        Cluster { succession, core, table }: &mut Cluster,
        ticks: Range<u64>,
        ask: Ask<'_>,
    ) -> Vec<(u64, u64)> {
        let mut transfers = Vec::new();
        for now in ticks {
            core.tick();
            ALL.into_iter().for_each(|id| table.note_message(id, now));
            succession.tick(core, table, ask, now);
            for message in core.handle_ready().messages {
                match message.get_msg_type() {
                    MessageType::MsgTimeoutNow => transfers.push((now, message.to)),
                    MessageType::MsgHeartbeat => core.step(agree(&message).unwrap()),
                    _ => {}
                }
            }
        }
        transfers
    }

    fn disk(median_millis: u32, slowest_millis: u32) -> Health {
        Health { disk_latency: Some(DiskLatency { median_millis, slowest_millis }), ..healthy() }
    }

    fn preferred(health: Health) -> Health {
        Health { priority: 2, ..health }
    }

    #[test]
    fn leader_gives_way_only_to_a_better_member() {
        let good = disk(1, 1);
        let slow = disk(200, 200);
        let hung = Health { is_hung: true, ..good };
        let full = Health { is_full: true, ..good };
        let corrupt = Health { is_corrupt: true, ..good };
        let congested = Health { is_congested: true, ..good };
        let on_probation = Health { is_on_probation: true, ..good };
        let at_once = Some((0, 2));
        let later = Some((50, 2));
        for (health, expected) in [
            ([good, good, good], None),
            ([hung, corrupt, full], at_once),
            ([hung, full, hung], None),
            ([full, on_probation, corrupt], at_once),
            ([full, good, preferred(congested)], at_once),
            ([full, congested, corrupt], at_once),
            ([full, preferred(full), full], None),
            ([preferred(corrupt), slow, full], at_once),
            ([corrupt, preferred(corrupt), corrupt], None),
            ([preferred(slow), good, on_probation], later),
            ([good, preferred(good), good], later),
            ([good, preferred(slow), good], None),
            ([good, preferred(congested), preferred(on_probation)], None),
        ] {
            assert_eq!(transfers(&mut cluster(health, &ALL), 0..60).first().copied(), expected, "{health:?}");
        }
    }

    #[test]
    fn disk_is_slow_only_if_a_majority_is_much_faster() {
        for (health, is_slow) in [
            ([disk(52, 52), disk(1, 1), disk(1, 1)], true),
            ([disk(51, 900), disk(1, 1), disk(1, 1)], false),
            ([disk(500, 500), disk(1, 99), disk(1, 99)], true),
            ([disk(500, 500), disk(1, 99), disk(1, 100)], false),
            ([disk(500, 500), disk(1, 1), healthy()], false),
            ([disk(500, 500); 3], false),
        ] {
            assert_eq!(transfers(&mut cluster(health, &ALL), 0..60).len(), usize::from(is_slow), "{health:?}");
        }
    }

    #[test]
    fn lagging_member_is_passed_over() {
        let health = [healthy(), preferred(healthy()), Health { priority: 3, ..healthy() }];
        assert_eq!(transfers(&mut cluster(health, &ALL), 0..60), [(50, 3)]);
        assert_eq!(transfers(&mut cluster(health, &[2]), 0..60), [(50, 2)]);
    }

    #[test]
    fn preferred_member_must_reach_all_voters() {
        let health = [healthy(), preferred(healthy()), Health { priority: 3, ..healthy() }];
        for (reached, expected) in [
            (&[(2, &ALL[..]), (3, &ALL)][..], Some((50, 3))),
            (&[(2, &ALL), (3, &[1, 3])], Some((50, 2))),
            (&[(2, &ALL)], Some((50, 2))),
            (&[(2, &[1, 2]), (3, &[1, 3])], None),
            (&[], None),
        ] {
            let transfers = transfers_with(&mut cluster(health, &ALL), 0..200, &responding(reached));
            assert_eq!(transfers.first().copied(), expected, "{reached:?}");
        }
    }

    #[test]
    fn failed_reach_check_is_repeated_without_backoff() {
        let mut cluster = cluster([healthy(), preferred(healthy()), healthy()], &ALL);
        assert_eq!(transfers_with(&mut cluster, 0..1020, &responding(&[])), []);
        assert_eq!(transfers(&mut cluster, 1020..1080), [(1070, 2)]);
    }

    #[test]
    fn transfer_for_health_needs_no_reach_check() {
        let good = disk(1, 1);
        for (own, tick) in [(Health { is_full: true, ..good }, 100), (disk(200, 200), 150)] {
            let mut cluster = cluster([good, preferred(good), good], &ALL);
            assert_eq!(transfers_with(&mut cluster, 0..100, &responding(&[])), []);
            cluster.table.note_health(1, own, 0);
            assert_eq!(transfers_with(&mut cluster, 100..160, &responding(&[]))[0], (tick, 2));
        }
    }

    #[test]
    fn probation_suspends_priority_for_ten_minutes() {
        let mut cluster = cluster([healthy(); 3], &ALL);
        for (is_on_probation, now) in [(true, 0), (true, 599), (false, 600)] {
            cluster.table.note_health(2, Health { is_on_probation, ..preferred(healthy()) }, now);
        }
        assert_eq!(transfers(&mut cluster, 600..6060), [(6050, 2)]);
    }

    #[test]
    fn failed_leader_still_relieves_an_unhealthy_one() {
        let good = disk(1, 1);
        for (own, expected) in [(Health { is_full: true, ..good }, (0, 2)), (disk(200, 200), (50, 2))] {
            let mut cluster = cluster([own, preferred(good), good], &ALL);
            cluster.table.note_failure(2, 0);
            assert_eq!(transfers(&mut cluster, 0..60)[0], expected);
        }
    }

    #[test]
    fn interrupted_advantage_restarts_the_wait() {
        let mut cluster = cluster([healthy(); 3], &ALL);
        for (priority, ticks) in [(2, 0..49), (1, 49..50), (2, 50..100)] {
            cluster.table.note_health(2, Health { priority, ..healthy() }, 0);
            assert_eq!(transfers(&mut cluster, ticks), []);
        }
        assert_eq!(transfers(&mut cluster, 100..101), [(100, 2)]);
    }

    #[test]
    fn failed_transfers_back_off() {
        for (is_full, expected) in
            [(true, &[0, 20, 60, 140, 300, 620, 940][..]), (false, &[50, 70, 110, 190, 350, 670])]
        {
            let mut cluster = cluster([Health { is_full, ..healthy() }, preferred(healthy()), healthy()], &ALL);
            let ticks: Vec<u64> = transfers(&mut cluster, 0..1000).iter().map(|(tick, _)| *tick).collect();
            assert_eq!(ticks, expected);
            assert_eq!(cluster.succession.is_on_probation(1000), is_full, "a low priority is no fault");
        }
    }

    #[test]
    fn priority_zero_hands_over_promptly_each_time() {
        let mut cluster = cluster([Health { priority: 0, ..healthy() }, preferred(healthy()), healthy()], &ALL);
        for start in (0..120).step_by(12) {
            assert_eq!(transfers(&mut cluster, start..start + 11), [(start + 10, 2)]);
            let term = cluster.core.status().term + 1;
            cluster.core.step(Message {
                msg_type: MessageType::MsgHeartbeat,
                from: 2,
                to: 1,
                term,
                ..Message::default()
            });
            settle(&mut cluster.core, &[]);
            transfers(&mut cluster, start + 11..start + 12);
            // Member 2 shuts down gracefully, so it stays preferred.
            cluster.succession.failures.note_transfer(term + 1);
            cluster.core.campaign();
            settle(&mut cluster.core, &ALL);
        }
    }

    #[test]
    fn probation_doubles_until_a_quiet_hour() {
        let mut cluster = cluster([Health { is_full: true, ..healthy() }, healthy(), healthy()], &ALL);
        for (start, end) in [(0, 600), (100, 600), (1000, 2200), (38_200, 40_600), (76_601, 77_201)] {
            transfers(&mut cluster, start..start + 1);
            assert_eq!(
                [end - 1, end].map(|now| cluster.succession.is_on_probation(now)),
                [true, false],
                "from {start}"
            );
        }
    }

    #[test]
    fn only_an_operators_transfer_is_tagged() {
        let Cluster { mut succession, mut core, table } = cluster([healthy(), healthy(), preferred(healthy())], &ALL);
        let mut chosen_term_at_target = |is_operator| {
            match is_operator {
                true => assert!(succession.transfer_for_operator(&mut core, &table, 0, 2)),
                false => assert!(succession.transfer_to_best(&mut core, &table, 0, |_| true)),
            }
            let mut message = core.handle_ready().messages.pop().unwrap();
            succession.tag_transfer(&mut message);
            let mut target = Succession::new(Duration::from_millis(100), 10);
            target.on_transfer(&message);
            target.chosen_term.map(|term| term - message.term)
        };
        assert_eq!([true, false].map(&mut chosen_term_at_target), [Some(1), None]);
    }

    #[test]
    fn operators_choice_holds_for_one_term() {
        for (terms_ago, expected) in [(0, None), (1, Some((50, 2)))] {
            let mut cluster = cluster([healthy(), preferred(healthy()), healthy()], &ALL);
            cluster.succession.note_chosen(cluster.core.status().term - terms_ago);
            assert_eq!(transfers(&mut cluster, 0..1000).first().copied(), expected);
        }
    }

    #[test]
    fn operators_choice_ends_with_bad_health() {
        let good = disk(1, 1);
        let mut cluster = cluster([disk(200, 200), preferred(good), good], &ALL);
        cluster.succession.note_chosen(cluster.core.status().term);
        assert_eq!(transfers(&mut cluster, 0..1), []);
        cluster.table.note_health(1, good, 0);
        assert_eq!(transfers(&mut cluster, 1..60), [(50, 2)]);
    }
}
