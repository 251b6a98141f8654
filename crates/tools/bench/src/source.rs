//! Which operation a client sends next, and when. In a closed loop it is due as soon as the client
//! is free. In an open loop it is due at a time that does not depend on the server. The caller
//! passes in the time; nothing here reads a clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::Settings;
use super::keys::KeyChooser;
use super::schedule::{RequestSchedule, RunTimes};

/// The delay before a retry, so that a server that rejects requests immediately is not flooded.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The operations of one client.
pub struct OperationSource {
    load: Load,
    pub timeline: RunTimes,
    /// `None` in a closed loop.
    schedule: Option<RequestSchedule>,
    random: fastrand::Rng,
    /// Failed operations and when to send them again. At most as many as were in flight.
    retries: VecDeque<(Instant, ScheduledOperation)>,
    done: bool,
}

/// What a client does next.
#[derive(Debug)]
pub enum NextStep {
    Send(ScheduledOperation),
    WaitUntil(Instant),
    Done,
}

#[derive(Debug, Clone, Copy)]
pub struct ScheduledOperation {
    pub kind: OperationKind,
    pub key: u64,
    /// When the operation was due. Its latency counts from here, so it includes the time that a
    /// stalled server kept it from being sent.
    pub due: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    Read,
    Write,
}

/// The settings and counters that all sources of a run share.
#[derive(Clone)]
pub struct Load {
    pub keys: KeyChooser,
    pub settings: Arc<Settings>,
    pub budget: Arc<Remaining>,
    /// Whether a source sends failed operations again. A preload needs this to write every key.
    pub retry_failures: bool,
}

impl OperationSource {
    /// Returns the `index`th of `count` sources.
    pub fn new(load: &Load, timeline: RunTimes, index: usize, count: usize) -> Self {
        // The large factor keeps runs with adjacent seeds from sharing the seeds of their sources.
        let mut random =
            fastrand::Rng::with_seed(load.settings.seed.wrapping_mul(1_000_003).wrapping_add(index as u64));
        let schedule = RequestSchedule::new(&load.settings, timeline.start, index, count, &mut random);
        OperationSource { load: load.clone(), timeline, schedule, random, retries: VecDeque::new(), done: false }
    }

    /// Returns a retry if there is one, else a new operation.
    pub fn next(&mut self, now: Instant) -> NextStep {
        if let Some((_, operation)) = self.retries.pop_front_if(|(due, _)| *due <= now) {
            return NextStep::Send(ScheduledOperation { due: now, ..operation });
        }
        // No new operation before the retry is due: it would probably fail for the same reason.
        if let Some((due, _)) = self.retries.front() {
            return NextStep::WaitUntil(*due);
        }

        let due = self.schedule.as_ref().map_or(now, |schedule| schedule.due);
        if self.done || due >= self.timeline.end {
            return NextStep::Done;
        }
        if due > now {
            return NextStep::WaitUntil(due);
        }

        // The operations of the warm-up do not count toward `--stop-after`.
        let allowed = if due < self.timeline.measured_from { 1 } else { self.load.budget.take_up_to(1) };
        if allowed == 0 || self.load.settings.interrupted.load(Ordering::Relaxed) {
            self.done = true;
            return NextStep::Done;
        }
        if let Some(schedule) = &mut self.schedule {
            schedule.advance(&mut self.random);
        }
        let is_read = self.random.u8(..100) < self.load.settings.reads_percent;
        let kind = if is_read { OperationKind::Read } else { OperationKind::Write };
        NextStep::Send(ScheduledOperation { kind, key: self.load.keys.choose(&mut self.random), due })
    }

    /// Schedules an operation that failed at `now` to be sent again, if the load retries failures.
    pub fn retry(&mut self, operation: ScheduledOperation, now: Instant) {
        if self.load.retry_failures {
            self.retries.push_back((now + RETRY_DELAY, operation));
        }
    }

    /// Ends the source. Returns how many operations of an open loop are due by the end of the run
    /// and were not sent.
    ///
    /// The number is calculated from the schedule, because at a high rate there are too many
    /// operations to generate one by one.
    pub fn abandon(&mut self) -> u64 {
        let was_done = std::mem::replace(&mut self.done, true);
        match &self.schedule {
            Some(schedule) if !was_done => {
                let due = schedule.count_between(self.timeline.measured_from, self.timeline.end);
                self.load.budget.take_up_to(due)
            }
            Some(_) | None => 0,
        }
    }

    pub fn retries_failures(&self) -> bool {
        self.load.retry_failures
    }

    pub fn is_closed_loop(&self) -> bool {
        self.schedule.is_none()
    }
}

/// The number of operations that a run may still send after its warm-up.
#[derive(Debug)]
pub struct Remaining {
    /// `None` if the number is not limited.
    limit: Option<u64>,
    taken: AtomicU64,
}

impl Remaining {
    pub fn new(limit: Option<u64>) -> Self {
        Remaining { limit, taken: AtomicU64::new(0) }
    }

    /// Returns how many of `wanted` operations may be sent.
    fn take_up_to(&self, wanted: u64) -> u64 {
        let Some(limit) = self.limit else { return wanted };
        // `taken` keeps growing beyond the limit, but never far enough to overflow.
        let taken = self.taken.fetch_add(wanted.min(limit), Ordering::Relaxed);
        wanted.min(limit.saturating_sub(taken))
    }

