//! Counts and times the client requests of all protocols.
//!
//! Labels are enums that index a table of atomics. A request therefore needs no lock, hash or
//! allocation, and a client cannot create time series.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use strum::VariantArray;

/// The front end that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum Protocol {
    Http,
    /// gRPC and the JSON gateway.
    Etcd,
    Redis,
}

impl Protocol {
    /// Returns the value of the label `protocol`.
    fn label(self) -> &'static str {
        match self {
            Protocol::Http => "http",
            Protocol::Etcd => "etcd",
            Protocol::Redis => "redis",
        }
    }
}

/// What a request does, in the same terms for all protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum Operation {
    Get,
    List,
    Put,
    Delete,
    Txn,
    Lease,
    Watch,
    Lock,
    Compact,
    Backup,
    Members,
    Auth,
    Status,
    Other,
}

impl Operation {
    /// Returns the value of the label `operation`.
    fn label(self) -> &'static str {
        match self {
            Operation::Get => "get",
            Operation::List => "list",
            Operation::Put => "put",
            Operation::Delete => "delete",
            Operation::Txn => "txn",
            Operation::Lease => "lease",
            Operation::Watch => "watch",
            Operation::Lock => "lock",
            Operation::Compact => "compact",
            Operation::Backup => "backup",
            Operation::Members => "members",
            Operation::Auth => "auth",
            Operation::Status => "status",
            Operation::Other => "other",
        }
    }

    /// Returns whether the operation has a latency histogram.
    fn is_timed(self) -> bool {
        match self {
            Self::Get | Self::List | Self::Put | Self::Delete | Self::Txn | Self::Lease => true,
            // These wait by design.
            Self::Watch | Self::Lock => false,
            // These say nothing about the latency of the store.
            Self::Compact | Self::Backup | Self::Members | Self::Auth | Self::Status | Self::Other => false,
        }
    }
}

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum Outcome {
    /// Includes a missing key and a condition that does not hold.
    Ok,
    /// Rejected because it is invalid or not permitted.
    ClientError,
    /// Rejected because the member or the cluster cannot serve it now.
    ServerError,
    /// The write may still be applied.
    Unknown,
    /// The call or its connection was aborted before the response.
    Canceled,
}

impl Outcome {
    /// Returns the value of the label `outcome`.
    fn label(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::ClientError => "client_error",
            Outcome::ServerError => "server_error",
            Outcome::Unknown => "unknown",
            Outcome::Canceled => "canceled",
        }
    }
}

impl From<raftkv_store::Outcome> for Outcome {
    fn from(outcome: raftkv_store::Outcome) -> Self {
        match outcome {
            raftkv_store::Outcome::Rejected => Outcome::ClientError,
            raftkv_store::Outcome::Unavailable => Outcome::ServerError,
            raftkv_store::Outcome::Unknown => Outcome::Unknown,
        }
    }
}

/// The upper bounds of the latency buckets. One more bucket has no bound.
const BOUNDS_MICROS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// The metrics of all requests. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Requests(Arc<[[Row; Operation::VARIANTS.len()]; Protocol::VARIANTS.len()]>);

/// The requests of one protocol and operation.
#[derive(Debug, Default)]
struct Row {
    outcomes: [AtomicU64; Outcome::VARIANTS.len()],
    buckets: [AtomicU64; BOUNDS_MICROS.len() + 1],
    sum_nanos: AtomicU64,
}

