//! Counts and times the client requests of all protocols.
//!
//! Labels are enums that index a table of metrics. A request therefore needs no hash or allocation,
//! and a client cannot create time series.

use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use strum::VariantArray;

use super::series::{Labels, family};

/// The front end that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum ProtocolLabel {
    Http,
    /// gRPC and the JSON gateway.
    Etcd,
    Redis,
}

impl ProtocolLabel {
    /// Returns the value of the label `protocol`.
    fn label(self) -> &'static str {
        match self {
            ProtocolLabel::Http => "http",
            ProtocolLabel::Etcd => "etcd",
            ProtocolLabel::Redis => "redis",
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
pub enum OutcomeLabel {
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

impl OutcomeLabel {
    /// Returns the value of the label `outcome`.
    fn label(self) -> &'static str {
        match self {
            OutcomeLabel::Ok => "ok",
            OutcomeLabel::ClientError => "client_error",
            OutcomeLabel::ServerError => "server_error",
            OutcomeLabel::Unknown => "unknown",
            OutcomeLabel::Canceled => "canceled",
        }
    }
}

impl From<raftkv_store::Outcome> for OutcomeLabel {
    fn from(outcome: raftkv_store::Outcome) -> Self {
        match outcome {
            raftkv_store::Outcome::Rejected => OutcomeLabel::ClientError,
            raftkv_store::Outcome::Unavailable => OutcomeLabel::ServerError,
            raftkv_store::Outcome::Unknown => OutcomeLabel::Unknown,
        }
    }
}

/// The upper bounds of the latency buckets. One more bucket has no bound.
const BOUNDS_SECONDS: [f64; 16] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The metrics of all requests.
#[derive(Debug, Default)]
pub struct Requests([[Row; Operation::VARIANTS.len()]; ProtocolLabel::VARIANTS.len()]);

impl Requests {
    /// Returns the measurement of a request that arrived at `started`.
    pub fn measure(&self, protocol: ProtocolLabel, operation: Operation, started: Instant) -> RequestMeasurement<'_> {
        RequestMeasurement {
            requests: self,
            protocol,
            operation,
            started: Some(started),
            outcome: OutcomeLabel::Canceled,
        }
    }

    /// Returns the number of finished requests of a protocol.
    pub fn total(&self, protocol: ProtocolLabel) -> u64 {
        self.0[protocol as usize].iter().map(Row::total).sum()
    }

    fn row(&self, protocol: ProtocolLabel, operation: Operation) -> &Row {
        &self.0[protocol as usize][operation as usize]
    }

    /// Adds the rows that have had a request to the registry of one scrape.
    pub(super) fn sample(&self, to: &mut Registry) {
        let mut counts = Vec::new();
        let mut latencies = Vec::new();
        for &protocol in ProtocolLabel::VARIANTS {
            for &operation in Operation::VARIANTS {
                let row = self.row(protocol, operation);
                if row.total() == 0 {
                    continue;
                }
                let labels = vec![("protocol", protocol.label().into()), ("operation", operation.label().into())];
                counts.extend(row.by_outcome(&labels));
                if operation.is_timed() {
                    latencies.push((labels, row.latency.clone()));
                }
            }
        }
        family(to, "requests", "Client requests", counts);
        let help = "Latency of key and lease requests";
        family(to, "request_duration_seconds", help, latencies);
    }
}

/// The requests of one protocol and operation.
#[derive(Debug)]
struct Row {
    outcomes: [Counter; OutcomeLabel::VARIANTS.len()],
    latency: Histogram,
}

impl Default for Row {
    fn default() -> Self {
        Row { outcomes: Default::default(), latency: Histogram::new(BOUNDS_SECONDS) }
    }
}

impl Row {
    fn total(&self) -> u64 {
        self.outcomes.iter().map(Counter::get).sum()
    }

    /// Returns a series for each outcome. Zeros are included, because PromQL's `rate` misses the
    /// first increase of a new series.
    fn by_outcome(&self, labels: &Labels) -> impl Iterator<Item = (Labels, Counter)> {
        OutcomeLabel::VARIANTS.iter().map(|&outcome| {
            let mut labels = labels.clone();
            labels.push(("outcome", outcome.label().into()));
            (labels, self.outcomes[outcome as usize].clone())
        })
    }
}

/// A request in progress. Dropping the measurement counts the request, so aborted requests count
/// too.
#[derive(Debug)]
pub struct RequestMeasurement<'a> {
    requests: &'a Requests,
    protocol: ProtocolLabel,
    /// A front end may correct this value after decoding the request.
    pub operation: Operation,
    /// `None` if the request stays out of the latency histogram.
    started: Option<Instant>,
    /// `Canceled` until `conclude` sets another outcome.
    outcome: OutcomeLabel,
}

impl RequestMeasurement<'_> {
    /// Sets the outcome. The first call wins, so a handler can report a more exact outcome than the
    /// dispatcher later derives from the status.
    pub fn conclude(&mut self, outcome: OutcomeLabel) {
        if self.outcome == OutcomeLabel::Canceled {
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

impl Drop for RequestMeasurement<'_> {
    fn drop(&mut self) {
        let row = self.requests.row(self.protocol, self.operation);
        row.outcomes[self.outcome as usize].inc();
        // Client errors and canceled requests are not timed, because a client could distort the
        // histogram with them. For example, a wrong password takes a second.
        if let Some(started) = self.started
            && self.operation.is_timed()
            && !matches!(self.outcome, OutcomeLabel::ClientError | OutcomeLabel::Canceled)
        {
            row.latency.observe(started.elapsed().as_secs_f64());
        }
    }
}
