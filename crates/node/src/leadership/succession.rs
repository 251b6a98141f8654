//! Decides when the leader transfers leadership, and to which voter.
//!
//! The transfer itself follows section 3.10 of the Raft thesis.
//!
//! The main rule is that a leader transfers leadership to a voter that has a higher priority and
//! has caught up. Each message reports its sender's health, from which the leader derives the
//! sender's [`LeaderPriority`]. Elections ignore priority, because the voter with the lowest
//! priority may have the only up-to-date log.
//!
//! A backoff for each member prevents flapping. For example, member 1 has a disk that stalls under
//! a leader's load, and the other members are configured to lead only as a last resort. Member 2
//! takes over, and sees that member 1 had a slow disk. Although that disk recovers at once, member
//! 2 does not transfer leadership back for one minute. The backoff doubles with each repetition, up
//! to an hour. The same backoff applies to a leader that was unreachable, and to the target of a
//! failed transfer.
//!
//! Each member tracks the backoffs of the others, because a member that crashes would forget its
//! own.
//!
//! The second rule is that a leader whose commits are overdue transfers leadership if another voter
//! is connected to more members. For example, the leader's disk hangs, and its link to member 3 is
//! broken. Member 2 responds to heartbeats, so the leader keeps its quorum. But only members 2 and
//! 3 together can store entries on a majority.
//!
//! Neither rule applies while the disks of a majority stall, because no successor could collect
//! votes. The transfer would leave the cluster without a leader, which would also stop reads and
//! lease renewals.

use std::collections::BTreeMap;
use std::mem;

use raftkv_base::rare_paths::count_reached;
use raftkv_channels::{Conflict, LeaderPriority};
use raftkv_cluster::{MemberId, quorum};
use raftkv_transport::ReportedHealth;
use tracing::{info, warn};

use super::failure_detector::EARLY_TIMEOUT_TICKS_MIN;
use crate::core::{Core, CoreStatus};
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// A disk is slow if its median append takes this many times as long as the slowest appends of a
/// majority, and at least [`SLOW_MILLIS_MIN`] longer.
const SLOW_FACTOR: u32 = 5;
const SLOW_MILLIS_MIN: u32 = 50;

/// The highest append latency at which an optional leadership transfer takes place. A leader that
/// can still store writes transfers leadership only if its successor and a majority are this fast.
/// An election pauses writes for several fsyncs, and may never finish if an fsync takes longer than
/// the election timeout.
const ELECTABLE_MILLIS_MAX: u32 = 250;

/// The length of a backoff, in election timeouts.
const BACKOFF_TIMEOUTS_MIN: u64 = 60;
const BACKOFF_TIMEOUTS_MAX: u64 = 3600;

/// Decides on leadership transfers, and tracks the backoffs.
#[derive(Default)]
pub struct Succession {
    /// The commit index, sampled once per election timeout.
    sampled_commit: u64,
    /// The previous sample of the commit index. A member that has this entry counts as caught up.
    caught_up_index: u64,
    /// Whether this member's disk was slow at the last tick.
    is_slow: bool,
    /// Since when a higher-priority voter could have taken over from this leader.
    outranked_since: Option<Tick>,
    /// The earliest tick at which this leader may retry after a failed transfer.
    retry_at: Tick,
    /// When this member may next transfer leadership to a better connected voter.
    better_connected_retry_at: Tick,
    /// The voter to which this member is transferring leadership.
    successor: Option<MemberId>,
    /// The last known leader.
    last_leader: Option<MemberId>,
    /// Whether the last known leader was still reachable when its leadership ended, or during the
    /// election.
    was_reachable: bool,
    backoffs: BTreeMap<MemberId, BackoffPeriod>,
}

/// The last period for which a member was avoided as a transfer target.
struct BackoffPeriod {
    timeouts: u64,
    until: Tick,
}

impl Succession {
    /// Starts a leadership transfer if one is due.
    pub fn tick(&mut self, core: &mut Core, table: &PeerTable, now: Tick) {
        let status = core.status();
        if now.ticks_since_start().is_multiple_of(table.timeout_ticks()) {
            self.caught_up_index = self.sampled_commit;
            self.sampled_commit = status.commit;
        }
        self.is_slow = has_slow_disk(status.id, core, table, now);

        if !core.is_leader() {
            self.outranked_since = None;
            self.retry_at = Tick::START;
        } else if !core.is_transferring() {
            self.end_transfer(core, table, now);
            self.transfer_if_outranked(core, table, now);
        }
    }

