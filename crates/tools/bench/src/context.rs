//! What every connection needs, whatever its protocol: the server, the value, the counters, and
//! the rules for when to reconnect.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftkv_base::Backoff;

use super::Settings;
use super::server::{Stream, TargetServer};
use super::source::{OperationSource, ScheduledOperation};
use super::stats::{OperationError, OperationOutcome, Stats};
use super::timer::ThreadTimer;

#[derive(Clone)]
pub struct ConnectionContext {
    pub settings: Arc<Settings>,
    pub server: TargetServer,
    /// The value of every write.
    pub value: Bytes,
    pub stats: Rc<RefCell<Stats>>,
    pub timer: ThreadTimer,
}

impl ConnectionContext {
    pub async fn connect(&self) -> Result<Stream, OperationError> {
        let connected = tokio::time::timeout(self.settings.timeout, self.server.connect()).await;
        connected.map_err(|_| OperationError::Unreachable)?.map_err(|error| OperationError::from_connect(&error))
    }

    /// Counts the outcome of an operation. Schedules a retry if the load retries failures and
    /// another attempt can succeed.
    pub fn record(
        &self,
        source: &mut OperationSource,
        operation: ScheduledOperation,
        sent: Instant,
        now: Instant,
        outcome: OperationOutcome,
    ) {
        self.stats.borrow_mut().record(&operation, sent, now, outcome);
        if outcome.is_err_and(|failure| !failure.is_permanent()) {
            source.retry(operation, now);
        }
    }

    /// Returns the time at which a connection stops waiting for responses. If the load retries
    /// failures, each success extends this deadline.
    pub fn deadline(&self, source: &OperationSource) -> Instant {
        if source.retries_failures() {
            self.outage_deadline(source)
        } else {
            source.timeline.end + self.settings.timeout
        }
    }

    /// Returns the time at which the server is presumed down: `timeout` after the last success.
    fn outage_deadline(&self, source: &OperationSource) -> Instant {
        self.stats.borrow().last_success.unwrap_or(source.timeline.measured_from) + self.settings.timeout
    }

    /// Returns whether to reconnect after `failure`. If not, counts the operations that were
    /// due and never sent.
    ///
    /// A failed attempt to connect counts as a failure. A broken connection does not, because its
    /// requests in flight were already counted as failures.
    pub fn should_reconnect(&self, source: &mut OperationSource, failure: OperationError) -> bool {
        let now = Instant::now();
        if matches!(failure, OperationError::Unreachable | OperationError::Exhausted) {
            self.stats.borrow_mut().record_failures(failure, 1, now);
        }
        // A closed loop, which sends each request after the previous response, has nothing to send
        // after the end of the run. An open loop, which sends at a fixed rate, may have overdue
        // requests.
        let deadline = if self.settings.duration.is_none() {
            // Without this, the run would never end when the server does not come back.
            self.outage_deadline(source)
        } else if source.is_closed_loop() {
            source.timeline.end
        } else {
            self.deadline(source)
        };
        if now >= deadline && self.settings.duration.is_some() {
            self.stats.borrow_mut().record_failures(OperationError::Unsent, source.abandon(), now);
        }
        now < deadline
    }
}

/// The delay before each attempt to reconnect. It grows, so that many connections do not keep a
/// server from starting.
pub const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// A context and sources for tests: writes in a closed loop, for at most an hour.
#[cfg(test)]
pub mod fixture {
    use super::super::keys::KeyChooser;
    use super::super::schedule::RunTimes;
    use super::super::source::{Load, Remaining};
    use super::super::stats::RunProgress;
    use super::super::{Arrivals, BenchProtocol, Consistency, Distribution, WriteKind};
    use super::*;

    /// Must be called on a `LocalSet`.
    pub fn context(protocol: BenchProtocol, address: &str, pipeline: usize, timeout: Duration) -> ConnectionContext {
        let progress = Arc::new(RunProgress::default());
        ConnectionContext {
            settings: Arc::new(Settings {
                protocol,
                pipeline,
                timeout,
                duration: Some(Duration::from_secs(3600)),
                ..settings()
            }),
            server: TargetServer { address: address.to_owned(), tls: None, authorization: None },
            value: Bytes::from(vec![b'v'; 1 << 16]),
            stats: Rc::new(RefCell::new(Stats::new(timeline(), progress))),
            timer: ThreadTimer::start().unwrap(),
        }
    }

    /// Returns `count` sources that share `limit` operations.
    pub fn sources(count: usize, limit: Option<u64>) -> Vec<OperationSource> {
        let load = Load {
            keys: KeyChooser::new(Distribution::Uniform, 9),
            settings: Arc::new(settings()),
            budget: Arc::new(Remaining::new(limit)),
            retry_failures: false,
        };
        let timeline = timeline();
        (0..count).map(|index| OperationSource::new(&load, timeline, index, count)).collect()
    }

    pub fn settings() -> Settings {
        Settings {
            endpoints: vec!["a:1".to_owned()],
            tls: None,
            authorization: None,
            protocol: BenchProtocol::Http,
            writes: WriteKind::Plain,
            client: None,
            connections: 1,
            pipeline: 1,
            threads: 1,
            rate: None,
            arrivals: Arrivals::Fixed,
            reads_percent: 0,
            consistency: Consistency::Linearizable,
            value_bytes: 1,
            keys: 1,
            distribution: Distribution::Uniform,
            duration: None,
            warm_up: Duration::ZERO,
            stop_after: None,
            interrupted: Default::default(),
            preload: false,
            timeout: Duration::from_secs(1),
            seed: 1,
        }
    }

    fn timeline() -> RunTimes {
        let start = Instant::now();
        RunTimes { start, measured_from: start, end: start + Duration::from_secs(3600) }
    }
}
