//! The calls of the etcd API by method and status code, under the names that etcd exports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::series::{Labels, family};
use super::{counter, gauge};

/// Go's names for the status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The upper bounds of etcd's latency buckets.
const BOUNDS_SECONDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The metrics of a fixed set of methods, so that a client cannot create time series.
#[derive(Debug)]
pub struct GrpcMetrics(BTreeMap<&'static str, Arc<GrpcMethod>>);

impl GrpcMetrics {
    pub(super) fn new(methods: impl Iterator<Item = GrpcMethod>) -> Self {
        GrpcMetrics(methods.map(|method| (method.path, Arc::new(method))).collect())
    }

    pub fn method(&self, path: &str) -> Option<&Arc<GrpcMethod>> {
        self.0.get(path)
    }

    /// Adds the current values to the registry of one scrape.
    pub(super) fn sample(&self, to: &mut Registry) {
        let methods = || self.0.values();
        let mut by_method = |name, help, count: fn(&GrpcMethod) -> &Counter| {
            family(to, name, help, methods().map(|method| (method.labels(), count(method).clone())));
        };
        by_method("grpc_server_started", "gRPC calls started", |method| &method.started);
        by_method("grpc_server_msg_received", "gRPC messages received", |method| &method.received);
        by_method("grpc_server_msg_sent", "gRPC messages sent", |method| &method.sent);
        family(to, "grpc_server_handled", "gRPC calls completed", methods().flat_map(|method| method.by_code()));

        let used = methods().filter(|method| method.started.get() > 0);
        let latencies = used.filter_map(|method| Some((method.labels(), method.latency.clone()?)));
        family(to, "grpc_server_handling_seconds", "Duration of a gRPC call", latencies);

        let received_bytes = methods().map(|method| method.received_bytes.get()).sum();
        counter(to, "etcd_network_client_grpc_received_bytes", "Bytes received from gRPC clients", received_bytes);
        let sent_bytes = methods().map(|method| method.sent_bytes.get()).sum();
        counter(to, "etcd_network_client_grpc_sent_bytes", "Bytes sent to gRPC clients", sent_bytes);
        if let Some(watch) = self.method("/etcdserverpb.Watch/Watch") {
            gauge(to, "etcd_debugging_mvcc_watch_stream_total", "Open watch streams", watch.open_calls());
        }
    }
}

/// The metrics of one method.
#[derive(Debug, Default)]
pub struct GrpcMethod {
    path: &'static str,
    kind: &'static str,
    pub started: Counter,
    pub received: Counter,
    pub received_bytes: Counter,
    pub sent: Counter,
    pub sent_bytes: Counter,
    /// The calls that have ended, indexed by their status code.
    handled: [Counter; CODES.len()],
    latency: Option<Histogram>,
}

impl GrpcMethod {
    /// `path` has the form `/service/method`, and `kind` is the label `grpc_type`.
    pub fn new(path: &'static str, kind: &'static str, is_timed: bool) -> Self {
        GrpcMethod { path, kind, latency: is_timed.then(|| Histogram::new(BOUNDS_SECONDS)), ..GrpcMethod::default() }
    }

    /// Counts a call that has ended with a gRPC status code.
    pub fn record_end(&self, code: usize, duration: Duration) {
        self.handled[code].inc();
        if let Some(latency) = &self.latency {
            latency.observe(duration.as_secs_f64());
        }
    }

    fn open_calls(&self) -> u64 {
        self.started.get().saturating_sub(self.handled.iter().map(Counter::get).sum())
    }

    fn labels(&self) -> Labels {
        let (service, method) = self.path[1..].split_once('/').expect("the path has a service and a method");
        vec![("grpc_method", method.into()), ("grpc_service", service.into()), ("grpc_type", self.kind.into())]
    }

    /// Returns the number of ended calls for each status code. Zeros are included, because PromQL's
    /// `rate` misses the first increase of a new series.
    fn by_code(&self) -> impl Iterator<Item = (Labels, Counter)> {
        let labels = CODES.iter().map(|&code| [vec![("grpc_code", code.into())], self.labels()].concat());
        labels.zip(self.handled.clone())
    }
}