    /// Transfers leadership to a voter that has stored the uncommitted entries, and is connected to
    /// more voters than this leader.
    ///
    /// The transfer may not help, because the additional voters may also be unable to store
    /// entries. So each member attempts such a transfer at most once per `BACKOFF_TIMEOUTS_MIN`.
    pub fn transfer_to_better_connected(&mut self, core: &mut Core, table: &PeerTable, now: Tick) {
        if now < self.better_connected_retry_at || core.is_transferring() || table.is_majority_stalled(core, now) {
            return;
        }
        let CoreStatus { id, commit, .. } = core.status();
        let mut voters = table.reachable_voters(core, now);
        let reachable_others = voters.iter().filter(|voter| **voter != id).count();
        voters.retain(|&voter| {
            let has_stored = core.progress(voter).is_some_and(|progress| progress.matched > commit);
            let reaches_more = usize::from(table.get(voter).health.connected_voters) > reachable_others;
            voter != id && has_stored && reaches_more && would_win_quickly(voter, core, table, now)
        });
        if let Some(successor) = self.transfer_among(&voters, core, table, now) {
            warn!(
                successor = successor.0,
                "transferring leadership, because commits are timing out and this member cannot reach a voter"
            );
            self.better_connected_retry_at = now + BACKOFF_TIMEOUTS_MIN * table.timeout_ticks();
        }
    }

    fn transfer_if_outranked(&mut self, core: &mut Core, table: &PeerTable, now: Tick) {
        let id = core.status().id;
        let candidates = self.preferred_voters(id, core, table, now);
        if candidates.is_empty() || table.is_majority_stalled(core, now) {
            self.outranked_since = None;
            return;
        }

        let priority = priority(id, core, table, now);
        let since = *self.outranked_since.get_or_insert(now);
        let due_at = since + delay_timeouts(priority) * table.timeout_ticks();
        if now < due_at.max(self.retry_at) {
            return;
        }
        count_reached("node: an outranked leader transfers leadership");
        warn!(?candidates, "transferring leadership, because this member {priority}");
        self.successor = self.transfer_among(&candidates, core, table, now);
    }

    /// Starts a transfer to the best other voter, because this leader is leaving. Returns false if
    /// no other voter is reachable.
    pub fn transfer_to_best(&self, core: &mut Core, table: &PeerTable, now: Tick) -> bool {
        let mut others = table.reachable_voters(core, now);
        others.retain(|id| *id != core.status().id);
        self.transfer_among(&others, core, table, now).is_some()
    }

    /// Starts a transfer that an operator has requested. Fails if `member` could not serve as
    /// leader, or would soon transfer leadership to a voter with a higher priority.
    pub fn transfer_to(&self, member: MemberId, core: &mut Core, table: &PeerTable, now: Tick) -> Result<(), Conflict> {
        if !table.may_lead(member, now) {
            return Err(Conflict::DoesNotTakeOver(member));
        }
        if let Some(&preferred) = self.preferred_voters(member, core, table, now).first() {
            return Err(Conflict::LowerPriority { member, priority: priority(member, core, table, now), preferred });
        }
        match core.transfer_leadership(|id| id == member) {
            Some(_) => Ok(()),
            None => Err(Conflict::DoesNotTakeOver(member)),
        }
    }

    /// Starts a transfer to the best of `voters`, and returns the chosen voter.
    fn transfer_among(&self, voters: &[MemberId], core: &mut Core, table: &PeerTable, now: Tick) -> Option<MemberId> {
        // Prefer a voter that can store writes, then a voter that has caught up, then the higher
        // priority. A lagging voter would not take over in time, but a voter that cannot store
        // writes is worse.
        let rank = |id| {
            let priority = self.priority_as_successor(id, core, table, now);
            (priority > LeaderPriority::FullDisk, self.has_caught_up(id, core, table), priority)
        };
        let best_rank = voters.iter().copied().map(rank).max()?;
        let best = Vec::from_iter(voters.iter().copied().filter(|id| rank(*id) == best_rank));
        core.transfer_leadership(|id| best.contains(&id))
    }

