//! The metrics behind `/metrics`: client APIs, the store and the replicated log.
//!
//! A scrape waits only for the *verdict*, the health assessment that `raftkv status` shows. The
//! verdict takes a call to each peer, so the wait is limited to 500 ms. `docs/monitoring.md`
//! describes each metric.

mod etcd;
mod grpc;
mod process;
mod requests;
mod series;
mod slow_requests;
mod subject;
mod verdict;

use std::sync::Arc;
use std::time::Instant;

use prometheus_client::encoding::text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::{self as log, add};
use raftkv_net::PlainConnections;
use raftkv_store::{AuditEvent, AuditOutcome, Service};

pub use self::grpc::{GrpcMethod, GrpcMetrics};
pub use self::requests::{Operation, OutcomeLabel, ProtocolLabel, RequestLabel, RequestMeasurement, Requests};
pub use self::subject::Subject;
pub use self::verdict::VerdictCache;
use crate::Api;

/// A gauge with one label.
type Labeled = Family<[(&'static str, &'static str); 1], Gauge>;

/// The metrics that a server updates as it runs.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub started: Instant,
    pub log: Arc<log::Metrics>,
    pub requests: Requests,
    /// `None` unless the member exports etcd's metrics.
    pub grpc: Option<GrpcMetrics>,
    pub memory_limit_bytes: Gauge,
    pub defragmentations: Counter,
    pub client_connections: Gauge,
    pub plain_connections: PlainConnections,
    certificate_expiry: Labeled,
    pub redis_connections: Gauge,
    pub verdict: VerdictCache,
}

impl Metrics {
    /// Adds these metrics to `registry`, which has those of the server's other parts.
    pub fn new(mut registry: Registry) -> Self {
        process::add_start_time(&mut registry);
        let to = registry.sub_registry_with_prefix("raftkv");
        let build: Labeled = add(to, "build_info", "Always 1, with the version as a label");
        build.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
        Metrics {
            started: Instant::now(),
            log: Arc::new(log::Metrics::new(to)),
            requests: Requests::default(),
            grpc: None,
            memory_limit_bytes: add(to, "memory_limit_bytes", "The detected memory limit, or --memory-bytes"),
            defragmentations: add(to, "memory_defragmentations", "Completed memory defragmentation passes"),
            client_connections: add(to, "client_connections", "Open client connections"),
            plain_connections: PlainConnections {
                open: add(to, "tls_plaintext_connections", "Open plaintext connections that --allow-plain permits"),
                accepted: add(
                    to,
                    "tls_plaintext_connections_accepted",
                    "Plaintext connections that --allow-plain has permitted",
                ),
            },
            certificate_expiry: add(
                to,
                "tls_certificate_expiry_timestamp_seconds",
                "Unix time at which a certificate in use expires",
            ),
            redis_connections: add(to, "redis_connections", "Open Redis connections"),
            verdict: VerdictCache::default(),
            registry,
        }
    }

    /// Also exports etcd's metrics, including those of these methods.
    pub fn with_etcd(self, methods: impl Iterator<Item = GrpcMethod>) -> Self {
        Metrics { grpc: Some(GrpcMetrics::new(methods)), ..self }
    }

    /// Records when a certificate expires.
    pub fn record_expiry(&self, certificate: &'static str, unix_seconds: i64) {
        self.certificate_expiry.get_or_create(&[("certificate", certificate)]).set(unix_seconds);
    }

    /// Returns these metrics in the Prometheus text format. [`scrape`] adds the sampled ones.
    pub fn encode(&self) -> String {
        let mut requests = Registry::with_prefix("raftkv");
        self.requests.sample(&mut requests);
        to_text_format(&self.registry) + &to_text_format(&requests)
    }
}

/// Returns the body of `/metrics`. Values that other parts of the server keep are sampled now.
pub async fn scrape(api: &Api) -> String {
    let verdict = api.metrics.verdict.get().await;
    let mut sampled = Registry::default();
    // etcd tools expect this metric, so it is exported even without `--etcd-metrics`.
    let has_leader = api.metrics.log.raft_leader.get() != 0;
    gauge(&mut sampled, "etcd_server_has_leader", "1 if this member has a leader", has_leader);
    if let Some(grpc) = &api.metrics.grpc {
        etcd::sample(&mut sampled, api);
        grpc.sample(&mut sampled);
    }
    process::sample(&mut sampled);

    let to = sampled.sub_registry_with_prefix("raftkv");
    let budget = &api.limits.net.budget;
    gauge(to, "client_memory_bytes", "Memory for connections, requests, responses and watchers", budget.used_bytes());
    gauge(to, "client_memory_limit_bytes", "The value of --client-memory-bytes", budget.bytes_max());
    counter(to, "client_evictions", "Connections closed because clients used too much memory", budget.evictions());
    let rejections = api.limits.net.rejections.get();
    counter(to, "client_connections_rejected", "Connections rejected or closed at the connection limit", rejections);
    sample_service(to, &api.service);
    sample_audit_events(to, api);
    if let Some(cached) = verdict {
        verdict::sample(to, cached.verdict.as_ref());
    }
    api.metrics.encode() + &to_text_format(&sampled)
}

