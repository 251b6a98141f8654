//! Collects the slow requests until the monitor logs them.

use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A finished request, as the log shows it. It contains no values and no credentials.
#[derive(Debug)]
pub struct LoggedRequest {
    pub protocol: &'static str,
    pub name: &'static str,
    /// The leading segments of the key, or an empty string.
    pub key: String,
    pub address: Option<SocketAddr>,
    /// The user of the connection, or an empty string.
    pub user: String,
    pub outcome: &'static str,
    pub started: Instant,
    pub duration: Duration,
}

impl fmt::Display for LoggedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LoggedRequest { protocol, name, key, address, user, outcome, duration, .. } = self;
        write!(f, "{name}")?;
        if !key.is_empty() {
            write!(f, " \"{key}\"")?;
        }
        if let Some(address) = address {
            write!(f, " from {address}")?;
        }
        if !user.is_empty() {
            write!(f, " as {user:?}")?;
        }
        write!(f, " ({protocol}, {outcome}) in {duration:.1?}")
    }
}

/// The slow requests since the last line in the log.
#[derive(Debug)]
pub struct SlowRequests {
    /// A request that takes longer than this is slow. `--slow-request-threshold` sets it.
    pub threshold: Duration,
    /// The number of slow requests, and the slowest of them.
    found: Mutex<Option<(u64, LoggedRequest)>>,
}

impl Default for SlowRequests {
    fn default() -> Self {
        SlowRequests { threshold: Duration::MAX, found: Mutex::default() }
    }
}

impl SlowRequests {
    /// Counts a slow request. Calls `describe` only if this request is the slowest so far.
    pub(super) fn add(&self, duration: Duration, describe: impl FnOnce() -> LoggedRequest) {
        let mut found = self.found.lock();
        *found = Some(match found.take() {
            Some((count, slowest)) if slowest.duration >= duration => (count + 1, slowest),
            Some((count, _)) => (count + 1, describe()),
            None => (1, describe()),
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.found.lock().is_none()
    }

    /// Returns the number of slow requests and the slowest of them, and resets the count.
    pub(crate) fn take(&self) -> Option<(u64, LoggedRequest)> {
        self.found.lock().take()
    }
}
