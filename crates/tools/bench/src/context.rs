//! What every connection needs, whatever its protocol: the server, the value, the counters, and
//! the rules for when to reconnect.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftkv_base::Backoff;

use super::Settings;
use super::server::{Server, Stream};
use super::source::{Operation, Source};
use super::stats::{Outcome, RequestError, Stats};
use super::timer::Timer;

#[derive(Clone)]
pub struct ConnectionContext {
    pub settings: Arc<Settings>,
    pub server: Server,
    /// The value of every write.
    pub value: Bytes,
    pub stats: Rc<RefCell<Stats>>,
    pub timer: Timer,
}

impl ConnectionContext {
    pub async fn connect(&self) -> Result<Stream, RequestError> {
        let connected = tokio::time::timeout(self.settings.timeout, self.server.connect()).await;
        connected.map_err(|_| RequestError::Unreachable)?.map_err(|error| RequestError::from_connect(&error))
    }

    /// Counts the outcome of an operation. Schedules a retry if the load retries failures and
    /// another attempt can succeed.
    pub fn record(&self, source: &mut Source, operation: Operation, sent: Instant, now: Instant, outcome: Outcome) {
        self.stats.borrow_mut().record(&operation, sent, now, outcome);
        if outcome.is_err_and(|failure| !failure.is_permanent()) {
            source.retry(operation, now);
        }
    }

    /// Returns when a connection stops waiting for responses. A load that retries failures
    /// continues while operations succeed.
    pub fn deadline(&self, source: &Source) -> Instant {
        if source.retries_failures() {
            self.outage_deadline(source)
        } else {
            source.timeline.end + self.settings.timeout
        }
    }

    /// Returns when the server counts as gone: `timeout` after the last success.
    fn outage_deadline(&self, source: &Source) -> Instant {
        self.stats.borrow().last_success.unwrap_or(source.timeline.measured_from) + self.settings.timeout
    }

    /// Returns whether to reconnect after `failure`. If not, counts the operations that were
    /// due and never sent.
    ///
    /// A failed attempt to connect counts as a failure. A connection that breaks does not: its
    /// requests in flight have been counted.
    pub fn should_reconnect(&self, source: &mut Source, failure: RequestError) -> bool {
        let now = Instant::now();
        if matches!(failure, RequestError::Unreachable | RequestError::Exhausted) {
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
            self.stats.borrow_mut().record_failures(RequestError::Unsent, source.abandon(), now);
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
    use super::super::schedule::Timeline;
    use super::super::source::{Load, Remaining};
    use super::super::stats::Progress;
    use super::super::{Arrivals, Consistency, Distribution, Protocol};
    use super::*;

    /// Must be called on a `LocalSet`.
    pub fn context(protocol: Protocol, address: &str, pipeline: usize, timeout: Duration) -> ConnectionContext {
        let progress = Arc::new(Progress::default());
        ConnectionContext {
            settings: Arc::new(Settings {
                protocol,
                pipeline,
                timeout,
                duration: Some(Duration::from_secs(3600)),
                ..settings()
            }),
            server: Server { address: address.to_owned(), tls: None, authorization: None },
            value: Bytes::from(vec![b'v'; 1 << 16]),
            stats: Rc::new(RefCell::new(Stats::new(timeline(), progress))),
            timer: Timer::start().unwrap(),
        }
    }

    /// Returns `count` sources that share `limit` operations.
    pub fn sources(count: usize, limit: Option<u64>) -> Vec<Source> {
        let load = Load {
            keys: KeyChooser::new(Distribution::Uniform, 9),
            settings: Arc::new(settings()),
            budget: Arc::new(Remaining::new(limit)),
            retry_failures: false,
        };
        let timeline = timeline();
        (0..count).map(|index| Source::new(&load, timeline, index, count)).collect()
    }

    pub fn settings() -> Settings {
        Settings {
            endpoints: vec!["a:1".to_owned()],
            tls: None,
            authorization: None,
            protocol: Protocol::Http,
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

    fn timeline() -> Timeline {
        let start = Instant::now();
        Timeline { start, measured_from: start, end: start + Duration::from_secs(3600) }
    }
}
