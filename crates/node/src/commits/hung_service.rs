//! Detects a hung service: its thread is stuck in a deadlock or a blocking call, while the node
//! keeps running.
//!
//! The service emits a periodic *pulse*, which shows that it still runs its timers and can read its
//! state, even when it is idle. The service *advances* if its pulse continues, and it consumes the
//! entries and the leader requests that are waiting.
//!
//! A long-running command also blocks the service, but it does so on all members. So the rule is
//! the same as for a [hung disk](crate::disk::hung_disk). A service that does not advance counts as
//! hung in two cases:
//!
//! - The other members are clearly faster. If this member is the leader, it transfers leadership.
//! - The wait exceeds the request timeout.
//!
//! For example, a deletion takes 4 s on the fastest member. The leader transfers leadership only if
//! it has not finished the deletion after twice that time plus two election timeouts, or 10 s. If
//! no entry is waiting, a command cannot be the cause, so the limit is just the two election
//! timeouts.

use std::time::Duration;

use raftkv_channels::state_checks::PULSE_INTERVAL;
use tracing::{info, warn};

use crate::timer::ticks;

/// The service's progress, as the node observes it at a tick.
#[derive(Clone, Copy, Default)]
pub struct ServiceProgress {
    pub pulses: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Whether an entry waits to be applied. Entries behind a snapshot do not count, because a
    /// snapshot may take minutes to load.
    pub has_entries: bool,
    /// The number of the oldest waiting leader request. It is tracked separately from the entries,
    /// because the applier does not serve leader requests: another task does.
    pub waiting_request: Option<u64>,
    /// Whether another member has applied an entry that this one has not.
    pub is_behind: bool,
}

/// The hung service detector. Times are in ticks.
pub struct HungService {
    /// The minimum election timeout, but at least [`PULSE_INTERVAL`]. Unlike the node, the service
    /// shares its threads with clients, so a short pause is normal.
    timeout: u64,
    request_timeout: u64,
    pulse_interval: u64,
    wait: Wait,
}

/// The wait for the service's next advance.
#[derive(Default)]
struct Wait {
    /// The progress at the last advance.
    last: ServiceProgress,
    ticks: u64,
    /// The number of ticks during which the other members had not applied the next entry either.
    others_took: u64,
    others_are_faster: bool,
}

impl HungService {
    pub fn new(timeout: u64, request_timeout: u64, tick: Duration) -> Self {
        let pulse_interval = ticks(PULSE_INTERVAL, tick);
        HungService { timeout: timeout.max(pulse_interval), request_timeout, pulse_interval, wait: Wait::default() }
    }

    /// Whether the service is overdue by an election timeout. This member should then not become
    /// the leader.
    pub fn is_late(&self) -> bool {
        self.overdue_ticks() >= self.timeout
    }

    /// Whether another member should lead, because this service is hung and not merely as slow as
    /// the other members' services.
    pub fn should_not_lead(&self) -> bool {
        self.wait.others_are_faster
    }

    /// Whether the service is hung, so that requests to this member fail.
    pub fn hangs(&self) -> bool {
        self.should_not_lead() || (self.is_late() && self.overdue_ticks() >= self.request_timeout)
    }

    /// Checks whether the service has advanced.
    pub fn tick(&mut self, progress: ServiceProgress) {
        let was_hung = self.hangs();
        let last = self.wait.last;
        let takes_entries = progress.applied > last.applied || !progress.has_entries;
        let takes_requests = progress.waiting_request.is_none() || progress.waiting_request != last.waiting_request;
        if progress.pulses > last.pulses && takes_entries && takes_requests {
            self.wait = Wait { last: progress, ..Wait::default() };
        } else {
            self.wait.ticks += 1;
            self.wait.others_took += u64::from(progress.has_entries && !progress.is_behind);
            self.wait.others_are_faster |= self.overdue_ticks() >= 2 * (self.wait.others_took + self.timeout);
        }

        match (was_hung, self.hangs()) {
            (false, true) => warn!(
                applied = progress.applied,
                "the state machine is not responding. Until it recovers, this member may give up leadership"
            ),
            (true, false) => info!("the state machine is responding again"),
            (false, false) | (true, true) => {}
        }
    }

    fn overdue_ticks(&self) -> u64 {
        self.wait.ticks.saturating_sub(self.pulse_interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// Returns the first of 200 ticks at which the service is late, should not lead, and hangs.
    fn first_ticks(progress_at: impl Fn(u64) -> ServiceProgress) -> [Option<u64>; 3] {
        let mut service = HungService::new(10, 50, TICK);
        let mut first = [None; 3];
        for now in 1..=200 {
            service.tick(progress_at(now));
            for (first, holds) in first.iter_mut().zip([service.is_late(), service.should_not_lead(), service.hangs()])
            {
                *first = first.or(holds.then_some(now));
            }
        }
        first
    }

    fn idle(now: u64) -> ServiceProgress {
        ServiceProgress { pulses: now / 10, ..ServiceProgress::default() }
    }

    #[test]
    fn service_without_pulse_hangs_after_3_s() {
        assert_eq!(first_ticks(idle), [None; 3]);
        assert_eq!(first_ticks(|_| idle(0)), [Some(20), Some(30), Some(30)]);
        let only_applies = |now| ServiceProgress { applied: now, ..idle(0) };
        assert_eq!(first_ticks(only_applies), [Some(20), Some(30), Some(30)]);
    }

    #[test]
    fn service_that_takes_no_requests_hangs() {
        assert_eq!(first_ticks(|now| ServiceProgress { waiting_request: Some(now), ..idle(now) }), [None; 3]);
        let stuck = |now| ServiceProgress { waiting_request: Some(7), ..idle(now) };
        assert_eq!(first_ticks(stuck), [Some(30), Some(40), Some(40)]);
    }

    #[test]
    fn long_command_may_take_twice_the_others_time() {
        for (others_took, expected) in [
            (0, [Some(20), Some(30), Some(30)]),
            (40, [Some(20), Some(110), Some(60)]),
            (200, [Some(20), None, Some(60)]),
        ] {
            let applying = |now| ServiceProgress { has_entries: true, is_behind: now > others_took, ..idle(now) };
            assert_eq!(first_ticks(applying), expected, "{others_took}");
            let blocking = |now| ServiceProgress { pulses: 0, ..applying(now) };
            assert_eq!(first_ticks(blocking), expected, "{others_took}");
        }
    }

    #[test]
    fn service_that_works_off_a_backlog_is_not_late() {
        let catching_up = |now| ServiceProgress { applied: now, has_entries: true, is_behind: true, ..idle(now) };
        assert_eq!(first_ticks(catching_up), [None; 3]);
    }

    #[test]
    fn service_hangs_until_it_advances() {
        let mut service = HungService::new(10, 50, TICK);
        (0..30).for_each(|_| service.tick(idle(0)));
        service.tick(ServiceProgress { has_entries: true, ..idle(0) });
        assert!(service.should_not_lead(), "a new entry is no excuse");
        service.tick(idle(10));
        assert!(!service.is_late() && !service.should_not_lead() && !service.hangs());
    }

    #[test]
    fn short_timeouts_still_permit_a_short_pause() {
        let mut service = HungService::new(2, 1, TICK);
        (0..19).for_each(|_| service.tick(idle(0)));
        assert!(!service.is_late() && !service.hangs());
    }
}
