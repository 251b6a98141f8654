//! Connection limits and timeouts.

use std::time::Duration;

/// Limits on the clients of one port.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The maximum number of open connections. Further clients are rejected, so that they get an
    /// error instead of waiting in the listen queue.
    pub connections_max: usize,
    /// A client that reads nothing of its response for this long is disconnected.
    pub write_timeout: Duration,
    /// How long a client may keep sending after the server has closed its side. Closing earlier
    /// would reset the connection, and the reset can overtake the response.
    pub linger_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections_max: 10_000,
            write_timeout: Duration::from_secs(30),
            linger_timeout: Duration::from_secs(1),
        }
    }
}