impl Requests {
    /// Returns the measurement of a request that arrived at `started`.
    pub fn measure(&self, protocol: Protocol, operation: Operation, started: Instant) -> Measurement<'_> {
        Measurement { requests: self, protocol, operation, started: Some(started), outcome: Outcome::Canceled }
    }

    /// Returns the number of finished requests of a protocol.
    pub fn total(&self, protocol: Protocol) -> u64 {
        self.0[protocol as usize].iter().map(Row::total).sum()
    }

    fn row(&self, protocol: Protocol, operation: Operation) -> &Row {
        &self.0[protocol as usize][operation as usize]
    }

    /// Returns the combinations that have had a request. Only these are exported.
    fn used_rows(&self) -> Vec<(Protocol, Operation)> {
        let mut used = Vec::new();
        for &protocol in Protocol::VARIANTS {
            for &operation in Operation::VARIANTS {
                if self.row(protocol, operation).total() > 0 {
                    used.push((protocol, operation));
                }
            }
        }
        used
    }

    fn encode_counts(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut family = encoder.encode_descriptor("requests", "Client requests.", None, MetricType::Counter)?;
        for (protocol, operation) in self.used_rows() {
            // Zeros are included, because PromQL's `rate` misses the first increase of a new
            // series.
            for &outcome in Outcome::VARIANTS {
                let count = self.row(protocol, operation).outcomes[outcome as usize].load(Relaxed);
                let labels =
                    [("protocol", protocol.label()), ("operation", operation.label()), ("outcome", outcome.label())];
                family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
            }
        }
        Ok(())
    }

    fn encode_latencies(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Time until the response to a request for keys or leases is ready.";
        let mut family = encoder.encode_descriptor("request_duration_seconds", help, None, MetricType::Histogram)?;
        for (protocol, operation) in self.used_rows() {
            if !operation.is_timed() {
                continue;
            }
            let row = self.row(protocol, operation);
            // The library writes the bound `f64::MAX` as `+Inf`.
            let bounds_seconds = BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6).chain([f64::MAX]);
            let counts = row.buckets.iter().map(|count| count.load(Relaxed));
            let buckets: Vec<_> = bounds_seconds.zip(counts).collect();
            let count = buckets.iter().map(|(_bound, count)| count).sum();
            let sum_seconds = row.sum_nanos.load(Relaxed) as f64 / 1e9;

            let labels = [("protocol", protocol.label()), ("operation", operation.label())];
            family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(sum_seconds, count, &buckets, None)?;
        }
        Ok(())
    }
}

impl Row {
    fn total(&self) -> u64 {
        self.outcomes.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Adds a request to the latency histogram.
    fn observe(&self, duration: Duration) {
        let nanos = duration.as_nanos() as u64;
        let bucket = BOUNDS_MICROS.partition_point(|bound| bound * 1000 < nanos);
        self.buckets[bucket].fetch_add(1, Relaxed);
        self.sum_nanos.fetch_add(nanos, Relaxed);
    }
}

/// A request in progress. Dropping the measurement counts the request, so aborted requests count
/// too.
#[derive(Debug)]
pub struct Measurement<'a> {
    requests: &'a Requests,
    protocol: Protocol,
    /// A front end may correct this value after decoding the request.
    pub operation: Operation,
    /// `None` if the request stays out of the latency histogram.
    started: Option<Instant>,
    /// `Canceled` until `conclude` sets another outcome.
    outcome: Outcome,
}

impl Measurement<'_> {
    /// Sets the outcome. The first call wins, so a handler can report a more exact outcome than the
    /// dispatcher later derives from the status.
    pub fn conclude(&mut self, outcome: Outcome) {
        if self.outcome == Outcome::Canceled {
            self.outcome = outcome;
        }
    }

    /// Subtracts time in which the server waited for the client.
    pub fn exclude(&mut self, waited: Duration) {
        self.started = self.started.map(|started| started + waited);
    }

    /// Keeps this request out of the latency histogram.
    pub fn skip_latency(&mut self) {
        self.started = None;
    }
}

impl Drop for Measurement<'_> {
    fn drop(&mut self) {
        let row = self.requests.row(self.protocol, self.operation);
        row.outcomes[self.outcome as usize].fetch_add(1, Relaxed);
        // Client errors and canceled requests are not timed, because a client could distort the
        // histogram with them. For example, a wrong password takes a second.
        if let Some(started) = self.started
            && self.operation.is_timed()
            && !matches!(self.outcome, Outcome::ClientError | Outcome::Canceled)
        {
            row.observe(started.elapsed());
        }
    }
}

impl Collector for Requests {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_counts(&mut encoder)?;
        self.encode_latencies(&mut encoder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_falls_into_the_first_bucket_that_fits() {
        for (nanos, bucket) in [(0, 0), (100_000, 0), (100_001, 1), (10_000_000_000, 15), (10_000_000_001, 16)] {
            let row = Row::default();
            row.observe(Duration::from_nanos(nanos));
            assert_eq!(row.buckets.iter().position(|count| count.load(Relaxed) == 1), Some(bucket), "{nanos} ns");
        }
    }
}
