//! Decides for all protocols whether this member should have clients.
//!
//! A member becomes *unavailable* when it has no leader or lags behind its cluster for [`GRACE`].
//! The member is available again once it has caught up. Meanwhile, each front end makes its clients
//! fail over to another member:
//!
//! | Clients | While the member is unavailable |
//! |---|---|
//! | Redis | Connections end, and new ones get no data. |
//! | `/v1` watches, requests that require a leader | They end, and new ones are rejected. |
//! | gRPC | The HTTP/2 handshake waits, from the start until the member has first caught up. |
//!
//! Other requests are always served. They wait for a leader if they need one. A lease keep-alive
//! stream that requires a leader ends only when the member has no leader, because a member that
//! merely lags can still renew leases.

use std::sync::Arc;
use std::time::Duration;

use raftkv_store::Service;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// How long a member keeps its clients without a leader. A normal election is shorter.
const GRACE: Duration = Duration::from_secs(2);

/// The interval between read barriers while the member is available. A *read barrier* waits until
/// the member has applied every acknowledged write, so it fails on a member that lags.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a failed read barrier.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A span of time in which the member's availability does not change.
#[derive(Debug, Clone)]
pub struct Period {
    pub is_available: bool,
    /// Cancelled when the availability changes.
    pub ended: CancellationToken,
}

impl Period {
    /// Waits until the member is unavailable.
    pub async fn until_unavailable(&self) {
        if self.is_available {
            self.ended.cancelled().await;
        }
    }
}

/// Tells the front ends whether the member is available.
#[derive(Debug)]
pub struct Availability {
    period: watch::Sender<Period>,
    /// Cancelled when the member has caught up for the first time.
    pub(crate) caught_up_once: CancellationToken,
}

impl Availability {
    /// Spawns a task that tracks the availability of a member that has just started.
    pub fn track(service: Service) -> Arc<Self> {
        let availability = Availability::new();
        let tracked = availability.clone();
        tokio::spawn(async move { tracked.run(&service).await });
        availability
    }

    pub(crate) fn new() -> Arc<Self> {
        // A member starts as available, so that requests wait for the first election instead of
        // failing.
        let period = watch::Sender::new(Period { is_available: true, ended: CancellationToken::new() });
        Arc::new(Availability { period, caught_up_once: CancellationToken::new() })
    }

    pub fn period(&self) -> Period {
        self.period.borrow().clone()
    }

    /// Whether the member has not yet caught up with its cluster since its start.
    pub fn is_starting(&self) -> bool {
        !self.caught_up_once.is_cancelled()
    }

    /// Waits until the member has caught up with its cluster for the first time.
    pub async fn until_started(&self) {
        self.caught_up_once.cancelled().await;
    }

    /// Starts a new period whenever the availability changes. Returns when the log stops.
    async fn run(&self, service: &Service) {
        let mut is_available = timeout(GRACE, until_caught_up(service)).await.is_ok();
        loop {
            if !is_available {
                if self.is_starting() {
                    info!("waiting to catch up with the cluster before serving watches and Redis clients");
                } else {
                    warn!(
                        "this member has had no leader or has lagged behind for {GRACE:?}; closing watches and \
                         Redis connections, so that clients fail over"
                    );
                }
                self.begin_period(false);
                until_caught_up(service).await;
                info!("caught up with the cluster: serving all clients");
                self.begin_period(true);
            }
            self.caught_up_once.cancel();

            tokio::select! {
                biased;
                () = until_leaderless(service) => {}
                () = until_behind(service) => {}
            }
            if service.watch_leadership().has_changed().is_err() {
                return;
            }
            is_available = false;
        }
    }

    fn begin_period(&self, is_available: bool) {
        let previous = self.period.send_replace(Period { is_available, ended: CancellationToken::new() });
        previous.ended.cancel();
    }
}

/// Waits until a read barrier succeeds, which means that the member has applied every acknowledged
/// write.
async fn until_caught_up(service: &Service) {
    while service.caught_up().await.is_err() {
        sleep(RETRY_DELAY).await;
    }
}

/// Waits until the member has had no leader for 2 s, or its log has stopped.
pub async fn until_leaderless(service: &Service) {
    let mut leadership = service.watch_leadership();
    while leadership.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let elected = timeout(GRACE, leadership.wait_for(|now| now.leader.is_some()));
        if !matches!(elected.await, Ok(Ok(_))) {
            return;
        }
    }
}

/// Waits until a read barrier fails, and none succeeds within [`GRACE`]. Watching the leader is not
/// enough, because a member with a full or hung disk still gets heartbeats.
async fn until_behind(service: &Service) {
    loop {
        sleep(CHECK_INTERVAL).await;
        if service.caught_up().await.is_err() && timeout(GRACE, until_caught_up(service)).await.is_err() {
            return;
        }
    }
}
