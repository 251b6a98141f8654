//! Connection limits and timeouts.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use raftkv_memory_budget::Budget;

use super::timeout_scale::TimeoutScale;

/// Limits on the clients of one port.
#[derive(Debug, Clone)]
pub struct PortLimits {
    /// The maximum number of open connections. At the limit, a new client replaces an
    /// unauthenticated connection, or a connection of the user with the most connections. Without
    /// authentication, the new client gets an error instead of waiting in the listen queue.
    pub connections_max: usize,
    /// Counts the connections that were rejected or replaced at that limit. Clones share it.
    pub rejections: Counter,
    /// The memory for all connections. Clones of these limits share it. By default it is unlimited.
    pub budget: Arc<Budget>,
    /// The maximum time from a connection's start to the end of its TLS handshake.
    pub handshake_timeout: Duration,
    /// A client that reads nothing of its response for this long is disconnected.
    pub write_timeout: Duration,
    /// How long a client may keep sending after the server has closed its side. Closing earlier
    /// would reset the connection, and the reset can overtake the response.
    pub linger_timeout: Duration,
}

impl PortLimits {
    /// Returns the limits of a peer port.
    pub fn for_peers(connections_max: usize, scale: TimeoutScale) -> Self {
        let defaults = PortLimits::default();
        let handshake_timeout = scale.apply(defaults.handshake_timeout);
        let write_timeout = scale.apply(defaults.write_timeout);
        PortLimits { connections_max, handshake_timeout, write_timeout, ..defaults }
    }
}

impl Default for PortLimits {
    fn default() -> Self {
        PortLimits {
            connections_max: 12_000,
            rejections: Counter::default(),
            budget: Budget::unlimited(),
            handshake_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(30),
            linger_timeout: Duration::from_secs(1),
        }
    }
}
