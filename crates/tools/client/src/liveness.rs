//! Tracks when each member was last heard and how fast the cluster responds, for the
//! [failover](crate::failover) rule.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared, WeakShared};
use tokio::sync::watch;
use tokio::time::Instant;

const PATIENCE_MIN: Duration = Duration::from_millis(400);
const PATIENCE_MAX: Duration = Duration::from_secs(10);
/// The patience depends on this many response times, unless they are older than `SAMPLE_AGE_MAX`.
const SAMPLES_MAX: usize = 32;
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);

pub(crate) type Race = BoxFuture<'static, ()>;

/// What a client and its clones know about the members. Only a lost race notifies the receivers.
#[derive(Debug, Clone)]
pub(crate) struct Liveness(watch::Sender<State>);

#[derive(Debug)]
struct State {
    /// The index of the endpoint at which the next request starts.
    current: usize,
    members: Vec<Member>,
    response_times: ResponseTimes,
}

#[derive(Debug, Default)]
struct Member {
    /// When the member last gave a response that needs a quorum.
    heard: Option<Instant>,
    /// When the member last lost a race, and the winner of that race.
    replaced: Option<(Instant, usize)>,
    /// The running race. All requests that wait for the member drive it, and it ends with the last.
    race: Option<WeakShared<Race>>,
}

impl Liveness {
    pub fn new(endpoints: usize) -> Self {
        let members = std::iter::repeat_with(Member::default).take(endpoints).collect();
        Liveness(watch::Sender::new(State { current: 0, members, response_times: ResponseTimes::default() }))
    }

    /// Returns the member at which the next request starts.
    pub fn current(&self) -> usize {
        self.0.borrow().current
    }

    /// Returns how long a request waits for a response before it starts a race.
    pub fn patience(&self) -> Duration {
        self.0.borrow().response_times.patience(Instant::now())
    }

    /// Returns when the silence of a member began, for a wait that began at `since`.
    pub fn silent_since(&self, member: usize, since: Instant) -> Instant {
        self.0.borrow().members[member].heard.map_or(since, |heard| heard.max(since))
    }

    /// Returns whether a member has responded within the patience.
    pub fn was_just_heard(&self, member: usize) -> bool {
        let heard = self.0.borrow().members[member].heard;
        heard.is_some_and(|heard| heard.elapsed() < self.patience())
    }

    /// Records a final response, so that the next request starts at the same member.
    pub fn record_response(&self, member: usize, proves_quorum: bool) {
        self.update(|state| {
            state.current = member;
            if proves_quorum {
                state.members[member].heard = Some(Instant::now());
            }
        });
    }

    /// Records the duration of a request that has just ended, with any outcome.
    pub fn record_time(&self, began: Instant) {
        self.update(|state| state.response_times.record(began, Instant::now()));
    }

    /// Returns the running race for a silent member, or the one that `start` returns.
    pub fn join_race(&self, silent: usize, start: impl FnOnce() -> Shared<Race>) -> Shared<Race> {
        let running = self.0.borrow().members[silent].race.as_ref().and_then(WeakShared::upgrade);
        running.unwrap_or_else(|| {
            let race = start();
            self.update(|state| state.members[silent].race = race.downgrade());
            race
        })
    }

    /// Records the end of the race for a silent member.
    pub fn record_race(&self, silent: usize, winner: usize) {
        let now = Instant::now();
        self.0.send_if_modified(|state| {
            state.members[silent].race = None;
            state.members[winner].heard = Some(now);
            if winner != silent {
                state.members[silent].replaced = Some((now, winner));
                state.current = winner;
            }
            winner != silent
        });
    }

    /// Waits until a member has lost a race after `since`, and returns the winner.
    pub async fn until_replaced(&self, member: usize, since: Instant) -> usize {
        let mut changes = self.0.subscribe();
        loop {
            let replaced = changes.borrow_and_update().members[member].replaced;
            if let Some((_, winner)) = replaced.filter(|(at, _)| *at > since) {
                return winner;
            }
            changes.changed().await.expect("`self` is the sender");
        }
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        self.0.send_if_modified(|state| {
            change(state);
            false
        });
    }
}

/// When each of the latest requests ended, and how long it took.
#[derive(Debug, Default)]
struct ResponseTimes(VecDeque<(Instant, Duration)>);

impl ResponseTimes {
    /// Requests that overlap count as one, because a single stall delays them all.
    fn record(&mut self, began: Instant, now: Instant) {
        match self.0.back_mut() {
            Some((ended, time)) if began < *ended => *time = (now - began).max(*time),
            _ => self.0.push_back((now, now - began)),
        }
        if self.0.len() > SAMPLES_MAX {
            self.0.pop_front();
        }
    }

    /// Returns twice the second longest time. So one stall does not delay the next failover, and a
    /// cluster that stays slow gets probes for only about 2 of 32 requests.
    fn patience(&self, now: Instant) -> Duration {
        let (mut longest, mut second) = (Duration::ZERO, Duration::ZERO);
        for &(ended, time) in &self.0 {
            if now - ended < SAMPLE_AGE_MAX {
                second = second.max(time.min(longest));
                longest = longest.max(time);
            }
        }
        (second * 2).clamp(PATIENCE_MIN, PATIENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_ignores_one_stall_and_forgets_more() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut times = ResponseTimes::default();
        for _ in 0..8 {
            times.record(at(0), at(3));
        }
        assert_eq!(times.patience(at(3)), PATIENCE_MIN);

        times.record(at(3), at(5));
        assert_eq!(times.patience(at(5)), Duration::from_secs(4));
        assert_eq!(times.patience(at(5) + SAMPLE_AGE_MAX), PATIENCE_MIN);

        for _ in 0..SAMPLES_MAX {
            times.record(at(6), at(6));
        }
        assert_eq!(times.patience(at(6)), PATIENCE_MIN);
    }
}
