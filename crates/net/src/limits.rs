//! Connection limits and timeouts.

use std::time::Duration;

/// Limits on the clients of one port.
#[derive(Debug, Clone)]
pub struct PortLimits {
    /// The maximum number of open connections. Further clients are rejected, so that they get an
    /// error instead of waiting in the listen queue. A port with TLS first closes the oldest
    /// connection that is not [authenticated](crate::Connection::set_authenticated).
    pub connections_max: usize,
    /// From a connection's start to the end of its TLS handshake.
    pub handshake_timeout: Duration,
    /// A client that reads nothing of its response for this long is disconnected.
    pub write_timeout: Duration,
    /// How long a client may keep sending after the server has closed its side. Closing earlier
    /// would reset the connection, and the reset can overtake the response.
    pub linger_timeout: Duration,
}

impl Default for PortLimits {
    fn default() -> Self {
        PortLimits {
            connections_max: 10_000,
            handshake_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(30),
            linger_timeout: Duration::from_secs(1),
        }
    }
}
