//! Tests how requests appear in `/metrics`.

use raftkv_cluster::MemberId;

use super::*;

/// Returns the request counters that are not 0, as `protocol operation outcome count`.
pub fn counted(server: &Server) -> Vec<String> {
    series(server, "raftkv_requests_total{")
}

/// Returns the number of requests in each latency histogram, as `protocol operation count`.
pub fn timed(server: &Server) -> Vec<String> {
    series(server, "raftkv_request_duration_seconds_count{")
}

fn series(server: &Server, prefix: &str) -> Vec<String> {
    let describe = |line: &str| {
        let (labels, count) = line.strip_prefix(prefix)?.split_once("} ").filter(|(_, count)| *count != "0")?;
        Some(labels.split('"').skip(1).step_by(2).chain([count]).collect::<Vec<_>>().join(" "))
    };
    server.metrics.encode().lines().filter_map(describe).collect()
}

#[tokio::test]
async fn http_requests_are_counted_by_operation() {
    let server = Server::start().await;
    server.ask(put("a", "v")).await;
    for path in ["a", "missing", "v1/kv/a", "v1/kv/a?invented=1", "v1/kv", "v1/watch?wait=1ms", "v1/invented", "livez"]
    {
        server.ask(get(path)).await;
    }
    server.ask(request("DELETE", "/v1/kv/a")).await;
    server.ask(request("INVENTED", "/a")).await;
    let expected = [
        "http get ok 3",
        "http get client_error 1",
        "http list ok 1",
        "http put ok 1",
        "http delete ok 1",
        "http watch ok 1",
        "http status ok 1",
        "http other client_error 2",
    ];
    assert_eq!(counted(&server), expected);
    assert_eq!(timed(&server), ["http get 3", "http list 1", "http put 1", "http delete 1"]);
}

#[tokio::test]
async fn rejected_and_unknown_writes_are_told_apart() {
    let server = Server::start().await;
    let gateway = post("/v3/kv/put", r#"{"key":"YQ=="}"#);
    let rejections =
        [Rejection::NoLeader, Rejection::Busy, Rejection::DiskFull { member: MemberId(1) }, Rejection::DiskHung];
    for failure in rejections.map(Failure::Rejected).into_iter().chain([Failure::Unknown]) {
        server.mode.send_replace(Mode::Reject(failure));
        server.ask(put("a", "v")).await;
        server.ask(&gateway).await;
    }
    let expected = ["http put server_error 4", "http put unknown 1", "etcd put server_error 4", "etcd put unknown 1"];
    assert_eq!(counted(&server), expected);
}

#[tokio::test]
async fn metrics_are_served_while_the_node_is_stalled() {
    let server = Server::start().await;
    server.mode.send_replace(Mode::Stalled);
    assert_eq!(server.ask(get("status")).await.status, 503);
    assert!(server.ask(get("metrics")).await.text().contains("\nraftkv_store_keys 0\n"));
}

#[test]
fn preflight_is_not_counted_as_a_write() {
    let operation = crate::rest::Endpoint::find(&hyper::Method::OPTIONS, "/v1/kv/k").operation;
    assert!(matches!(operation, raftkv_front_end::metrics::Operation::Other));
}
