//! Tests the metrics that have etcd's names.

use raftkv_cluster::MemberId;
use raftkv_etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use raftkv_log::metrics::{PeerLabel, ReasonLabel};
use raftkv_test_support::grpc::{Client, code};

use super::*;

/// Waits until the series of a metric that are not 0 are these, each as its labels and its value.
async fn wait_series(server: &Server, name: &str, expected: &[&str]) {
    let describe = |line: &str| {
        let (labels, value) = line.strip_prefix(name)?.split_once(' ').filter(|(_, value)| *value != "0")?;
        Some(Vec::from_iter(labels.split('"').skip(1).step_by(2).chain([value])).join(" "))
    };
    let started = std::time::Instant::now();
    loop {
        let series = Vec::from_iter(server.ask(get("metrics")).await.text().lines().filter_map(describe));
        if series == expected {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "{name} has {series:?} instead of {expected:?}");
    }
}

#[tokio::test]
async fn calls_are_counted_by_method_and_code() {
    let server = Server::start().await;
    let client = Client::connect(server.address).await.unwrap();
    let request = PutRequest { key: "k".into(), ..Default::default() };
    assert_eq!(code(client.call::<()>("/etcdserverpb.KV/Put", &request).await), 0);
    wait_series(&server, "etcd_network_client_grpc_received_bytes_total", &["8"]).await;
    wait_series(&server, "etcd_network_client_grpc_sent_bytes_total", &["18"]).await;
    server.ask(post("/v3/kv/put", "{}")).await;
    server.ask(post("/v3/lock/lock", r#"{"name": "jobs"}"#)).await;
    server.mode.send_replace(rejected(Rejection::NoLeader));
    assert_eq!(code(client.call::<()>("/etcdserverpb.KV/Put", &request).await), 14);

    let handled = [
        "OK Put etcdserverpb.KV unary 1",
        "InvalidArgument Put etcdserverpb.KV unary 1",
        "Unavailable Put etcdserverpb.KV unary 1",
        "OK Lock v3lockpb.Lock unary 1",
    ];
    wait_series(&server, "grpc_server_handled_total", &handled).await;
    let started = ["Put etcdserverpb.KV unary 3", "Lock v3lockpb.Lock unary 1"];
    wait_series(&server, "grpc_server_started_total", &started).await;
    wait_series(&server, "grpc_server_handling_seconds_count", &started[..1]).await;
}

#[tokio::test]
async fn long_range_counts_as_one_message() {
    let server = Server::start().await;
    for key in 0..40 {
        server.other_client().put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = Client::connect(server.address).await.unwrap();
    let request = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    client.call::<()>("/etcdserverpb.KV/Range", &request).await.unwrap();
    server.ask(post("/v3/kv/range", r#"{"key": "YQ==", "range_end": "Yg=="}"#)).await;
    wait_series(&server, "grpc_server_handled_total", &["OK Range etcdserverpb.KV unary 2"]).await;
    wait_series(&server, "grpc_server_msg_sent_total", &["Range etcdserverpb.KV unary 2"]).await;
}

/// Patroni ends each watch by closing its connection, which must not raise an alert.
#[tokio::test]
async fn watch_is_open_until_its_client_cancels_it() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.send(post("/v3/watch", r#"{"create_request": {"key": "aw=="}}"#)).await;
    client.read_until("created").await;
    server.other_client().put(b"k", b"v").await.unwrap();
    client.read_until("events").await;
    wait_series(&server, "grpc_server_msg_received_total", &["Watch etcdserverpb.Watch bidi_stream 1"]).await;
    wait_series(&server, "grpc_server_msg_sent_total", &["Watch etcdserverpb.Watch bidi_stream 2"]).await;
    wait_series(&server, "etcd_debugging_mvcc_watch_stream_total", &["1"]).await;
    drop(client);
    wait_series(&server, "grpc_server_handled_total", &["Canceled Watch etcdserverpb.Watch bidi_stream 1"]).await;
    wait_series(&server, "etcd_debugging_mvcc_watch_stream_total", &[]).await;
}

#[tokio::test]
async fn log_and_store_appear_under_the_names_of_etcd() {
    let server = Server::with_quota(Limits::default(), OriginPolicy::default(), 1 << 30).await;
    server.other_client().put(b"k", b"v").await.unwrap();
    let (log, peer) = (&server.metrics.log, PeerLabel { peer: 26 });
    log.round_trips_to(MemberId(26)).observe(3.0);
    log.wal_fsync_seconds.observe(1.5);
    log.peer_up.get_or_create(&peer).set(1);
    log.peer_sent_bytes.get_or_create(&peer).inc_by(2);
    log.peer_received_bytes.get_or_create(&peer).inc_by(3);
    log.peer_dropped_messages.get_or_create(&peer).inc_by(4);
    for (reason, count) in [("rejected", 1), ("unknown", 2), ("read", 4)] {
        log.proposals_timed_out.get_or_create(&ReasonLabel { reason }).inc_by(count);
    }
    let metrics = server.ask(get("metrics")).await;
    let expected = r#"etcd_server_version{server_version="3.7.0"} 1
        etcd_cluster_version{cluster_version="3.7"} 1
        etcd_server_is_leader 0
        etcd_server_quota_backend_bytes 1073741824
        etcd_server_proposals_failed_total 3
        etcd_server_read_indexes_failed_total 4
        etcd_debugging_mvcc_keys_total 1
        etcd_debugging_mvcc_current_revision 2
        etcd_disk_wal_fsync_duration_seconds_bucket{le="1.6384"} 1
        etcd_network_active_peers{Local="1",Remote="1a"} 1
        etcd_network_peer_sent_bytes_total{To="1a"} 2
        etcd_network_peer_received_bytes_total{From="1a"} 3
        etcd_network_peer_sent_failures_total{To="1a"} 4
        etcd_network_peer_round_trip_time_seconds_bucket{le="3.2768",To="1a"} 1"#;
    for series in expected.lines().map(str::trim) {
        assert!(metrics.text().lines().any(|line| line == series), "{series}");
    }
}
