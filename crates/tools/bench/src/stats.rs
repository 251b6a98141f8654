//! The outcomes of operations: latencies, failures by kind, and successes per second. `report`
//! turns them into figures.
//!
//! In an *open loop*, a schedule says when each operation is *due*, however slow the server is.
//! Latencies count from that time.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::io::Errno;

use super::schedule::RunTimes;
use super::source::{OperationKind, ScheduledOperation};

/// The outcomes of the operations of one thread, or of a whole run after `merge`.
#[derive(Debug)]
pub struct Stats {
    /// Latencies in nanoseconds.
    pub writes: Histogram<u64>,
    pub reads: Histogram<u64>,
    /// How long after its due time each request was sent, in nanoseconds. In an open loop, this is
    /// the time in the client's queue.
    pub send_delays: Histogram<u64>,
    /// Reads that found no key.
    pub not_found: u64,
    pub failures: BTreeMap<OperationError, u64>,
    /// Successes in each second after the warm-up.
    pub successes_by_second: Vec<u64>,
    pub last_success: Option<Instant>,
    /// The last success or failure.
    pub last_outcome: Option<Instant>,
    timeline: RunTimes,
    progress: Arc<RunProgress>,
}

/// What a successful operation did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationSuccess {
    Written,
    Found,
    /// A read of a key that does not exist.
    NotFound,
}

/// How a request has ended.
pub type OperationOutcome = Result<OperationSuccess, OperationError>;

/// Why an operation or an attempt to connect failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum OperationError {
    #[error("status {0}")]
    Status(u16),
    #[error("grpc-status {0}")]
    Grpc(u32),
    #[error("no connection")]
    Unreachable,
    #[error("the load generator is out of open files, ports or memory")]
    Exhausted,
    #[error("connection broke")]
    Broken,
    #[error("stream reset")]
    Reset,
    #[error("timed out")]
    TimedOut,
    #[error("malformed response")]
    Malformed,
    /// The Rust client has given up, and the write may have been applied.
    #[error("outcome unknown")]
    Unknown,
    /// The Rust client has given up, and nothing was changed.
    #[error("not applied")]
    NotApplied,
    /// The operation was due in an open loop, and was not sent by the end of the run.
    #[error("never sent")]
    Unsent,
}

/// Counters of all threads, which `show_progress` reads during the run.
#[derive(Debug, Default)]
pub struct RunProgress {
    pub done: AtomicU64,
    pub failed: AtomicU64,
}

impl Stats {
    pub fn new(timeline: RunTimes, progress: Arc<RunProgress>) -> Self {
        Stats {
            writes: histogram(),
            reads: histogram(),
            send_delays: histogram(),
            not_found: 0,
            failures: BTreeMap::new(),
            successes_by_second: Vec::new(),
            last_success: None,
            last_outcome: None,
            timeline,
            progress,
        }
    }

    /// Counts the outcome of an operation, unless the operation was due in the warm-up.
    pub fn record(&mut self, operation: &ScheduledOperation, sent: Instant, now: Instant, outcome: OperationOutcome) {
        let counter = if outcome.is_ok() { &self.progress.done } else { &self.progress.failed };
        counter.fetch_add(1, Ordering::Relaxed);
        if operation.due < self.timeline.measured_from {
            return;
        }
        match outcome {
            Ok(success) => self.count_success(operation, sent, now, success),
            Err(failure) => self.count_failures(failure, 1, now),
        }
    }

    /// Counts failures without a sent request, such as a failed attempt to connect. Failures in the
    /// warm-up are ignored.
    pub fn record_failures(&mut self, failure: OperationError, count: u64, now: Instant) {
        self.progress.failed.fetch_add(count, Ordering::Relaxed);
        if count > 0 && now >= self.timeline.measured_from {
            self.count_failures(failure, count, now);
        }
    }

    fn count_success(
        &mut self,
        operation: &ScheduledOperation,
        sent: Instant,
        now: Instant,
        success: OperationSuccess,
    ) {
        let latencies = match operation.kind {
            OperationKind::Read => &mut self.reads,
            OperationKind::Write => &mut self.writes,
        };
        latencies.saturating_record(nanos(now - operation.due));
        self.send_delays.saturating_record(nanos(sent - operation.due));
        self.not_found += u64::from(success == OperationSuccess::NotFound);
        self.last_success = self.last_success.max(Some(now));
        self.last_outcome = self.last_outcome.max(Some(now));
        let second = (now - self.timeline.measured_from).as_secs() as usize;
        if self.successes_by_second.len() <= second {
            self.successes_by_second.resize(second + 1, 0);
        }
        self.successes_by_second[second] += 1;
    }

    fn count_failures(&mut self, failure: OperationError, count: u64, now: Instant) {
        *self.failures.entry(failure).or_default() += count;
        self.last_outcome = self.last_outcome.max(Some(now));
    }

