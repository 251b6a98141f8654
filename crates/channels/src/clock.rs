//! The cluster's time, which the leader sets.
//!
//! The leader puts its time into each entry with writes, and into each message to a follower.
//! Between messages, each member adds the locally elapsed time to the last time that it has
//! received.
//!
//! A follower is always slightly behind the leader, because messages take time. So a follower that
//! becomes the leader and continues from its own reading never makes time pass too fast. See
//! `docs/design/store.md`.

use std::time::Duration;

use parking_lot::Mutex;
use raftkv_cluster::SLEWED_MILLIS_MAX;
pub use raftkv_cluster::Timestamp;
use tokio::time::Instant;
use tracing::warn;

/// The monotonic clock advances by at most this much between two updates. After a longer time
/// without a raft tick or a message from the leader, the member was paused or cut off.
const SILENCE_MILLIS_MAX: u64 = 1000;

/// The leader uses its own system clock if it is this close to the median of all members' clocks.
/// It prefers its own clock because it knows the peers' clocks less precisely.
const AGREEMENT_MILLIS: u64 = 100;

/// A smaller error comes from rounding, and is not corrected.
const ERROR_MILLIS_MIN: u64 = 2;

/// What a leader adds to an entry with writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stamp {
    /// When the leader appended the entry.
    pub time: Timestamp,
    /// Whether the leader's term began with a leadership transfer, and not with a failure.
    pub is_transferred: bool,
}

/// This member's reading of the cluster's time. The node sets it, and the service reads it.
#[derive(Debug)]
pub struct Clock(Mutex<Reading>);

#[derive(Debug)]
struct Reading {
    role: ClockRole,
    /// The time at `read_at`.
    time: Timestamp,
    read_at: Instant,
    /// The `clock_millis` of the last applied entry.
    applied_millis: u64,
    /// The lower bound for `Clock::now`, because a reader may have seen this time already.
    /// Slewing or a delayed message can set `time` slightly below the floor.
    floor: Timestamp,
    /// When the newest message from a leader was sent.
    newest_message: SentAt,
}

/// When a leader has sent a message. A later message compares as greater.
#[derive(Debug, Default, PartialEq, PartialOrd)]
struct SentAt {
    term: u64,
    clock_millis: u64,
}

/// Where a member's time comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockRole {
    Leader { term: u64, is_transferred: bool },
    Follower,
    NoLeader,
}

impl Default for Clock {
    fn default() -> Self {
        Clock(Mutex::new(Reading {
            role: ClockRole::NoLeader,
            time: Timestamp::default(),
            read_at: Instant::now(),
            applied_millis: 0,
            floor: Timestamp::default(),
            newest_message: SentAt::default(),
        }))
    }
}

impl Clock {
    pub fn now(&self) -> Timestamp {
        self.stamp().time
    }

    /// Returns the stamp for an entry that this member appends now.
    pub fn stamp(&self) -> Stamp {
        let reading = self.0.lock();
        let is_transferred = matches!(reading.role, ClockRole::Leader { is_transferred: true, .. });
        Stamp { time: reading.now(), is_transferred }
    }

    pub fn set_role(&self, role: ClockRole) {
        let mut reading = self.0.lock();
        reading.update();
        reading.role = role;
    }

    /// Adopts the time in a message from the leader of `term`. Does nothing if a message that was
    /// sent later has already arrived.
    pub fn follow(&self, term: u64, time: Timestamp) {
        let mut reading = self.0.lock();
        let sent_at = SentAt { term, clock_millis: time.clock_millis };
        if sent_at < reading.newest_message {
            return;
        }

        let mut floor = reading.now().advance_to(time);
        if term > reading.newest_message.term {
            // Each member's clock stood still for a different time during the election. Adopt the
            // new leader's clock, even if it is behind this member's.
            floor.clock_millis = 0;
        }
        reading.time = Timestamp { clock_millis: time.clock_millis.max(reading.applied_millis), ..time };
        reading.read_at = Instant::now();
        reading.floor = floor;
        reading.newest_message = sent_at;
    }

