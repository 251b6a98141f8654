//! The metrics behind `/metrics`: client APIs, the store and the replicated log.
//!
//! Reading them never waits for the node or the disk. `docs/monitoring.md` describes each one.

mod process;
mod requests;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use prometheus_client::encoding::text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_kv::{AuditEvent, AuditOutcome};
use raftkv_log::metrics::{self as log, add};
use raftkv_net::PlainConnections;

use self::process::Process;
pub use self::process::resident_bytes;
pub use self::requests::{Measurement, Operation, Outcome, Protocol, Requests};

/// A gauge with one label.
type Labeled = Family<[(&'static str, &'static str); 1], Gauge>;

/// All metrics of one server.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub started: Instant,
    pub log: Arc<log::Metrics>,
    pub requests: Requests,
    pub memory_limit_bytes: Gauge,
    pub client_connections: Gauge,
    client_memory_bytes: Gauge,
    client_memory_limit_bytes: Gauge,
    client_evictions: Counter,
    pub plain_connections: PlainConnections,
    certificate_expiry: Labeled,
    login_failures: Counter,
    audit_events: Family<[(&'static str, &'static str); 2], Counter>,
    pub redis_connections: Gauge,
    pub applied_index: Gauge,
    pub store_keys: Gauge,
    pub store_revision: Gauge,
    store_size_bytes: Gauge,
    store_quota_bytes: Gauge,
    leases: Gauge,
    watchers: Gauge,
    watchers_canceled: Counter,
    member_id: Gauge,
    is_leader: Gauge,
    /// It has the name that etcd tools expect.
    has_leader: Gauge,
    process: Process,
}

impl Metrics {
    /// Adds these metrics to `registry`, which has those of the server's other parts.
    pub fn new(mut registry: Registry) -> Self {
        let has_leader = add(&mut registry, "etcd_server_has_leader", "1 if this member knows a leader");
        let process = Process::new(&mut registry);
        let to = registry.sub_registry_with_prefix("raftkv");
        let build: Labeled = add(to, "build_info", "Always 1, with the version as a label");
        build.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
        let requests = Requests::default();
        to.register_collector(Box::new(requests.clone()));
        Metrics {
            started: Instant::now(),
            log: Arc::new(log::Metrics::new(to)),
            requests,
            memory_limit_bytes: add(to, "memory_limit_bytes", "The detected memory limit, or --memory-bytes"),
            client_connections: add(to, "client_connections", "Open client connections"),
            client_memory_bytes: add(
                to,
                "client_memory_bytes",
                "Memory for connections, requests, responses and watchers",
            ),
            client_memory_limit_bytes: add(to, "client_memory_limit_bytes", "The value of --client-memory-bytes"),
            client_evictions: add(to, "client_evictions", "Connections closed because clients used too much memory"),
            plain_connections: PlainConnections {
                open: add(to, "tls_plain_connections", "Open plain connections that --allow-plain permits"),
                accepted: add(
                    to,
                    "tls_plain_connections_accepted",
                    "Plain connections that --allow-plain has permitted",
                ),
            },
            certificate_expiry: add(
                to,
                "tls_certificate_expiry_timestamp_seconds",
                "Unix time at which a certificate in use ends",
            ),
            audit_events: add(to, "audit_events", "Events of the audit log, by kind and outcome"),
            login_failures: add(to, "login_failures", "Logins with a wrong user name or password"),
            redis_connections: add(to, "redis_connections", "Open Redis connections"),
            applied_index: add(to, "raft_applied_index", "Highest index applied by the store"),
            store_keys: add(to, "store_keys", "Keys in the store"),
            store_revision: add(to, "store_revision", "Revision of the store"),
            store_size_bytes: add(to, "store_size_bytes", "Size of the store, as it counts for the quota"),
            store_quota_bytes: add(to, "store_quota_bytes", "Size above which this member rejects writes"),
            leases: add(to, "leases", "Leases in the store"),
            watchers: add(to, "watchers", "Watchers that this member serves"),
            watchers_canceled: add(to, "watchers_canceled", "Watchers that needed changes beyond --history-bytes"),
            member_id: add(to, "member_id", "ID of this member"),
            is_leader: add(to, "raft_is_leader", "1 if this member is the leader"),
            has_leader,
            process,
            registry,
        }
    }

