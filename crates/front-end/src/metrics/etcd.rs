//! Exports metrics under etcd's names, so that existing dashboards and alerts keep working.
//!
//! With `--etcd-metrics`, each scrape calls [`sample`], which copies values that raftkv measures
//! anyway. An etcd metric without a counterpart in raftkv is absent.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use raftkv_log::MemberId;
use raftkv_log::metrics::{self as log, PeerLabel, ReasonLabel};

use super::series::family;
use super::{counter, gauge};
use crate::Api;

pub fn sample(to: &mut Registry, api: &Api) {
    let to = to.sub_registry_with_prefix("etcd");
    sample_member(to, api);
    sample_store(to, api);
    sample_log(to, &api.metrics.log);
    sample_peers(to.sub_registry_with_prefix("network"), &api.metrics.log, api.service.id());
}

fn sample_member(to: &mut Registry, api: &Api) {
    let id = api.service.id();
    let version = api.limits.etcd_version;
    for (name, value) in [
        ("server_id", id_label(id)),
        ("server_version", version.to_string()),
        ("cluster_version", format!("{}.{}", version.major, version.minor)),
    ] {
        family(to, name, "Always 1; the label has the version or ID", [(vec![(name, value)], ConstGauge::new(1_i64))]);
    }
    gauge(to, "server_is_leader", "1 if this member is the leader", api.service.leadership().leader == Some(id));
    gauge(to, "server_is_learner", "1 if this member is a learner", api.metrics.log.raft_is_learner.get());
}

fn sample_store(to: &mut Registry, api: &Api) {
    let stats = api.service.stats();
    gauge(to, "server_proposals_applied_total", "Index of the last applied raft entry", stats.applied);
    gauge(to, "server_quota_backend_bytes", "Store size above which writes are rejected", api.service.quota_bytes());
    for name in ["mvcc_db_total_size_in_bytes", "mvcc_db_total_size_in_use_in_bytes"] {
        gauge(to, name, "Store size that counts toward the quota", stats.size_bytes);
    }
    gauge(to, "debugging_mvcc_keys_total", "Keys in the store", stats.keys);
    gauge(to, "debugging_mvcc_current_revision", "Revision of the store", stats.revision);
    gauge(to, "debugging_mvcc_compact_revision", "Oldest revision that can be read", stats.compacted);
    gauge(to, "debugging_mvcc_watcher_total", "Watchers that this member serves", stats.watchers);
}

fn sample_log(to: &mut Registry, log: &log::Metrics) {
    let timed_out = |reason| log.proposals_timed_out.get(&ReasonLabel { reason }).map_or(0, |count| count.get());
    counter(
        to,
        "server_leader_changes_seen",
        "Leader changes that this member has seen",
        log.raft_leader_changes.get(),
    );
    gauge(
        to,
        "server_proposals_committed_total",
        "Index of the last raft entry known to be committed",
        log.raft_commit_index.get(),
    );
    gauge(to, "server_proposals_pending", "Proposed writes that have not completed yet", log.proposals_pending.get());
    counter(to, "server_proposals_failed", "Writes that timed out", timed_out("rejected") + timed_out("unknown"));
    counter(to, "server_read_indexes_failed", "Linearizable reads that timed out", timed_out("read"));
    counter(to, "disk_wal_write_bytes", "Bytes written to the WAL", log.wal_written_bytes.get());
    to.register("disk_wal_fsync_duration_seconds", "Duration of a WAL fsync", log.wal_fsync_seconds.clone());
}

fn sample_peers(to: &mut Registry, log: &log::Metrics, id: MemberId) {
    let peers = log.peer_round_trips.lock().clone();
    let mut relabel = |name, help, label, counters: &Family<PeerLabel, Counter>| {
        let mut series = Vec::new();
        for &peer in peers.keys() {
            if let Some(counter) = counters.get(&PeerLabel { peer: peer.0 }) {
                series.push((vec![(label, id_label(peer))], counter.clone()));
            }
        }
        family(to, name, help, series);
    };
    relabel("peer_sent_bytes", "Bytes sent to a peer", "To", &log.peer_sent_bytes);
    relabel("peer_received_bytes", "Bytes received from a peer", "From", &log.peer_received_bytes);
    relabel("peer_sent_failures", "Messages dropped for a slow or unreachable peer", "To", &log.peer_dropped_messages);

    let mut active = Vec::new();
    for &peer in peers.keys() {
        if let Some(is_up) = log.peer_up.get(&PeerLabel { peer: peer.0 }) {
            let labels = vec![("Local", id_label(id)), ("Remote", id_label(peer))];
            active.push((labels, is_up.clone()));
        }
    }
    family(to, "active_peers", "1 while this member is connected to a peer", active);

    let round_trips = peers.into_iter().map(|(peer, histogram)| (vec![("To", id_label(peer))], histogram));
    family(to, "peer_round_trip_time_seconds", "Round-trip time to a peer", round_trips);
}

/// Formats a member ID as etcd does.
fn id_label(id: MemberId) -> String {
    format!("{:x}", id.0)
}