    /// Returns the voters to which `leader` would transfer leadership.
    fn preferred_voters(&self, leader: MemberId, core: &Core, table: &PeerTable, now: Tick) -> Vec<MemberId> {
        let priority = priority(leader, core, table, now);
        let stores_writes = priority > LeaderPriority::FullDisk;
        let mut voters = table.reachable_voters(core, now);
        voters.retain(|&id| {
            self.priority_as_successor(id, core, table, now) > priority
                && self.has_caught_up(id, core, table)
                && (!stores_writes || would_win_quickly(id, core, table, now))
        });
        voters
    }

    /// Returns a member's priority as a transfer target.
    ///
    /// During its backoff, a member ranks no higher than one with a slow disk. A working leader
    /// therefore skips it. A leader with a hung disk, a full disk or a failed integrity check can
    /// still choose it.
    fn priority_as_successor(&self, member: MemberId, core: &Core, table: &PeerTable, now: Tick) -> LeaderPriority {
        let priority = priority(member, core, table, now);
        let is_backing_off = self.backoffs.get(&member).is_some_and(|backoff| now < backoff.until);
        if is_backing_off { priority.min(LeaderPriority::SlowDisk) } else { priority }
    }

    fn has_caught_up(&self, member: MemberId, core: &Core, table: &PeerTable) -> bool {
        let has_entries = core.progress(member).is_some_and(|progress| progress.matched >= self.caught_up_index);
        has_entries && !table.get(member).health.has_apply_backlog
    }

    /// Records a new term or leader, and starts the backoff of a predecessor that has failed.
    pub fn leader_changed(&mut self, leader: Option<MemberId>, core: &Core, table: &PeerTable, now: Tick) {
        // A leader that shuts down gracefully exits as soon as it has a successor, which may be
        // before this member hears from that successor. So the old leader also counts as reachable
        // if it was reachable at the start of the election.
        let is_reachable = |id| table.is_reachable(id, now) && table.idle_ticks(id, now) < EARLY_TIMEOUT_TICKS_MIN;
        self.was_reachable |= self.last_leader.is_some_and(is_reachable);
        let Some(leader) = leader else { return };

        self.backoffs.retain(|id, _| core.configuration().voters.contains(id));
        self.end_transfer(core, table, now);
        let previous = self.last_leader.replace(leader);
        let was_reachable = mem::take(&mut self.was_reachable);
        let Some(previous) = previous.filter(|previous| *previous != leader) else { return };
        if !was_reachable {
            self.back_off(previous, "was unreachable as the leader", core, table, now);
        } else if priority(previous, core, table, now) < LeaderPriority::LastResort {
            self.back_off(previous, "had a disk or integrity problem as the leader", core, table, now);
        } else if table.get(previous).health.has_apply_backlog {
            self.back_off(previous, "had a slow state machine as the leader", core, table, now);
        }
    }

    /// Starts the backoff of the last transfer's target, unless that member has become the leader.
    fn end_transfer(&mut self, core: &Core, table: &PeerTable, now: Tick) {
        if let Some(successor) = self.successor.take()
            && Some(successor) != core.status().leader
        {
            self.back_off(successor, "did not complete a leadership transfer", core, table, now);
            // Raft accepts no writes during a transfer. So even if the failed successor is the only
            // possible target, the leader serves clients for one election timeout before it
            // retries. That pause doubles with each failure.
            let pause_timeouts = self.backoffs[&successor].timeouts / BACKOFF_TIMEOUTS_MIN;
            self.retry_at = now + pause_timeouts * table.timeout_ticks();
        }
    }

    /// Starts a backoff for `member` that is twice as long as its previous one. The length returns
    /// to the minimum after `BACKOFF_TIMEOUTS_MAX` without a failure.
    fn back_off(&mut self, member: MemberId, reason: &str, core: &Core, table: &PeerTable, now: Tick) {
        let timeouts = match self.backoffs.get(&member) {
            Some(last) if now <= last.until + BACKOFF_TIMEOUTS_MAX * table.timeout_ticks() => {
                BACKOFF_TIMEOUTS_MAX.min(2 * last.timeouts)
            }
            Some(_) | None => BACKOFF_TIMEOUTS_MIN,
        };
        if core.is_leader() {
            info!(
                "member {member} {reason}; avoiding it as a leadership transfer target for {timeouts} election timeouts"
            );
        }
        self.backoffs.insert(member, BackoffPeriod { timeouts, until: now + timeouts * table.timeout_ticks() });
    }

