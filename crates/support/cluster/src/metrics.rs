//! Metrics of one member's log, for Prometheus. Each member has its own, so that several can run in
//! one process.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry, Unit};

use crate::MemberId;

/// The label of a per-peer metric.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerLabel {
    /// The peer's ID.
    pub peer: u64,
}

/// The label that explains a rejection.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabel {
    /// A value from a fixed set, never from a client or a peer.
    pub reason: &'static str,
}

/// The label of an integrity finding.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct KindLabel {
    /// The name of a [`FindingKind`](crate::status::FindingKind).
    pub kind: &'static str,
}

/// The metrics of the node, the WAL and the transport.
#[derive(Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "`new` registers each metric with its help text")]
pub struct Metrics {
    pub raft_term: Gauge,
    pub raft_leader: Gauge,
    pub raft_leader_changes: Counter,
    pub raft_voters: Gauge,
    pub raft_learners: Gauge,
    pub raft_is_learner: Gauge,
    pub raft_commit_index: Gauge,
    pub member_replacements: Counter,
    pub proposals_pending: Gauge,
    pub proposals_timed_out: Family<ReasonLabel, Counter>,
    pub admission_window_bytes: Gauge,
    pub admission_bandwidth_bytes_per_second: Gauge,
    pub admission_rejections: Counter,
    pub messages_rejected: Family<ReasonLabel, Counter>,
    pub snapshot_failures: Counter,
    pub integrity_findings: Family<KindLabel, Counter>,
    pub integrity_open_findings: Gauge,
    pub integrity_verifications: Counter,

    pub wal_fsync_seconds: Histogram,
    pub wal_written_bytes: Counter,
    pub wal_queued_bytes: Gauge,
    pub wal_segments: Gauge,
    pub wal_disk_full: Gauge,
    pub disk_free_bytes: Gauge,
    pub wal_disk_hung: Gauge,

