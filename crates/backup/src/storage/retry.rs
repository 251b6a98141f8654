//! Repeats the requests to S3 that may succeed later.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_base::Backoff;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::{Error, S3Error};

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(5);

/// [`Retries::Brief`] gives up if an attempt fails this long after the first one began.
const BRIEF: Duration = Duration::from_millis(500);

/// [`Retries::Long`] gives up this long after the first failure. On a slow link, a single attempt
/// can take longer, so it also makes a minimum number of them.
const LONG: Duration = Duration::from_secs(120);
const LONG_ATTEMPTS_MIN: u32 = 5;

/// Concurrent requests fail together, so at most one retry is reported per interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// How long a request is repeated while S3 throttles it, or the link fails.
#[derive(Clone, Copy)]
pub enum Retries {
    /// For the schedule, which shows the error in the status, and starts over by itself.
    Brief,
    /// For commands: two minutes. The function shows the failures to the operator.
    Long(fn(String)),
}

/// Retries the requests to one server.
#[derive(Clone)]
pub struct Retrier {
    retries: Retries,
    has_responded: Arc<AtomicBool>,
    reported_at: Arc<Mutex<Option<Instant>>>,
}

impl Retrier {
    pub fn new(retries: Retries) -> Self {
        Retrier { retries, has_responded: Arc::default(), reported_at: Arc::default() }
    }

    /// Returns the retrier for requests that continue a transfer. Starting over would waste its
    /// progress, so even the schedule waits for the end of a short outage.
    pub fn for_transfer(&self) -> Self {
        match self.retries {
            Retries::Brief => Retrier { retries: Retries::Long(|message| warn!("{message}")), ..self.clone() },
            Retries::Long(_) => self.clone(),
        }
    }

    /// Repeats `attempt` until it succeeds or fails with a permanent error. If the retries run out,
    /// returns the last error.
    pub async fn run<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let began = Instant::now();
        let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        let mut first_failure = None;
        let mut attempts = 0;
        loop {
            let outcome = attempt().await;
            attempts += 1;
            if !matches!(outcome, Err(Error::S3 { source: S3Error::Unreachable { .. }, .. })) {
                self.has_responded.store(true, Ordering::Relaxed);
            }
            let error = match outcome {
                Err(error @ Error::S3 { source: S3Error::Unreachable { .. } | S3Error::Unavailable { .. }, .. }) => {
                    error
                }
                other => return other,
            };

            let waited = first_failure.get_or_insert_with(Instant::now).elapsed();
            let gives_up = match self.retries {
                // If the server has never responded, its address is probably wrong.
                Retries::Long(_) if self.has_responded.load(Ordering::Relaxed) => {
                    waited >= LONG && attempts >= LONG_ATTEMPTS_MIN
                }
                Retries::Long(_) | Retries::Brief => began.elapsed() >= BRIEF,
            };
            if gives_up {
                return Err(error);
            }
            self.report(&error);
            sleep(backoff.next_delay()).await;
        }
    }

    /// Tells the operator that a request is repeated.
    pub fn report(&self, error: &Error) {
        let Retries::Long(show) = self.retries else { return };
        let mut reported_at = self.reported_at.lock();
        if self.has_responded.load(Ordering::Relaxed) && reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            *reported_at = Some(Instant::now());
            show(format!("retrying: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a request outlasts an error of this duration.
    async fn outlasts(retrier: &Retrier, seconds: u64, error: fn() -> S3Error) -> bool {
        let end = Instant::now() + Duration::from_secs(seconds);
        let failure = || Error::S3 { operation: "read", url: String::new(), source: error() };
        retrier.run(|| async { if Instant::now() < end { Err(failure()) } else { Ok(()) } }).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_passing_faults_of_a_known_server_are_awaited() {
        let throttled = || S3Error::Unavailable { code: "SlowDown".to_owned() };
        let down = || S3Error::Unreachable { host: None, proxy: None, cause: "refused".to_owned() };
        let command = Retrier::new(Retries::Long(drop));
        assert!(!outlasts(&command, 2, down).await);
        assert!(outlasts(&command, 119, throttled).await && outlasts(&command, 119, down).await);
        assert!(!outlasts(&command, 130, throttled).await);
        assert!(!outlasts(&command, 1, || S3Error::of_response(hyper::StatusCode::FORBIDDEN, None)).await);

        let schedule = Retrier::new(Retries::Brief);
        assert!(!outlasts(&schedule, 2, throttled).await && outlasts(&schedule.for_transfer(), 119, down).await);
    }
}