    /// Whether this member has found its own disk slow.
    pub fn is_slow(&self) -> bool {
        self.is_slow
    }
}

/// Returns the election timeouts for which a leader must be outranked before its transfer.
fn delay_timeouts(priority: LeaderPriority) -> u64 {
    match priority {
        LeaderPriority::HungDisk | LeaderPriority::HungService | LeaderPriority::FullDisk | LeaderPriority::Finding => {
            0
        }
        // A short stall is not worth an election.
        LeaderPriority::SlowDisk => 5,
        // One election timeout is enough to hear from all reachable voters.
        LeaderPriority::LastResort | LeaderPriority::Normal => 1,
    }
}

fn priority(member: MemberId, core: &Core, table: &PeerTable, now: Tick) -> LeaderPriority {
    match table.get(member).health {
        ReportedHealth { is_hung: true, .. } => LeaderPriority::HungDisk,
        _ if table.get(member).has_hung_service => LeaderPriority::HungService,
        ReportedHealth { is_full: true, .. } => LeaderPriority::FullDisk,
        ReportedHealth { is_corrupt: true, .. } => LeaderPriority::Finding,
        ReportedHealth { is_slow, .. } if is_slow || has_slow_disk(member, core, table, now) => {
            LeaderPriority::SlowDisk
        }
        ReportedHealth { is_last_resort: true, .. } => LeaderPriority::LastResort,
        ReportedHealth { .. } => LeaderPriority::Normal,
    }
}

/// Whether a majority of the voters has much faster disks than `member`.
fn has_slow_disk(member: MemberId, core: &Core, table: &PeerTable, now: Tick) -> bool {
    let latency = |id| table.get(id).health.disk_latency;
    let median_millis = latency(member).map_or(0, |latency| latency.median_millis);
    // Another disk is much faster if even its slowest appends take less than this. A median of
    // 300 ms gives 60 ms (a fifth), and a median of 60 ms gives 10 ms (50 ms less).
    let fast_millis = (median_millis / SLOW_FACTOR).min(median_millis.saturating_sub(SLOW_MILLIS_MIN));
    let latencies = table.reachable_voters(core, now).into_iter().filter_map(latency);
    let much_faster = latencies.filter(|latency| latency.slowest_millis < fast_millis).count();
    much_faster >= quorum(core.configuration().voters.len())
}