    /// Catches up with the time of an applied entry of `term`. After a restart of all members, the
    /// log is the only source of time.
    pub fn on_applied(&self, term: u64, applied: Timestamp) {
        let mut reading = self.0.lock();
        reading.update();
        reading.applied_millis = applied.clock_millis;
        reading.time.clock_millis = reading.time.clock_millis.max(applied.clock_millis);
        // The current leader may have corrected the Unix time since this entry.
        let is_of_former_leader = match reading.role {
            ClockRole::Leader { term: own, .. } => term < own,
            ClockRole::Follower => false,
            ClockRole::NoLeader => true,
        };
        if is_of_former_leader {
            reading.time.unix_millis = reading.time.unix_millis.max(applied.unix_millis);
        }
    }

    /// Corrects the leader's Unix time. `system_clocks` are those of all members, the leader's
    /// first. The leader calls this at each raft tick.
    pub fn synchronize(&self, system_clocks: Vec<u64>) {
        let mut reading = self.0.lock();
        reading.update();
        let current = reading.time.unix_millis;
        let target = agreed_millis(system_clocks, current);
        if current.saturating_sub(target) > SLEWED_MILLIS_MAX {
            let ahead_by = Duration::from_millis(current - target);
            warn!(?ahead_by, "the cluster's clock was ahead of the members' system clocks, and has been set back");
            reading.time.unix_millis = target;
            reading.floor.unix_millis = 0;
        } else if current.saturating_sub(target) > ERROR_MILLIS_MIN {
            // Slew. The floor hides this step back from readers.
            reading.floor.unix_millis = reading.floor.unix_millis.max(current);
            reading.time.unix_millis -= 1;
        } else if target.saturating_sub(current) > ERROR_MILLIS_MIN {
            reading.time.unix_millis = target;
        }
    }
}

impl Reading {
    fn elapsed_millis(&self) -> u64 {
        self.read_at.elapsed().as_millis() as u64
    }

    fn now(&self) -> Timestamp {
        let time = self.after(self.elapsed_millis());
        let floor = self.floor;
        Timestamp {
            clock_millis: time.clock_millis.max(floor.clock_millis),
            unix_millis: time.unix_millis.max(floor.unix_millis),
        }
    }

    /// Returns the time `elapsed_millis` after `read_at`.
    fn after(&self, elapsed_millis: u64) -> Timestamp {
        let counted = if self.role == ClockRole::NoLeader { 0 } else { elapsed_millis.min(SILENCE_MILLIS_MAX) };
        Timestamp {
            clock_millis: self.time.clock_millis.saturating_add(counted),
            unix_millis: self.time.unix_millis.saturating_add(elapsed_millis),
        }
    }

    /// Moves `read_at` to the present. It moves by whole milliseconds, so no fraction is lost.
    fn update(&mut self) {
        let elapsed_millis = self.elapsed_millis();
        self.time = self.after(elapsed_millis);
        self.read_at += Duration::from_millis(elapsed_millis);
    }
}