    /// Adds the counts of another thread of the same run.
    pub fn merge(&mut self, other: &Stats) {
        self.writes += &other.writes;
        self.reads += &other.reads;
        self.send_delays += &other.send_delays;
        self.not_found += other.not_found;
        for (failure, count) in &other.failures {
            *self.failures.entry(*failure).or_default() += count;
        }
        let seconds = self.successes_by_second.len().max(other.successes_by_second.len());
        self.successes_by_second.resize(seconds, 0);
        for (own, others) in self.successes_by_second.iter_mut().zip(&other.successes_by_second) {
            *own += others;
        }
        self.last_success = self.last_success.max(other.last_success);
        self.last_outcome = self.last_outcome.max(other.last_outcome);
    }
}

/// Returns a histogram from 100 ns to one hour, with three significant digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(100, 3_600_000_000_000, 3).expect("the bounds are valid")
}

fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl From<hyper::Error> for OperationError {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() {
            return OperationError::Malformed;
        }
        let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        cause.and_then(OperationError::from_local_limit).unwrap_or(OperationError::Broken)
    }
}

impl OperationError {
    pub fn from_connect(error: &io::Error) -> Self {
        OperationError::from_local_limit(error).unwrap_or(OperationError::Unreachable)
    }

    /// Returns `Exhausted` if the error comes from a limit of this machine, not from the server.
    fn from_local_limit(error: &io::Error) -> Option<Self> {
        let local = [Errno::MFILE, Errno::NFILE, Errno::ADDRNOTAVAIL, Errno::NOBUFS, Errno::NOMEM];
        let errno = Errno::from_io_error(error)?;
        if local.contains(&errno) { Some(OperationError::Exhausted) } else { None }
    }

    /// Returns whether the same request would fail again, because the request itself is invalid.
    pub fn is_permanent(self) -> bool {
        match self {
            // Request Timeout, Too Many Requests.
            OperationError::Status(408 | 429) => false,
            OperationError::Status(status) => (400..500).contains(&status),
            // INVALID_ARGUMENT, UNIMPLEMENTED, UNAUTHENTICATED.
            OperationError::Grpc(code) => matches!(code, 3 | 12 | 16),
            OperationError::Unreachable
            | OperationError::Exhausted
            | OperationError::Broken
            | OperationError::Reset
            | OperationError::TimedOut
            | OperationError::Malformed
            | OperationError::Unknown
            | OperationError::NotApplied
            | OperationError::Unsent => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_error_from_local_limit_is_exhausted() {
        let error = |errno: Errno| io::Error::from_raw_os_error(errno.raw_os_error());
        assert_eq!(OperationError::from_connect(&error(Errno::MFILE)), OperationError::Exhausted);
        assert_eq!(OperationError::from_connect(&error(Errno::ADDRNOTAVAIL)), OperationError::Exhausted);
        assert_eq!(OperationError::from_connect(&error(Errno::CONNREFUSED)), OperationError::Unreachable);
    }

    #[test]
    fn merged_stats_exclude_the_warm_up() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let timeline = RunTimes { start, measured_from: after(1000), end: after(9000) };
        let progress = Arc::new(RunProgress::default());
        let mut stats = Stats::new(timeline, progress.clone());
        let write = |due| ScheduledOperation { kind: OperationKind::Write, key: 0, due };
        let read = |due| ScheduledOperation { kind: OperationKind::Read, ..write(due) };
        stats.record(&write(after(900)), after(900), after(1100), Ok(OperationSuccess::Written));
        stats.record(&write(after(900)), after(900), after(1100), Err(OperationError::Status(503)));
        // Sent 200 ms after its due time, so its latency is 300 ms.
        stats.record(&write(after(1000)), after(1200), after(1300), Ok(OperationSuccess::Written));
        let mut other = Stats::new(timeline, progress.clone());
        other.record(&read(after(2900)), after(2900), after(3100), Ok(OperationSuccess::NotFound));
        other.record(&read(after(2900)), after(2900), after(3100), Err(OperationError::Status(503)));
        other.record_failures(OperationError::Unreachable, 5, after(999));
        other.record_failures(OperationError::Unreachable, 2, after(3200));
        stats.merge(&other);

        assert_eq!((stats.writes.len(), stats.reads.len(), stats.not_found), (1, 1, 1));
        assert!(stats.writes.equivalent(stats.writes.max(), 300_000_000), "{}", stats.writes.max());
        assert!(stats.send_delays.equivalent(stats.send_delays.max(), 200_000_000), "{}", stats.send_delays.max());
        assert_eq!(
            stats.failures,
            BTreeMap::from([(OperationError::Status(503), 1), (OperationError::Unreachable, 2)])
        );
        assert_eq!((stats.successes_by_second, stats.last_success), (vec![1, 0, 1], Some(after(3100))));
        assert_eq!(stats.last_outcome, Some(after(3200)), "the last outcome is a failure");
        assert_eq!((progress.done.load(Ordering::Relaxed), progress.failed.load(Ordering::Relaxed)), (3, 9));
    }
}
