//! Counts and times the client requests of all protocols.
//!
//! Labels are enums that index a table of metrics. A request therefore needs no hash or allocation,
//! and a client cannot create time series.

use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use raftkv_memory_budget::Account;
use strum::VariantArray;
use tracing::debug;

use super::series::{Labels, family};
use super::slow_requests::{LoggedRequest, SlowRequests};
use super::subject::{Subject, redact};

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

    /// Returns whether the table in `raftkv clients` may show the operation as a client's recent
    /// request.
    ///
    /// Other operations, such as a login, would hide what a short-lived connection is for. Watches
    /// are left out because the store reports them itself, with their keys.
    fn is_sampled(self) -> bool {
        self.is_timed() || matches!(self, Self::Lock | Self::Compact | Self::Backup)
    }

    /// Returns whether an operator needs the operation to find and repair a fault. Such a request
    /// is served even beyond the connection limit.
    pub fn is_administrative(self) -> bool {
        matches!(self, Self::Status | Self::Members | Self::Auth)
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
pub struct Requests {
    rows: [[Row; Operation::VARIANTS.len()]; ProtocolLabel::VARIANTS.len()],
    pub slow: SlowRequests,
}

impl Requests {
    /// Returns the measurement of a request that arrived at `started`.
    #[inline]
    pub fn measure<'a>(
        &'a self,
        account: &'a Account,
        protocol: ProtocolLabel,
        label: RequestLabel<'a>,
        started: Instant,
    ) -> RequestMeasurement<'a> {
        RequestMeasurement {
            requests: self,
            account,
            protocol,
            label,
            started,
            has_latency: true,
            outcome: OutcomeLabel::Canceled,
        }
    }

    /// Returns the number of finished requests of a protocol.
    pub fn total(&self, protocol: ProtocolLabel) -> u64 {
        self.rows[protocol as usize].iter().map(Row::total).sum()
    }

    fn row(&self, protocol: ProtocolLabel, operation: Operation) -> &Row {
        &self.rows[protocol as usize][operation as usize]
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

/// What a request does, and to which keys.
#[derive(Debug)]
pub struct RequestLabel<'a> {
    pub operation: Operation,
    pub subject: Subject<'a>,
}

impl From<Operation> for RequestLabel<'_> {
    fn from(operation: Operation) -> Self {
        RequestLabel { operation, subject: Subject::None }
    }
}

/// A request in progress. Dropping the measurement counts the request, so aborted requests count
/// too.
#[derive(Debug)]
pub struct RequestMeasurement<'a> {
    requests: &'a Requests,
    account: &'a Account,
    protocol: ProtocolLabel,
    /// A front end may correct this value after decoding the request.
    pub label: RequestLabel<'a>,
    started: Instant,
    /// False if the request lasts as long as its client wants.
    has_latency: bool,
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
    #[inline]
    pub fn exclude(&mut self, waited: Duration) {
        if !waited.is_zero() {
            self.started += waited;
        }
    }

    /// Keeps this request out of the latency histogram and the slow requests.
    pub fn skip_latency(&mut self) {
        self.has_latency = false;
    }

    /// Records the duration in the histogram, and among the slow requests.
    fn record_latency(&self, row: &Row) {
        // Ignore client errors, because a client can make them slow at will. For example, a wrong
        // password takes a second. Redis errors can still count as slow requests, because a script
        // that times out ends in such an error.
        if self.outcome == OutcomeLabel::ClientError && self.protocol != ProtocolLabel::Redis {
            return;
        }
        let duration = self.started.elapsed();
        if !matches!(self.outcome, OutcomeLabel::ClientError | OutcomeLabel::Canceled) {
            row.latency.observe(duration.as_secs_f64());
        }
        if duration > self.requests.slow.threshold {
            self.requests.slow.add(duration, || self.for_log(duration));
        }
    }

    #[cold]
    fn sample(&self) {
        let (name, key) = self.label.subject.describe(self.label.operation.label());
        self.account.sample_request(name, &key);
    }

    #[cold]
    fn for_log(&self, duration: Duration) -> LoggedRequest {
        let (name, key) = self.label.subject.describe(self.label.operation.label());
        LoggedRequest {
            protocol: self.protocol.label(),
            name,
            key: redact(&key),
            address: self.account.address(),
            user: self.account.shown_user().to_owned(),
            outcome: self.outcome.label(),
            started: self.started,
            duration,
        }
    }
}

impl Drop for RequestMeasurement<'_> {
    fn drop(&mut self) {
        let operation = self.label.operation;
        let row = self.requests.row(self.protocol, operation);
        row.outcomes[self.outcome as usize].inc();
        if self.has_latency && operation.is_timed() {
            self.record_latency(row);
        }
        self.account.count_request();
        if self.account.needs_sample() && operation.is_sampled() {
            self.sample();
        }
        debug!(target: "request", "{}", self.for_log(self.started.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use raftkv_memory_budget::Budget;

    use super::*;

    #[test]
    fn only_waiting_for_the_server_is_slow() {
        let mut requests = Requests::default();
        requests.slow.threshold = Duration::from_secs(60);
        let account = Budget::unlimited().open();
        account.set_address(([10, 0, 0, 21], 4410).into());
        account.set_user("shop");
        let finish = |protocol, operation, outcome, seconds, upload_seconds| {
            let label = RequestLabel { operation, subject: Subject::Key("orders/17".into()) };
            let started = Instant::now() - Duration::from_secs(seconds);
            let mut measurement = requests.measure(&account, protocol, label, started);
            measurement.exclude(Duration::from_secs(upload_seconds));
            measurement.conclude(outcome);
        };

        finish(ProtocolLabel::Http, Operation::Put, OutcomeLabel::Ok, 0, 0);
        finish(ProtocolLabel::Http, Operation::Put, OutcomeLabel::Ok, 61, 61);
        finish(ProtocolLabel::Http, Operation::Put, OutcomeLabel::ClientError, 61, 0);
        for waits in [Operation::Watch, Operation::Lock, Operation::Backup] {
            finish(ProtocolLabel::Http, waits, OutcomeLabel::Ok, 61, 0);
        }
        assert!(requests.slow.is_empty());

        finish(ProtocolLabel::Redis, Operation::Txn, OutcomeLabel::ClientError, 61, 0);
        finish(ProtocolLabel::Etcd, Operation::Put, OutcomeLabel::Canceled, 90, 0);
        finish(ProtocolLabel::Http, Operation::Get, OutcomeLabel::Ok, 61, 0);
        let (count, slowest) = requests.slow.take().unwrap();
        let expected = r#"put "orders/*" from 10.0.0.21:4410 as "shop" (etcd, canceled) in "#;
        assert!(count == 3 && slowest.to_string().starts_with(expected), "{count}: {slowest}");
        assert!(requests.slow.is_empty());

        // A proxy sends the next user's request on the same connection.
        account.set_user("billing");
        finish(ProtocolLabel::Http, Operation::Get, OutcomeLabel::Ok, 61, 0);
        assert_eq!(requests.slow.take().unwrap().1.user, "(several)");
    }
}