    pub peer_up: Family<PeerLabel, Gauge>,
    pub peer_sent_bytes: Family<PeerLabel, Counter>,
    pub peer_received_bytes: Family<PeerLabel, Counter>,
    pub peer_snapshot_sent_bytes: Family<PeerLabel, Counter>,
    pub peer_snapshot_received_bytes: Family<PeerLabel, Counter>,
    pub peer_dropped_messages: Family<PeerLabel, Counter>,
    pub peer_round_trip_seconds: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    /// The round trips of all pings, in seconds, for each current peer. This field is not
    /// registered: the front end exports it among etcd's metrics.
    pub peer_round_trips: Mutex<BTreeMap<MemberId, Histogram>>,
    pub peer_clock_drift_seconds: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    /// The membership changes that were requested at the peer port, by outcome. This field is not
    /// registered: the front end adds it to the count of audit events.
    pub peer_changes: Mutex<BTreeMap<&'static str, u64>>,
    pub transport_rejected: Family<ReasonLabel, Counter>,
    pub transport_duplicates: Counter,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub fn new(to: &mut Registry) -> Self {
        // The buckets double from 50 µs to 1.6 s.
        let wal_fsync_seconds = Histogram::new(exponential_buckets(0.000_05, 2.0, 16));
        to.register_with_unit("wal_fsync", "Duration of a log fsync", Unit::Seconds, wal_fsync_seconds.clone());
        Metrics {
            raft_term: add(to, "raft_term", "Current term"),
            raft_leader: add(to, "raft_leader", "ID of the leader, 0 while there is none"),
            raft_leader_changes: add(to, "raft_leader_changes", "Times that this member has learned of a new leader"),
            raft_voters: add(to, "raft_voters", "Members that vote"),
            raft_learners: add(to, "raft_learners", "Members that do not vote"),
            raft_is_learner: add(to, "raft_is_learner", "1 if this member does not vote"),
            raft_commit_index: add(to, "raft_commit_index", "Highest log index known to be committed"),
            member_replacements: add(to, "member_replacements", "Members that lost their data and were replaced"),
            proposals_pending: add(to, "proposals_pending", "Writes in flight"),
            proposals_timed_out: add(to, "proposals_timed_out", "Writes and reads that timed out"),
            admission_window_bytes: add(
                to,
                "admission_window_bytes",
                "Bytes that each class of writes may have in flight",
            ),
            admission_bandwidth_bytes_per_second: add(
                to,
                "admission_bandwidth_bytes_per_second",
                "Estimated bandwidth to a quorum, or from a follower to the leader",
            ),
            admission_rejections: add(to, "admission_rejections", "Writes rejected because of an overload"),
            messages_rejected: add(to, "messages_rejected", "Peer messages rejected before reaching raft"),
            snapshot_failures: add(to, "snapshot_failures", "Snapshots that this member could not take"),
            integrity_findings: add(to, "integrity_findings", "Failed integrity checks of any member"),
            integrity_open_findings: add(
                to,
                "integrity_open_findings",
                "Failed integrity checks that are not resolved yet",
            ),
            integrity_verifications: add(
                to,
                "integrity_verifications",
                "Integrity checks of this member's memory and files",
            ),
            wal_fsync_seconds,
            wal_written_bytes: add(to, "wal_written_bytes", "Bytes written to the WAL"),
            wal_queued_bytes: add(to, "wal_queued_bytes", "Bytes waiting to be written to the WAL"),
            wal_segments: add(to, "wal_segments", "WAL segments on disk"),
            wal_disk_full: add(to, "wal_disk_full", "1 while there is no disk space to preallocate a WAL segment"),
            disk_free_bytes: add(to, "disk_free_bytes", "Free space on the disk of the data directory"),
            wal_disk_hung: add(to, "wal_disk_hung", "1 while the disk hangs"),
            peer_up: add(to, "peer_up", "1 while this member is connected to a peer"),
            peer_sent_bytes: add(to, "peer_sent_bytes", "Bytes sent to a peer"),
            peer_received_bytes: add(to, "peer_received_bytes", "Bytes received from a peer"),
            peer_snapshot_sent_bytes: add(to, "peer_snapshot_sent_bytes", "Snapshot bytes sent to a peer"),
            peer_snapshot_received_bytes: add(
                to,
                "peer_snapshot_received_bytes",
                "Snapshot bytes received from a peer",
            ),
            peer_dropped_messages: add(to, "peer_dropped_messages", "Messages dropped for a slow or unreachable peer"),
            peer_round_trip_seconds: add(to, "peer_round_trip_seconds", "The last round-trip time to a peer"),
            peer_round_trips: Mutex::default(),
            peer_clock_drift_seconds: add(to, "peer_clock_drift_seconds", "The peer's clock minus this member's"),
            peer_changes: Mutex::default(),
            transport_rejected: add(to, "transport_rejected", "Peer connections and messages rejected"),
            transport_duplicates: add(to, "transport_duplicates", "Duplicate peer messages received"),
        }
    }

    /// Returns a peer's entry in `peer_round_trips`, and adds it if it is missing.
    pub fn round_trips_to(&self, peer: MemberId) -> Histogram {
        // The buckets double from 100 µs to 3.3 s.
        let new = || Histogram::new(exponential_buckets(0.000_1, 2.0, 16));
        self.peer_round_trips.lock().entry(peer).or_insert_with(new).clone()
    }
}

impl Default for Metrics {
    /// Returns metrics that are not exported.
    fn default() -> Self {
        Metrics::new(&mut Registry::default())
    }
}

/// Registers a new metric and returns it. The suffix `_bytes` or `_seconds` sets its unit.
pub fn add<M: Metric + Clone + Default + Debug>(to: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    let listed = AlwaysListed(metric.clone());
    match name.rsplit_once('_') {
        Some((name, "bytes")) => to.register_with_unit(name, help, Unit::Bytes, listed),
        Some((name, "seconds")) => to.register_with_unit(name, help, Unit::Seconds, listed),
        _ => to.register(name, help, listed),
    }
    metric
}

/// Exports the help text of a labeled metric even while it has no series. `prometheus_client` would
/// omit the metric until then.
#[derive(Debug)]
struct AlwaysListed<M>(M);

impl<M: EncodeMetric> EncodeMetric for AlwaysListed<M> {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        self.0.metric_type()
    }
}
