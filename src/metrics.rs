//! The metrics behind `/metrics`: client APIs, the store and the replicated log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::{self as log, add};
use raftkv_net::PlainConnections;

use crate::logs;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct HttpLabels {
    pub method: &'static str,
    pub status: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct GrpcLabels {
    pub method: &'static str,
    pub code: &'static str,
}

/// All metrics of one server.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub log: Arc<log::Metrics>,
    pub http_requests: Family<HttpLabels, Counter>,
    pub grpc_requests: Family<GrpcLabels, Counter>,
    pub client_connections: Gauge,
    client_memory_bytes: Gauge,
    client_memory_limit_bytes: Gauge,
    client_evictions: Counter,
    pub plain_connections: PlainConnections,
    certificate_expiry: Family<[(&'static str, &'static str); 1], Gauge>,
    pub redis_commands: Counter,
    pub redis_connections: Gauge,
    pub applied_index: Gauge,
    pub store_keys: Gauge,
    pub store_revision: Gauge,
    watchers_canceled: Counter,
    /// These two use the names that etcd tools expect.
    has_leader: Gauge,
    resident_bytes: Gauge,
}

impl Metrics {
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let has_leader = add(&mut registry, "etcd_server_has_leader", "1 if this member knows a leader");
        let resident_bytes = add(&mut registry, "process_resident_memory_bytes", "Memory in use, or 0 if unknown");
        let to = registry.sub_registry_with_prefix("raftkv");
        to.register("log_lines_dropped", "Log lines dropped because stderr was not read", logs::DROPPED.clone());
        Metrics {
            log: Arc::new(log::Metrics::new(to)),
            http_requests: add(to, "http_requests", "HTTP requests served"),
            grpc_requests: add(to, "grpc_requests", "gRPC calls served; a stream counts when it opens"),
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
                "tls_certificate_expiry_seconds",
                "Unix time at which a certificate in use ends",
            ),
            redis_commands: add(to, "redis_commands", "Redis commands served"),
            redis_connections: add(to, "redis_connections", "Open Redis connections"),
            applied_index: add(to, "raft_applied_index", "Highest index applied by the store"),
            store_keys: add(to, "store_keys", "Keys in the store"),
            store_revision: add(to, "store_revision", "Revision of the store"),
            watchers_canceled: add(to, "watchers_canceled", "Watchers that needed changes beyond --history-bytes"),
            has_leader,
            resident_bytes,
            registry,
        }
    }

    /// Updates the gauges of the store.
    pub fn record_store(&self, stats: raftkv_kv::StoreStats) {
        self.applied_index.set(stats.applied.cast_signed());
        self.store_keys.set(stats.keys as i64);
        self.store_revision.set(stats.revision.cast_signed());
        self.watchers_canceled.inner().store(stats.canceled_watchers, Ordering::Relaxed);
    }

    /// Updates the metrics of the clients' memory.
    pub fn record_budget(&self, budget: &raftkv_kv::Budget) {
        self.client_memory_bytes.set(budget.used_bytes() as i64);
        self.client_memory_limit_bytes.set(budget.bytes_max() as i64);
        self.client_evictions.inner().store(budget.evictions(), Ordering::Relaxed);
    }

    /// Records when a certificate ends.
    pub fn record_expiry(&self, certificate: &'static str, unix_seconds: i64) {
        self.certificate_expiry.get_or_create(&[("certificate", certificate)]).set(unix_seconds);
    }

    /// Returns the metrics in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        self.has_leader.set((self.log.raft_leader.get() != 0).into());
        self.resident_bytes.set(resident_bytes().unwrap_or(0));
        let mut encoded = String::new();
        text::encode(&mut encoded, &self.registry).expect("writing to a String succeeds");
        encoded
    }
}

/// Returns the resident memory of this process. Available on Linux only.
fn resident_bytes() -> Option<i64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(size.trim().strip_suffix(" kB")?.parse::<i64>().ok()? * 1024)
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new()
    }
}

#[cfg(test)]
mod tests {
    use raftkv_log::metrics::Peer;

    use super::*;

    #[test]
    fn servers_in_one_process_have_separate_metrics() {
        let (one, other) = (Metrics::new(), Metrics::new());
        one.log.raft_term.set(7);
        one.log.peer_sent_bytes.get_or_create(&Peer { peer: 2 }).inc_by(10);
        assert!(one.encode().contains("raftkv_raft_term 7\n"));
        assert!(one.encode().contains("raftkv_peer_sent_bytes_total{peer=\"2\"} 10\n"));
        assert!(other.encode().contains("raftkv_raft_term 0\n"));
    }
}