fn sample_service(to: &mut Registry, service: &Service) {
    let stats = service.stats();
    gauge(to, "member_id", "ID of this member", service.id().0.cast_signed());
    gauge(to, "raft_is_leader", "1 if this member is the leader", service.leadership().leader == Some(service.id()));
    gauge(to, "raft_applied_index", "Index of the last applied raft entry", stats.applied);
    gauge(to, "store_keys", "Keys in the store", stats.keys);
    gauge(to, "store_revision", "Revision of the store", stats.revision);
    gauge(to, "store_size_bytes", "Store size that counts toward the quota", stats.size_bytes);
    gauge(to, "store_quota_bytes", "Store size above which this member rejects writes", service.quota_bytes());
    gauge(to, "leases", "Leases in the store", stats.leases);
    gauge(to, "watchers", "Watchers that this member serves", stats.watchers);
    counter(
        to,
        "watchers_canceled",
        "Watchers canceled because they fell behind by more than --history-bytes",
        stats.canceled_watchers,
    );

    let parts: Labeled = add(to, "memory_bytes", "Memory that counts toward the memory limit, by purpose");
    if let Some(memory) = service.memory() {
        for (part, bytes) in memory.parts().into_iter().chain([("others", memory.others_bytes)]) {
            parts.get_or_create(&[("part", part)]).set(bytes.cast_signed());
        }
    }
}

fn sample_audit_events(to: &mut Registry, api: &Api) {
    let audit_events: Family<[(&str, &str); 2], Counter> =
        add(to, "audit_events", "Audit log events, by kind and outcome");
    let login_failures: Counter = add(to, "login_failures", "Logins with a wrong user name or password");
    for ((event, outcome), count) in api.service.audit_counts() {
        audit_events.get_or_create(&[("event", event.name()), ("outcome", outcome.name())]).inc_by(count);
        if (event, outcome) == (AuditEvent::Login, AuditOutcome::Denied) {
            login_failures.inc_by(count);
        }
    }
    for (outcome, count) in api.metrics.log.peer_changes.lock().iter() {
        audit_events.get_or_create(&[("event", AuditEvent::Member.name()), ("outcome", outcome)]).inc_by(*count);
    }
}

/// Adds a gauge with a fixed value, which is capped at `i64::MAX`.
fn gauge(to: &mut Registry, name: &str, help: &str, value: impl TryInto<i64>) {
    add::<Gauge>(to, name, help).set(value.try_into().unwrap_or(i64::MAX));
}

fn counter(to: &mut Registry, name: &str, help: &str, value: u64) {
    add::<Counter>(to, name, help).inc_by(value);
}

/// Encodes a registry in the Prometheus text format, which all scrapers read. `prometheus_client`
/// writes only OpenMetrics text, so this function converts its output.
///
/// OpenMetrics omits `_total` in the `HELP` and `TYPE` lines of a counter. A parser of the
/// Prometheus format would then treat the counter's samples as a separate metric, without a type or
/// a description.
fn to_text_format(registry: &Registry) -> String {
    let mut open_metrics = String::new();
    text::encode(&mut open_metrics, registry).expect("writing to a String succeeds");
    let mut text = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        // A `HELP` line belongs to a counter if the `TYPE` line after it says so.
        let counter_name = lines.peek().and_then(|next| next.strip_prefix("# TYPE ")?.strip_suffix(" counter\n"));
        if let Some(name) = counter_name {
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftkv_log::metrics::PeerLabel;

    use super::*;

    #[test]
    fn counter_is_described_under_its_full_name() {
        let expected = "\n# HELP raftkv_wal_written_bytes_total Bytes written to the WAL.\n\
                        # TYPE raftkv_wal_written_bytes_total counter\n\
                        raftkv_wal_written_bytes_total 0\n";
        let text = Metrics::default().encode();
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn first_request_creates_its_operations_series() {
        let metrics = Metrics::default();
        let started = Instant::now() - Duration::from_secs(3);
        let account = raftkv_memory_budget::Budget::unlimited().open();
        metrics
            .requests
            .measure(&account, ProtocolLabel::Redis, Operation::Put.into(), started)
            .conclude(OutcomeLabel::Ok);
        let text = metrics.encode();
        for series in [
            r#"raftkv_requests_total{protocol="redis",operation="put",outcome="ok"} 1"#,
            r#"raftkv_requests_total{protocol="redis",operation="put",outcome="unknown"} 0"#,
            r#"raftkv_request_duration_seconds_bucket{le="2.5",protocol="redis",operation="put"} 0"#,
            r#"raftkv_request_duration_seconds_bucket{le="10.0",protocol="redis",operation="put"} 1"#,
        ] {
            assert!(text.contains(series), "{series} is not in {text}");
        }
        assert!(!text.contains(r#"operation="get""#), "{text}");
    }

    #[test]
    fn servers_in_one_process_have_separate_metrics() {
        let one = Metrics::default();
        let other = Metrics::default();
        one.log.raft_term.set(7);
        one.log.peer_sent_bytes.get_or_create(&PeerLabel { peer: 2 }).inc_by(10);
        assert!(one.encode().contains("raftkv_raft_term 7\n"));
        assert!(one.encode().contains("raftkv_peer_sent_bytes_total{peer=\"2\"} 10\n"));
        assert!(other.encode().contains("raftkv_raft_term 0\n"));
    }
}