    pub fn is_spent(&self) -> bool {
        self.limit.is_some_and(|limit| self.taken.load(Ordering::Relaxed) >= limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::fixture;
    use crate::{Arrivals, Distribution};

    const SECOND: Duration = Duration::from_secs(1);

    fn load(rate: Option<f64>, arrivals: Arrivals, limit: Option<u64>) -> Load {
        let keys = KeyChooser::new(Distribution::Sequential, 1000);
        let budget = Arc::new(Remaining::new(limit));
        let settings = Arc::new(Settings { reads_percent: 25, rate, arrivals, ..fixture::settings() });
        Load { keys, settings, budget, retry_failures: false }
    }

    /// One second of warm-up, then ten seconds that are measured.
    fn timeline() -> RunTimes {
        let start = Instant::now();
        RunTimes { start, measured_from: start + SECOND, end: start + 11 * SECOND }
    }

    /// Returns all operations that can be sent at `now`.
    fn drain(source: &mut OperationSource, now: Instant) -> Vec<ScheduledOperation> {
        std::iter::from_fn(|| match source.next(now) {
            NextStep::Send(operation) => Some(operation),
            NextStep::WaitUntil(_) | NextStep::Done => None,
        })
        .collect()
    }

    #[test]
    fn fixed_arrivals_after_stall_keep_their_due_times() {
        let load = load(Some(100.0), Arrivals::Fixed, None);
        let timeline = timeline();
        let mut sources: Vec<_> = (0..4).map(|index| OperationSource::new(&load, timeline, index, 4)).collect();
        // The first call comes after two seconds: everything due until then is sent immediately.
        let now = timeline.start + 2 * SECOND;
        let mut sent: Vec<_> = sources.iter_mut().flat_map(|source| drain(source, now)).collect();
        sent.sort_by_key(|operation| operation.due);
        assert_eq!(sent.len(), 201);
        for (n, operation) in sent.iter().enumerate() {
            assert_eq!(operation.due, timeline.start + Duration::from_millis(10) * n as u32);
        }
        assert!(matches!(sources[1].next(now), NextStep::WaitUntil(_)));
        let unsent: u64 = sources.iter_mut().map(OperationSource::abandon).sum();
        assert_eq!(unsent, 1100 - 201);
        assert!(matches!(sources[0].next(timeline.end), NextStep::Done));
    }

    #[test]
    fn abandon_at_high_rate_returns_unsent_count() {
        let week = Duration::from_secs(7 * 24 * 3600);
        let timeline = timeline();
        let timeline = RunTimes { end: timeline.start + week, ..timeline };
        let unsent =
            |arrivals, limit| OperationSource::new(&load(Some(1e8), arrivals, limit), timeline, 0, 1).abandon();
        let due = (week - SECOND).as_nanos() as u64 / 10;
        assert_eq!(unsent(Arrivals::Fixed, None), due);
        assert!(unsent(Arrivals::Poisson, None).abs_diff(due) < due / 1000);
        assert_eq!(unsent(Arrivals::Fixed, Some(7)), 7, "the budget limits the count");
    }

    #[test]
    fn poisson_arrivals_match_rate_and_deviation() {
        let load = load(Some(1000.0), Arrivals::Poisson, None);
        let timeline = timeline();
        let mut source = OperationSource::new(&load, timeline, 0, 1);
        let sent = drain(&mut source, timeline.end);
        assert!((10_600..11_400).contains(&sent.len()), "{}", sent.len());
        let gaps: Vec<f64> = sent.windows(2).map(|two| (two[1].due - two[0].due).as_secs_f64()).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        let deviation = variance.sqrt() / mean;
        assert!((0.95..1.05).contains(&deviation), "exponential gaps deviate by their mean: {deviation}");
        let reads = sent.iter().filter(|operation| operation.kind == OperationKind::Read).count();
        let share = reads as f64 / sent.len() as f64;
        assert!((0.23..0.27).contains(&share), "{share}");
    }

    #[test]
    fn closed_loop_budget_excludes_the_warm_up() {
        let load = load(None, Arrivals::Fixed, Some(5));
        let timeline = timeline();
        let mut source = OperationSource::new(&load, timeline, 0, 1);
        for _ in 0..10 {
            assert!(matches!(source.next(timeline.start), NextStep::Send(_)));
        }
        let sent = drain(&mut source, timeline.measured_from);
        assert_eq!((sent.len(), sent[0].key, sent[0].due), (5, 10, timeline.measured_from));
        assert!(matches!(source.next(timeline.measured_from), NextStep::Done));
        assert_eq!(source.abandon(), 0, "a closed loop has no unsent operations");
    }

    #[test]
    fn failed_operation_is_retried_before_new_ones() {
        let load = Load { retry_failures: true, ..load(None, Arrivals::Fixed, Some(3)) };
        let timeline = timeline();
        let mut source = OperationSource::new(&load, timeline, 0, 1);
        let now = timeline.measured_from;
        let next = |source: &mut OperationSource, now| match source.next(now) {
            NextStep::Send(operation) => operation,
            other => panic!("{other:?}"),
        };
        let first = next(&mut source, now);
        source.retry(first, now);
        assert!(matches!(source.next(now), NextStep::WaitUntil(due) if due == now + RETRY_DELAY));
        assert_eq!(next(&mut source, now + RETRY_DELAY).key, first.key);
        assert_eq!(drain(&mut source, now).iter().map(|operation| operation.key).collect::<Vec<_>>(), [1, 2]);
        source.retry(first, now);
        assert_eq!(next(&mut source, now + RETRY_DELAY).key, first.key, "a retry takes nothing from the budget");
        assert!(matches!(source.next(now + RETRY_DELAY), NextStep::Done));
    }
}