    /// Updates the metrics of the store and its service.
    pub fn record_service(&self, service: &raftkv_kv::Service) {
        let stats = service.stats();
        self.member_id.set(service.id().cast_signed());
        self.is_leader.set((service.leadership().leader == service.id()).into());
        self.applied_index.set(stats.applied.cast_signed());
        self.store_keys.set(stats.keys as i64);
        self.store_revision.set(stats.revision.cast_signed());
        self.store_size_bytes.set(stats.size_bytes.cast_signed());
        self.store_quota_bytes.set(service.quota_bytes().try_into().unwrap_or(i64::MAX));
        self.leases.set(stats.leases as i64);
        self.watchers.set(stats.watchers as i64);
        for ((event, outcome), count) in service.audit_counts() {
            let labels = [("event", event.name()), ("outcome", outcome.name())];
            self.audit_events.get_or_create(&labels).inner().store(count, Ordering::Relaxed);
            if (event, outcome) == (AuditEvent::Login, AuditOutcome::Denied) {
                self.login_failures.inner().store(count, Ordering::Relaxed);
            }
        }
        self.watchers_canceled.inner().store(stats.canceled_watchers, Ordering::Relaxed);
    }

    /// Updates the metrics of the clients' memory.
    pub fn record_budget(&self, budget: &raftkv_net::Budget) {
        self.client_memory_bytes.set(budget.used_bytes() as i64);
        self.client_memory_limit_bytes.set(budget.bytes_max() as i64);
        self.client_evictions.inner().store(budget.evictions(), Ordering::Relaxed);
    }

    /// Records when a certificate ends.
    pub fn record_expiry(&self, certificate: &'static str, unix_seconds: i64) {
        self.certificate_expiry.get_or_create(&[("certificate", certificate)]).set(unix_seconds);
    }

    /// Returns the metrics in the Prometheus text format.
    pub fn encode(&self) -> String {
        self.has_leader.set((self.log.raft_leader.get() != 0).into());
        self.process.update();
        let mut encoded = String::new();
        text::encode(&mut encoded, &self.registry).expect("writing to a String succeeds");
        to_text_format(&encoded)
    }
}

/// Converts OpenMetrics, the only text that the library writes, to the format that all scrapers read.
///
/// OpenMetrics omits `_total` in the `HELP` and `TYPE` lines of a counter. A parser of the Prometheus
/// format would take its samples for another metric, without a type or a description.
fn to_text_format(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        if let Some(name) = lines.peek().and_then(|next| next.strip_prefix("# TYPE ")?.strip_suffix(" counter\n")) {
            let total = format!("{name}_total");
            text += &line.replacen(name, &total, 1);
            text += &format!("# TYPE {total} counter\n");
            lines.next();
        } else if !line.starts_with("# UNIT ") && line != "# EOF\n" {
            text += line;
        }
    }
    text
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new(Registry::default())
    }
}

#[cfg(test)]
mod tests {
    use raftkv_log::metrics::Peer;

    use super::*;

    #[test]
    fn counter_is_described_under_its_full_name() {
        let expected = "\n# HELP raftkv_wal_written_bytes_total Bytes written to the log.\n\
                        # TYPE raftkv_wal_written_bytes_total counter\n\
                        raftkv_wal_written_bytes_total 0\n";
        let text = Metrics::default().encode();
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn servers_in_one_process_have_separate_metrics() {
        let (one, other) = (Metrics::default(), Metrics::default());
        one.log.raft_term.set(7);
        one.log.peer_sent_bytes.get_or_create(&Peer { peer: 2 }).inc_by(10);
        assert!(one.encode().contains("raftkv_raft_term 7\n"));
        assert!(one.encode().contains("raftkv_peer_sent_bytes_total{peer=\"2\"} 10\n"));
        assert!(other.encode().contains("raftkv_raft_term 0\n"));
    }
}