/// Whether the disks allow a quick election of `member`. See [`ELECTABLE_MILLIS_MAX`].
fn would_win_quickly(member: MemberId, core: &Core, table: &PeerTable, now: Tick) -> bool {
    let latency = |id| table.get(id).health.disk_latency;
    let is_fast = |id| latency(id).is_none_or(|latency| latency.median_millis <= ELECTABLE_MILLIS_MAX);
    let fast_voters = table.reachable_voters(core, now).into_iter().filter(|id| is_fast(*id)).count();
    is_fast(member) && fast_voters >= quorum(core.configuration().voters.len())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use raft::eraftpb::MessageType;
    use raftkv_transport::DiskLatency;

    use super::*;
    use crate::fixtures::{agree, new_core, settle};
    use crate::formats::notice::Notice;

    const ALL: [u64; 3] = [1, 2, 3];

    const NORMAL: ReportedHealth = disk(1, 1);
    const LAST_RESORT: ReportedHealth = ReportedHealth { is_last_resort: true, ..NORMAL };
    const SLOW: ReportedHealth = disk(200, 200);
    const CORRUPT: ReportedHealth = ReportedHealth { is_corrupt: true, ..NORMAL };
    const FULL: ReportedHealth = ReportedHealth { is_full: true, ..NORMAL };
    const HUNG: ReportedHealth = ReportedHealth { is_hung: true, ..NORMAL };
    const APPLY_BACKLOG: ReportedHealth = ReportedHealth { has_apply_backlog: true, ..NORMAL };

    const fn disk(median_millis: u32, slowest_millis: u32) -> ReportedHealth {
        ReportedHealth {
            is_hung: false,
            is_full: false,
            has_apply_backlog: false,
            is_corrupt: false,
            is_slow: false,
            is_last_resort: false,
            connected_voters: 2,
            disk_latency: Some(DiskLatency { median_millis, slowest_millis }),
        }
    }

    struct Cluster {
        succession: Succession,
        core: Core,
        table: PeerTable,
    }

    impl Cluster {
        /// Elects member 1. Only the `followers` have its entries.
        fn new(health: [ReportedHealth; 3], followers: &[u64]) -> Cluster {
            let mut core = new_core(&ALL, &[]);
            core.campaign();
            settle(&mut core, followers);
            let mut table = PeerTable::new(MemberId(1), 10);
            for (id, health) in ALL.into_iter().zip(health) {
                table.note_health(MemberId(id), health);
                table.note_message(MemberId(id), Tick(0));
            }
            let commit = core.status().commit;
            let succession = Succession { sampled_commit: commit, caught_up_index: commit, ..Succession::default() };
            Cluster { succession, core, table }
        }

        /// Returns the tick and the target of each transfer. No target takes over.
        fn transfers(&mut self, ticks: Range<u64>) -> Vec<(u64, u64)> {
            let mut transfers = Vec::new();
            for now in ticks.map(Tick) {
                self.tick_core();
                ALL.into_iter().for_each(|id| self.table.note_message(MemberId(id), now));
                self.succession.tick(&mut self.core, &self.table, now);
                transfers.extend(self.targets().into_iter().map(|to| (now.0, to)));
            }
            transfers
        }

        /// Ticks the core, and ignores the message that a transfer in progress repeats.
        fn tick_core(&mut self) {
            self.core.tick();
            self.targets();
        }

        /// Responds to the heartbeats, and returns the members that are told to take over.
        fn targets(&mut self) -> Vec<u64> {
            let mut targets = Vec::new();
            for message in self.core.handle_ready().messages {
                match message.get_msg_type() {
                    MessageType::MsgTimeoutNow => targets.push(message.to),
                    MessageType::MsgHeartbeat => self.core.step(agree(&message).unwrap()),
                    _ => {}
                }
            }
            targets
        }

        /// Member 1 succeeds member 2, whose last message had this health. Then member 2 recovers.
        fn succeed(&mut self, health: ReportedHealth, heard_at: Tick, now: Tick) {
            self.table.note_health(MemberId(2), health);
            self.table.note_message(MemberId(2), heard_at);
            for leader in [2, 1] {
                self.succession.leader_changed(MemberId::from_optional(leader), &self.core, &self.table, now);
            }
            self.table.note_health(MemberId(2), NORMAL);
        }
    }

    #[test]
    fn leader_gives_way_only_to_higher_priority() {
        for (health, expected) in [
            ([NORMAL, NORMAL, NORMAL], None),
            ([HUNG, FULL, HUNG], Some((0, 2))),
            ([HUNG, CORRUPT, FULL], Some((0, 2))),
            ([FULL, FULL, HUNG], None),
            ([FULL, LAST_RESORT, APPLY_BACKLOG], Some((0, 2))),
            ([FULL, NORMAL, LAST_RESORT], Some((0, 2))),
            ([CORRUPT, SLOW, FULL], Some((0, 2))),
            ([CORRUPT, CORRUPT, FULL], None),
            ([CORRUPT, disk(251, 251), FULL], None),
            ([FULL, disk(251, 251), FULL], Some((0, 2))),
            ([SLOW, LAST_RESORT, FULL], Some((50, 2))),
            ([LAST_RESORT, NORMAL, LAST_RESORT], Some((10, 2))),
            ([LAST_RESORT, SLOW, APPLY_BACKLOG], None),
            ([LAST_RESORT; 3], None),
        ] {
            assert_eq!(Cluster::new(health, &ALL).transfers(0..60).first().copied(), expected, "{health:?}");
        }
    }

    #[test]
    fn hung_service_gives_way_to_one_that_keeps_up() {
        for (health, expected) in [
            ([APPLY_BACKLOG, APPLY_BACKLOG, NORMAL], Some((0, 3))),
            ([APPLY_BACKLOG, FULL, HUNG], Some((0, 2))),
            ([APPLY_BACKLOG; 3], None),
        ] {
            let mut cluster = Cluster::new(health, &ALL);
            assert_eq!(cluster.transfers(0..60), [], "a late service is not enough");
            let mut cluster = Cluster::new(health, &ALL);
            cluster.table.note_hung_service(true);
            assert_eq!(cluster.transfers(0..60).first().copied(), expected, "{health:?}");
        }
    }

    #[test]
    fn disk_is_slow_only_if_a_majority_is_much_faster() {
        for (health, is_slow) in [
            ([disk(52, 52), disk(1, 1), disk(1, 1)], true),
            ([disk(51, 900), disk(1, 1), disk(1, 1)], false),
            ([disk(500, 500), disk(1, 99), disk(1, 99)], true),
            ([disk(500, 500), disk(1, 99), disk(1, 100)], false),
            ([disk(500, 500), disk(1, 1), ReportedHealth::default()], false),
            ([disk(500, 500); 3], false),
        ] {
            let mut cluster = Cluster::new(health, &ALL);
            assert_eq!(cluster.transfers(0..60).len(), usize::from(is_slow), "{health:?}");
            assert_eq!(cluster.succession.is_slow(), is_slow, "{health:?}");
        }
    }

    /// Member 2 has stored an entry, but the leader's own disk hangs.
    #[test]
    fn blocked_leader_yields_to_better_connected_voter() {
        for (reachable, connected_voters, expected) in
            [(&ALL[..], 2, vec![]), (&[1, 2], 1, vec![]), (&[1, 2], 2, vec![(11, 2), (611, 2)])]
        {
            let mut cluster = Cluster::new([NORMAL, ReportedHealth { connected_voters, ..NORMAL }, NORMAL], &ALL);
            cluster.core.propose_notice(&Notice::DiskCheck).unwrap();
            let append = cluster.core.handle_ready().messages.into_iter().find(|message| message.to == 2).unwrap();
            cluster.core.step(agree(&append).unwrap());
            let mut transfers = Vec::new();
            for now in (0..700).map(Tick) {
                cluster.tick_core();
                reachable.iter().for_each(|id| cluster.table.note_message(MemberId(*id), now));
                cluster.succession.transfer_to_better_connected(&mut cluster.core, &cluster.table, now);
                transfers.extend(cluster.targets().into_iter().map(|to| (now.0, to)));
            }
            assert_eq!(transfers, expected);
        }
    }

    /// The members report their late disks for the last time at tick 0.
    #[test]
    fn no_transfer_begins_while_a_majority_stalls() {
        for (late, expected) in [(&[1][..], 0), (&[3], 0), (&[1, 3], 11), (&[2, 3], 11)] {
            let mut cluster = Cluster::new([HUNG, NORMAL, FULL], &ALL);
            late.iter().for_each(|id| cluster.table.note_late_disk(MemberId(*id), Tick(0)));
            assert_eq!(cluster.transfers(0..20)[0], (expected, 2), "{late:?}");
        }
    }

    #[test]
    fn lagging_voter_is_passed_over() {
        let health = [FULL, LAST_RESORT, NORMAL];
        assert_eq!(Cluster::new(health, &ALL).transfers(0..5), [(0, 3)]);
        assert_eq!(Cluster::new(health, &[2]).transfers(0..5), [(0, 2)]);
    }

    #[test]
    fn leaving_leader_picks_the_best_caught_up_voter() {
        for (health, followers, expected) in [
            ([NORMAL, SLOW, LAST_RESORT], &ALL[..], 3),
            ([NORMAL, SLOW, LAST_RESORT], &[2], 2),
            ([NORMAL, APPLY_BACKLOG, FULL], &ALL, 2),
        ] {
            let mut cluster = Cluster::new(health, followers);
            assert!(cluster.succession.transfer_to_best(&mut cluster.core, &cluster.table, Tick(0)));
            assert_eq!(cluster.targets(), [expected]);
        }
    }

    #[test]
    fn interrupted_advantage_restarts_the_wait() {
        let mut cluster = Cluster::new([NORMAL, NORMAL, LAST_RESORT], &ALL);
        for (health, ticks) in [(SLOW, 0..49), (NORMAL, 49..50), (SLOW, 50..100)] {
            cluster.table.note_health(MemberId(1), health);
            assert_eq!(cluster.transfers(ticks), []);
        }
        assert_eq!(cluster.transfers(100..101), [(100, 2)]);
    }

    #[test]
    fn only_faulty_or_unreachable_leader_is_passed_over() {
        let slow = ReportedHealth { is_slow: true, ..NORMAL };
        for (health, heard_at, expected) in [
            (NORMAL, 96, 110),
            (LAST_RESORT, 100, 110),
            (NORMAL, 95, 710),
            (slow, 100, 710),
            (FULL, 100, 710),
            (APPLY_BACKLOG, 100, 710),
        ] {
            let mut cluster = Cluster::new([LAST_RESORT; 3], &ALL);
            cluster.succeed(health, Tick(heard_at), Tick(100));
            assert_eq!(cluster.transfers(100..711)[0], (expected, 2), "{health:?}, heard at {heard_at}");
        }
    }

    #[test]
    fn leader_that_exits_during_its_transfer_has_not_failed() {
        for (exits_first, expected) in [(false, 10), (true, 610)] {
            let mut cluster = Cluster::new([LAST_RESORT, NORMAL, LAST_RESORT], &ALL);
            for leader in [2, 0, 3] {
                if leader == 3 || (leader == 0 && exits_first) {
                    cluster.table.note_unreachable(MemberId(2));
                }
                cluster.succession.leader_changed(
                    MemberId::from_optional(leader),
                    &cluster.core,
                    &cluster.table,
                    Tick(0),
                );
            }
            assert_eq!(cluster.transfers(0..611)[0], (expected, 2));
        }
    }

    #[test]
    fn backoff_doubles_until_a_quiet_hour() {
        let mut cluster = Cluster::new([LAST_RESORT; 3], &ALL);
        let capped = [4800, 9600, 19_200, 36_000, 36_000].map(|ticks| (40_000, ticks));
        let periods = [(0, 600), (1000, 1200), (38_200, 2400)].into_iter().chain(capped).chain([(112_001, 600)]);
        for (start, ticks) in periods {
            cluster.succeed(FULL, Tick(start), Tick(start));
            assert_eq!(cluster.succession.backoffs[&MemberId(2)].until, Tick(start + ticks), "from {start}");
        }
    }

    #[test]
    fn backoff_does_not_keep_a_failing_leader() {
        for (own, expected) in [(FULL, Some((0, 2))), (CORRUPT, Some((0, 2))), (SLOW, None)] {
            let mut cluster = Cluster::new([own, NORMAL, FULL], &ALL);
            cluster.succeed(FULL, Tick(0), Tick(0));
            assert_eq!(cluster.transfers(0..60).first().copied(), expected, "{own:?}");
        }
    }

    #[test]
    fn target_of_a_failed_transfer_is_passed_over() {
        let mut cluster = Cluster::new([LAST_RESORT, NORMAL, LAST_RESORT], &ALL);
        assert_eq!(cluster.transfers(0..2000), [(10, 2), (630, 2), (1850, 2)]);
        let mut cluster = Cluster::new([FULL, NORMAL, LAST_RESORT], &ALL);
        assert_eq!(cluster.transfers(0..40), [(0, 2), (20, 3)]);
    }

    #[test]
    fn failing_leader_retries_less_and_less_often() {
        let mut cluster = Cluster::new([CORRUPT, NORMAL, FULL], &ALL);
        assert_eq!(cluster.transfers(0..1000), [0, 20, 50, 100, 190, 360, 690].map(|tick| (tick, 2)));
    }

    #[test]
    fn operators_transfer_to_lower_priority_is_refused() {
        let refusal = |priority, preferred| Err(Conflict::LowerPriority { member: MemberId(2), priority, preferred });
        for (health, expected) in [
            ([NORMAL, NORMAL, NORMAL], Ok(())),
            ([LAST_RESORT, LAST_RESORT, FULL], Ok(())),
            ([NORMAL, LAST_RESORT, LAST_RESORT], refusal(LeaderPriority::LastResort, MemberId(1))),
            ([NORMAL, SLOW, NORMAL], refusal(LeaderPriority::SlowDisk, MemberId(1))),
            ([NORMAL, APPLY_BACKLOG, NORMAL], Err(Conflict::DoesNotTakeOver(MemberId(2)))),
            ([FULL, FULL, NORMAL], refusal(LeaderPriority::FullDisk, MemberId(3))),
        ] {
            let mut cluster = Cluster::new(health, &ALL);
            assert_eq!(
                cluster.succession.transfer_to(MemberId(2), &mut cluster.core, &cluster.table, Tick(0)),
                expected
            );
            assert_eq!(cluster.core.is_transferring(), expected.is_ok(), "{health:?}");
        }
    }

    #[test]
    fn operators_transfer_ignores_the_targets_backoff() {
        let mut cluster = Cluster::new([NORMAL; 3], &ALL);
        cluster.succeed(FULL, Tick(0), Tick(0));
        assert_eq!(cluster.succession.transfer_to(MemberId(2), &mut cluster.core, &cluster.table, Tick(0)), Ok(()));
    }
}