/// Returns the median of the system clocks, of which the first is the leader's.
///
/// If the number of clocks is even, the `current` time breaks the tie. So a single wrong clock has
/// no effect, even in a cluster of two members.
fn agreed_millis(mut clocks: Vec<u64>, current: u64) -> u64 {
    let own = clocks.first().copied().unwrap_or(current);
    if clocks.len().is_multiple_of(2) {
        clocks.push(current);
    }
    clocks.sort_unstable();
    let median = clocks[clocks.len() / 2];
    if own.abs_diff(median) <= AGREEMENT_MILLIS { own } else { median }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const NOON: u64 = 1_780_000_000_000;
    const HOUR: u64 = 3_600_000;

    fn leader() -> Clock {
        let clock = Clock::default();
        clock.set_role(ClockRole::Leader { term: 2, is_transferred: false });
        clock.synchronize(vec![NOON]);
        clock
    }

    async fn pass(millis: u64) {
        advance(Duration::from_millis(millis)).await;
    }

    #[test]
    fn one_wrong_system_clock_is_outvoted() {
        for wrong in [NOON - HOUR, NOON + HOUR] {
            for clocks in [vec![wrong, NOON, NOON], vec![NOON, wrong, NOON], vec![wrong, NOON], vec![NOON, wrong]] {
                assert_eq!(agreed_millis(clocks.clone(), NOON), NOON, "{clocks:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_error_is_slewed_without_a_step_back() {
        let clock = leader();
        let mut last = NOON;
        for tick in 1..=600 {
            pass(100).await;
            last = last.max(clock.now().unix_millis);
            clock.synchronize(vec![NOON - 500 + tick * 100]);
            assert!(clock.now().unix_millis >= last, "at tick {tick}");
        }
        assert_eq!(clock.now(), Timestamp { clock_millis: 60_000, unix_millis: NOON + 59_500 + ERROR_MILLIS_MIN });
    }

    #[tokio::test(start_paused = true)]
    async fn jump_of_system_clock_moves_no_deadline() {
        let clock = leader();
        for unix_millis in [NOON + HOUR, NOON] {
            let before = clock.now();
            clock.synchronize(vec![unix_millis]);
            // An entry from before the correction is applied after it.
            clock.on_applied(2, before);
            assert_eq!(before.advance_to(clock.now()), Timestamp { clock_millis: 0, unix_millis });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clock_stands_in_a_pause_and_without_leader() {
        let clock = leader();
        pass(HOUR).await;
        clock.set_role(ClockRole::NoLeader);
        pass(HOUR).await;
        assert_eq!(clock.now(), Timestamp { clock_millis: SILENCE_MILLIS_MAX, unix_millis: NOON + 2 * HOUR });
    }

    #[tokio::test(start_paused = true)]
    async fn follower_counts_from_the_newest_message() {
        let clock = Clock::default();
        let at = |millis| Timestamp::default().after(millis);
        clock.set_role(ClockRole::Follower);
        clock.follow(2, at(900));
        clock.follow(2, at(100));
        pass(50).await;
        assert_eq!(clock.now(), at(950));
        clock.follow(2, at(940));
        assert_eq!(clock.now(), at(950), "a delayed message sets no reader back");
        // The next leader has noticed the failure sooner.
        clock.follow(3, at(920));
        assert_eq!(clock.now(), Timestamp { clock_millis: 920, unix_millis: 950 });
    }

    #[tokio::test(start_paused = true)]
    async fn restarted_leader_continues_from_its_log() {
        let clock = leader();
        let logged = Timestamp { clock_millis: HOUR, unix_millis: NOON + 500 };
        clock.on_applied(1, logged);
        assert_eq!(clock.now(), logged);
    }

    #[test]
    fn leader_clock_near_the_median_is_preferred() {
        assert_eq!(agreed_millis(vec![NOON + 100, NOON, NOON], NOON), NOON + 100);
        assert_eq!(agreed_millis(vec![NOON + 101, NOON, NOON], NOON), NOON);
        assert_eq!(agreed_millis(vec![0, HOUR, NOON, NOON + 1, NOON + 2], 0), NOON);
    }

    #[test]
    fn unix_time_steps_back_only_beyond_a_second() {
        let last = Timestamp { clock_millis: 9, unix_millis: NOON };
        for (unix_millis, expected) in [(NOON - 1000, NOON), (NOON - 1001, NOON - 1001)] {
            let next = last.advance_to(Timestamp { clock_millis: 8, unix_millis });
            assert_eq!(next, Timestamp { clock_millis: 9, unix_millis: expected });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn correction_depends_on_size_of_error() {
        for (offset, correction) in [(-1001, -1001), (-1000, -1), (-3, -1), (-2, 0), (2, 0), (3, 3)] {
            let clock = leader();
            clock.synchronize(vec![NOON.saturating_add_signed(offset)]);
            pass(10).await;
            assert_eq!(clock.now().unix_millis, NOON.saturating_add_signed(correction) + 10, "{offset} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn message_of_the_same_millisecond_is_followed() {
        let clock = Clock::default();
        for unix_millis in [NOON, NOON + HOUR] {
            let time = Timestamp { clock_millis: 900, unix_millis };
            clock.follow(2, time);
            assert_eq!(clock.now(), time);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_former_leaders_entry_moves_unix_time() {
        let leading = |term| ClockRole::Leader { term, is_transferred: false };
        for (role, unix_millis) in
            [(leading(3), NOON), (leading(2), 0), (ClockRole::Follower, 0), (ClockRole::NoLeader, NOON)]
        {
            let clock = Clock::default();
            clock.set_role(role);
            clock.on_applied(2, Timestamp { clock_millis: HOUR, unix_millis: NOON });
            assert_eq!(clock.now(), Timestamp { clock_millis: HOUR, unix_millis }, "{role:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn follower_is_never_behind_its_log() {
        let clock = Clock::default();
        clock.on_applied(1, Timestamp { clock_millis: 900, unix_millis: NOON });
        clock.follow(2, Timestamp { clock_millis: 100, unix_millis: NOON });
        assert_eq!(clock.now().clock_millis, 900);
    }
}
