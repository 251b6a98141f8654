//! Counts and times the client requests of all protocols.
//!
//! Labels are enums that index a table of atomics. A request therefore needs no lock, hash or
//! allocation, and a client cannot create time series.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use strum::{IntoStaticStr, VariantArray};

/// The front end that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Protocol {
    Http,
    /// gRPC and the JSON gateway.
    Etcd,
    Redis,
}

/// What a request does, in the same terms for all protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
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

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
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

impl From<raftkv_kv::Outcome> for Outcome {
    fn from(outcome: raftkv_kv::Outcome) -> Self {
        match outcome {
            raftkv_kv::Outcome::Rejected => Outcome::ClientError,
            raftkv_kv::Outcome::Unavailable => Outcome::ServerError,
            raftkv_kv::Outcome::Unknown => Outcome::Unknown,
        }
    }
}

impl Operation {
    /// The other operations wait by design, or say nothing about the latency of the store.
    fn is_timed(self) -> bool {
        matches!(self, Self::Get | Self::List | Self::Put | Self::Delete | Self::Txn | Self::Lease)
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
        self.0[protocol as usize].iter().flat_map(|row| &row.outcomes).map(|count| count.load(Relaxed)).sum()
    }

    /// Returns the rows that have counted a request, with their labels.
    fn used_rows(&self) -> impl Iterator<Item = ([(&'static str, &'static str); 2], Operation, &Row)> {
        let rows = Protocol::VARIANTS.iter().zip(&*self.0).flat_map(|(&protocol, rows)| {
            let labels =
                move |operation: Operation| [("protocol", <&str>::from(protocol)), ("operation", operation.into())];
            Operation::VARIANTS.iter().zip(rows).map(move |(&operation, row)| (labels(operation), operation, row))
        });
        rows.filter(|(.., row)| row.outcomes.iter().any(|count| count.load(Relaxed) > 0))
    }
}

impl Row {
    fn observe(&self, duration: Duration) {
        let nanos = duration.as_nanos() as u64;
        self.buckets[BOUNDS_MICROS.partition_point(|bound| bound * 1000 < nanos)].fetch_add(1, Relaxed);
        self.sum_nanos.fetch_add(nanos, Relaxed);
    }
}

/// A request in progress. It is counted when dropped, so also if it is aborted.
#[derive(Debug)]
pub struct Measurement<'a> {
    requests: &'a Requests,
    protocol: Protocol,
    /// A front end may correct this value after decoding the request.
    pub operation: Operation,
    started: Option<Instant>,
    outcome: Outcome,
}

impl Measurement<'_> {
    /// Sets the outcome, unless a step that knew more has already done so.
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
        let row = &self.requests.0[self.protocol as usize][self.operation as usize];
        row.outcomes[self.outcome as usize].fetch_add(1, Relaxed);
        // The client decides how long these take: a wrong password takes a second.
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
        let mut family = encoder.encode_descriptor("requests", "Client requests.", None, MetricType::Counter)?;
        for ([protocol, operation], _, row) in self.used_rows() {
            // Zeros too, because `rate` misses the first increase of a new series.
            for (&outcome, count) in Outcome::VARIANTS.iter().zip(&row.outcomes) {
                let labels = [protocol, operation, ("outcome", outcome.into())];
                family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count.load(Relaxed), None)?;
            }
        }
        let help = "Time until the response to a request for keys or leases is ready.";
        let mut family = encoder.encode_descriptor("request_duration_seconds", help, None, MetricType::Histogram)?;
        for (labels, _, row) in self.used_rows().filter(|(_, operation, _)| operation.is_timed()) {
            let bounds = BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6).chain([f64::MAX]);
            let buckets: Vec<_> = bounds.zip(row.buckets.iter().map(|count| count.load(Relaxed))).collect();
            let (sum, count) = (row.sum_nanos.load(Relaxed) as f64 / 1e9, buckets.iter().map(|(_, count)| count).sum());
            family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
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
