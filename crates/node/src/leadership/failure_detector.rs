//! Detects a leader whose heartbeats have stopped, before the election timeout.
//!
//! The election timeout must outlast the longest pause of a busy machine or a bad link. Most
//! clusters never have such pauses. So a follower suspects the leader after a shorter *early
//! timeout*, but only while heartbeats are regular.
//!
//! With the defaults, the follower suspects the leader after four ticks without a message. After a
//! heartbeat that is 50 ms late, the follower relies on the election timeout for the next minute. A
//! leader that freezes without an earlier late heartbeat is replaced, even if it would have resumed
//! within the election timeout.

use std::time::Duration;

use raftkv_channels::Leadership;
use raftkv_cluster::MemberId;
use tokio::time::Instant;

use crate::timer::ticks;

/// The shortest early timeout. It outlasts a heartbeat interval and a TCP retransmission.
const EARLY_TIMEOUT_MIN: Duration = Duration::from_millis(400);

/// The shortest early timeout in ticks. It matters with a long heartbeat interval, and ensures that
/// a single late heartbeat is never suspicious.
pub const EARLY_TIMEOUT_TICKS_MIN: u64 = 4;

/// After a late heartbeat, heartbeats must be regular for this many election timeouts before the
/// early timeout applies again.
const REGULAR_TIMEOUTS: u64 = 60;

/// Watches how regularly a follower hears from its leader.
pub struct FailureDetector {
    timeout_ticks: u64,
    /// The early timeout: 40 % of the election timeout, subject to both minimums.
    suspect_ticks: u64,
    /// A longer gap between two messages suspends the early timeout. It is one heartbeat interval
    /// (a tick) plus an eighth of the early timeout: 100 ms + 50 ms by default.
    gap_max: Duration,
    /// The last known leader. It is kept during a campaign, so that a late message from that
    /// leader still suspends the early timeout.
    watched: Leadership,
    /// When the current gap began. Ticks are too coarse to measure it.
    gap_start: Instant,
    /// How many more ticks must bring a message from the leader before the early timeout applies.
    /// At startup, this is one election timeout.
    regular_ticks_needed: u64,
}

impl FailureDetector {
    pub fn new(timeout_ticks: u64, tick: Duration) -> Self {
        let suspect_ticks = (timeout_ticks * 2 / 5).max(ticks(EARLY_TIMEOUT_MIN, tick)).max(EARLY_TIMEOUT_TICKS_MIN);
        FailureDetector {
            timeout_ticks,
            suspect_ticks,
            gap_max: tick + tick * suspect_ticks as u32 / 8,
            watched: Leadership::default(),
            gap_start: Instant::now(),
            regular_ticks_needed: timeout_ticks,
        }
    }

    /// Restarts the gap if the leader or the term has changed.
    pub fn watch(&mut self, leadership: Leadership) {
        if self.watched != leadership {
            self.watched = leadership;
            self.gap_start = Instant::now();
        }
    }

    /// Records a message from a member.
    pub fn heard(&mut self, member: MemberId) {
        if Some(member) != self.watched.leader {
            return;
        }
        let now = Instant::now();
        if now - self.gap_start > self.gap_max {
            self.regular_ticks_needed = REGULAR_TIMEOUTS * self.timeout_ticks;
        }
        self.gap_start = now;
    }

    /// Begins a tick. Returns true if the leader has just become a suspect.
    ///
    /// `idle_ticks` is the time since the leader's last message. It is measured in ticks, because
    /// ticks stop while this member itself is paused.
    pub fn tick(&mut self, idle_ticks: u64) -> bool {
        if idle_ticks == 0 {
            self.regular_ticks_needed = self.regular_ticks_needed.saturating_sub(1);
        }
        idle_ticks == self.suspect_ticks && self.regular_ticks_needed == 0
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    fn following(mut detector: FailureDetector, regular_ticks: u64) -> FailureDetector {
        detector.watch(Leadership { term: 2, leader: Some(MemberId(2)), is_transferred: false });
        hear(&mut detector, regular_ticks);
        detector
    }

    fn hear(detector: &mut FailureDetector, ticks: u64) {
        for _ in 0..ticks {
            detector.heard(detector.watched.leader.unwrap());
            assert!(!detector.tick(0));
        }
    }

    /// Returns the tick at which the leader becomes a suspect. Member 3 keeps sending.
    fn suspected_at(detector: &mut FailureDetector) -> Option<u64> {
        (1..99).find(|idle_ticks| {
            detector.heard(MemberId(3));
            detector.tick(*idle_ticks)
        })
    }

    #[tokio::test(start_paused = true)]
    async fn regular_leader_is_suspected_early() {
        for (timeout_ticks, tick, expected) in [(10, TICK, 4), (50, TICK, 20), (50, TICK / 10, 40), (5, TICK * 10, 4)] {
            let mut detector = following(FailureDetector::new(timeout_ticks, tick), timeout_ticks);
            assert_eq!(suspected_at(&mut detector), Some(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leader_is_not_suspected_right_after_start() {
        assert_eq!(suspected_at(&mut following(FailureDetector::new(10, TICK), 9)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn late_heartbeat_suspends_suspicion_for_a_minute() {
        for (gap_millis, regular, expected) in [(150, 1, Some(4)), (151, 599, None), (151, 600, Some(4))] {
            let mut detector = following(FailureDetector::new(10, TICK), 10);
            advance(Duration::from_millis(gap_millis)).await;
            hear(&mut detector, regular);
            assert_eq!(suspected_at(&mut detector), expected, "{regular} ticks after a gap of {gap_millis} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_leader_keeps_early_timeout() {
        for (term, expected) in [(2, None), (3, Some(4))] {
            let mut detector = following(FailureDetector::new(10, TICK), 10);
            advance(5 * TICK).await;
            detector.watch(Leadership { term, leader: Some(MemberId(2)), is_transferred: false });
            hear(&mut detector, 1);
            assert_eq!(suspected_at(&mut detector), expected, "the next leader is of term {term}");
        }
    }
}
