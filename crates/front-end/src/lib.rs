//! What the front ends of raftkv share: the limits, the metrics, and access to a [`Session`].
//!
//! ```text
//!   client port ─┬─▶ raftkv_http ───┐
//!                └─▶ raftkv_etcd ───┼─▶ Api::session ──▶ raftkv_store
//!   Redis port ────▶ raftkv_redis ──┘
//! ```
//!
//! Each front end translates one protocol into calls on a session. The first two also share
//! [`http`].

mod availability;
mod etcd_version;
pub mod http;
pub mod metrics;
pub mod monitor;
#[cfg(any(debug_assertions, feature = "testing"))]
mod testing;

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use raftkv_log::Rejection;
use raftkv_memory_budget::{Account, Budget};
use raftkv_net::{Connection, PortLimits};
use raftkv_store::{BackupEncoder, Caller, Login, Service, Session};

pub use self::availability::{Availability, Period, until_leaderless};
pub use self::etcd_version::{ETCD_VERSION, EtcdVersion};
use self::metrics::{Metrics, ProtocolLabel, RequestLabel, RequestMeasurement};

/// The upper limit of `--max-txn-ops`. The store rejects larger transactions.
pub const TXN_OPS_MAX: usize = raftkv_store::OPS_MAX;

/// The largest request body or Redis command of a client that has not logged in.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;

/// The entry point for requests of every protocol. It identifies callers, opens their sessions,
/// holds the limits and counts requests.
#[derive(Debug)]
pub struct Api {
    /// Front ends read only the member's status from it. Data access needs [`Api::session`].
    pub service: Service,
    pub availability: Arc<Availability>,
    pub metrics: Arc<Metrics>,
    pub limits: Limits,
    /// The port for Redis clients, once it is served.
    pub redis_port: OnceLock<u16>,
}

impl Api {
    pub fn new(service: Service, availability: Arc<Availability>, metrics: Arc<Metrics>, limits: Limits) -> Arc<Self> {
        Arc::new(Api { service, availability, metrics, limits, redis_port: OnceLock::new() })
    }

    /// Identifies a connection's client by its certificate.
    pub fn caller(&self, protocol: &'static str, connection: &Connection) -> io::Result<Caller> {
        let name = connection.client_name();
        let login = if self.limits.allows_certificate_login { name.map(Login::certificate) } else { None };
        let account = connection.account().clone();
        // Whether the client may use the store while authentication is off. A connection is exempt
        // if it came in at an address that requires no TLS.
        let has_open_access = name.is_some() || connection.is_exempt() || !self.limits.requires_certificate;
        Ok(Caller { protocol, address: connection.peer_addr()?, account, login, has_open_access })
    }

    /// Returns the operations available to `caller`.
    pub fn session<'a>(&'a self, caller: &'a Caller) -> Session<'a> {
        self.service.session(caller)
    }

    /// Waits for an election in progress. Returns `false` if this member knows no leader, and has
    /// become unavailable.
    pub async fn wait_for_leader(&self) -> bool {
        let mut leadership = self.service.watch_leadership();
        let period = self.availability.period();
        tokio::select! {
            biased;
            elected = leadership.wait_for(|now| now.leader.is_some()) => elected.is_ok(),
            () = period.until_unavailable() => false,
        }
    }

    /// Waits until this member is unavailable, and then fails to catch up within a request timeout.
    pub async fn until_cut_off(&self) {
        loop {
            self.availability.period().until_unavailable().await;
            if self.service.caught_up().await.is_err() {
                return;
            }
        }
    }

    /// Checks that there is a leader, that this member has caught up with it, and that its disk
    /// works. A failed check is an error. Returns `Ok(false)` if the member is a learner that waits
    /// for its promotion.
    pub async fn is_ready(&self) -> Result<bool, raftkv_store::Error> {
        if self.service.node_status().await?.wal.hung {
            return Err(raftkv_store::Error::NotApplied(Rejection::DiskHung));
        }
        self.service.caught_up().await?;
        // A rolling replacement must not continue while the new member is still a learner.
        let node = self.service.node_status().await?;
        Ok(node.members.iter().any(|member| member.id == node.id && (member.votes || member.stays_learner)))
    }

    /// Starts to measure a request.
    pub fn measure<'a>(
        &'a self,
        account: &'a Account,
        protocol: ProtocolLabel,
        label: RequestLabel<'a>,
    ) -> RequestMeasurement<'a> {
        self.metrics.requests.measure(account, protocol, label, Instant::now())
    }
}

/// Limits on client connections and requests.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The limits of each port, and the budget that all clients share.
    pub net: PortLimits,
    /// Whether only clients with a certificate get in while authentication is off.
    pub requires_certificate: bool,
    /// Whether the common name of a certificate identifies a user: `--tls-cert-login`.
    pub allows_certificate_login: bool,
    /// Whether Redis clients may delete all keys: `--redis-allow-flush`.
    pub allows_redis_flush: bool,
    /// Whether Redis clients may run Lua scripts: `--redis-scripts`.
    pub allows_redis_scripts: bool,
    /// The maximum number of operations in an etcd transaction: `--max-txn-ops`.
    pub txn_ops_max: usize,
    /// The version that etcd clients see: `--etcd-version`.
    pub etcd_version: EtcdVersion,
    /// The idle time after which an etcd watcher with `progress_notify` gets a notification.
    pub etcd_progress_interval: Duration,
    /// Whether the member runs as `raftkv etcd`.
    pub is_drop_in: bool,
    /// Encodes the snapshots that etcd clients download. With `None`, they get a raftkv backup.
    pub etcd_snapshot_encoder: Option<BackupEncoder>,
    /// From the end of one request to the end of the next one's headers. On expiry, the connection
    /// is closed.
    pub header_timeout: Duration,
    /// Between two chunks of a body. On expiry, the request gets 408.
    pub body_idle_timeout: Duration,
    /// From the first to the last chunk of a body. On expiry, the request gets 408.
    pub body_timeout: Duration,
    /// How long a client may leave an etcd stream unread, or an HTTP/2 ping unanswered. On expiry,
    /// the connection is closed.
    pub pause_timeout: Duration,
    /// How long `/readyz` and `/status` wait for the node.
    pub probe_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            net: PortLimits { budget: Budget::new(256 << 20), ..PortLimits::default() },
            requires_certificate: false,
            allows_certificate_login: true,
            allows_redis_flush: false,
            allows_redis_scripts: true,
            txn_ops_max: 128,
            etcd_version: EtcdVersion::default(),
            etcd_progress_interval: Duration::from_secs(10),
            is_drop_in: false,
            etcd_snapshot_encoder: None,
            header_timeout: Duration::from_secs(75),
            body_idle_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(60),
            pause_timeout: Duration::from_secs(300),
            probe_timeout: Duration::from_secs(1),
        }
    }
}
