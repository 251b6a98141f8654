//! Detects a long pause of the process. After such a pause, a port must not read from the
//! connections that were open before.
//!
//! A member cannot tell how long a request has waited in a socket. For example, a container is
//! paused, and a client sends a write, gives up, and retries it at another member. If the container
//! resumed minutes later and read that request, it would apply the write a second time.
//!
//! So the accept loop records a [`Heartbeat`] several times per second, and each socket checks the
//! heartbeat after every read. After a pause, the first task to run finds that the heartbeat is too
//! old. The accept loop then closes all connections, and starts a new heartbeat for new
//! connections.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_base::PROCESS_PAUSE_MAX;
use tokio::time::Instant;

/// The interval of the heartbeat. The length of a pause can be overestimated by up to this
/// interval.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The last time at which the accept loop of a port was running. Clones share it.
#[derive(Debug, Clone)]
pub struct Heartbeat(Arc<Mutex<Instant>>);

impl Heartbeat {
    pub fn start() -> Self {
        Heartbeat(Arc::new(Mutex::new(Instant::now())))
    }

    /// Records that the process is running. Returns false if this heartbeat has stopped.
    pub fn beat(&self) -> bool {
        let now = Instant::now();
        let is_alive = !self.has_stopped(now);
        if is_alive {
            *self.0.lock() = now;
        }
        is_alive
    }

    /// Returns whether the process was paused for longer than [`PROCESS_PAUSE_MAX`]. A heartbeat
    /// that has stopped never resumes.
    pub fn has_stopped(&self, now: Instant) -> bool {
        now.saturating_duration_since(*self.0.lock()) > PROCESS_PAUSE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The accept loop runs first after the pause. The sockets must still notice the pause.
    #[tokio::test(start_paused = true)]
    async fn stopped_heartbeat_does_not_resume() {
        let heartbeat = Heartbeat::start();
        tokio::time::advance(PROCESS_PAUSE_MAX + HEARTBEAT_INTERVAL).await;
        assert!(!heartbeat.beat());
        assert!(heartbeat.has_stopped(Instant::now()));
    }
}
