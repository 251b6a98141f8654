//! gRPC calls, as etcd clients make them.

use prost::Message;
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest, RangeResponse, RangeStreamResponse,
    RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse, request_op,
};
use raftkv_etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use raftkv_store::{Block, Consistency, KeyRange, Op};
use raftkv_test_support::grpc::{Client, Error, code, frame};

use super::*;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const LOCK: &str = "/v3lockpb.Lock/Lock";

async fn connect(server: &Server) -> Client {
    Client::connect(server.address).await.unwrap()
}

/// Puts the key `k`, and returns the status code.
async fn put_key(client: Client) -> u8 {
    code(client.call::<()>(PUT, &PutRequest { key: "k".into(), ..Default::default() }).await)
}

/// Sends these bytes as a call's whole body, and returns the status code.
async fn send_raw(client: &Client, path: &str, body: Vec<u8>) -> u8 {
    let responses = client.send(path, body).await.unwrap();
    code(responses.end().await)
}

fn watch(key: &[u8], request: WatchCreateRequest) -> WatchRequest {
    let request = WatchCreateRequest { key: key.to_vec().into(), ..request };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

/// A program with thousands of leases renews them all at the same time.
#[tokio::test]
async fn burst_of_keep_alives_renews_all_leases() {
    let server = Server::start().await;
    let id = server.other_client().grant(0, 60_000, None).await.unwrap().value.cast_signed();
    let requests = vec![LeaseKeepAliveRequest { id }; 2000];
    let client = connect(&server).await;
    let mut responses = client.open(KEEP_ALIVE, &requests).await.unwrap();
    for _ in requests {
        let response: LeaseKeepAliveResponse = responses.must_next().await;
        assert_eq!((response.id, response.ttl), (id, 60));
    }
}

/// A program reconnects, and re-creates thousands of watches in a burst.
#[tokio::test]
async fn burst_of_watch_requests_keeps_the_connection() {
    let server = Server::start().await;
    // With too small a window, h2 takes about 2,100 small frames for a flood.
    let requests = vec![watch(b"k", WatchCreateRequest::default()); 3000];
    let client = connect(&server).await;
    let mut responses = client.open(WATCH, &requests).await.unwrap();
    for _ in requests {
        assert!(responses.must_next::<WatchResponse>().await.created);
    }
}

/// clientv3 discards a response's fragments if another watcher's response arrives between them.
#[tokio::test]
async fn watch_fragments_are_not_interleaved() {
    let server = Server::start().await;
    let kv = server.other_client();
    for key in 0..60_u8 {
        kv.put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = connect(&server).await;
    let asked = WatchCreateRequest { range_end: "b".into(), prev_kv: true, fragment: true, ..Default::default() };
    let requests = [watch(b"a", asked.clone()), watch(b"a", asked)];
    let mut responses = client.open(WATCH, &requests).await.unwrap();
    for _ in &requests {
        assert!(responses.must_next::<WatchResponse>().await.created);
    }
    let delete = Op::Delete { keys: KeyRange::ALL, prev: false };
    kv.transact(vec![Block { then: vec![delete], ..Block::default() }], None).await.unwrap();
    let (mut events, mut unfinished) = ([0, 0], None);
    while events != [60, 60] {
        let response: WatchResponse = responses.must_next().await;
        assert!(unfinished.is_none_or(|id| id == response.watch_id), "watcher {unfinished:?} has not sent everything");
        unfinished = response.fragment.then_some(response.watch_id);
        events[response.watch_id as usize] += response.events.len();
    }
}

/// After reconnecting, the JavaScript client resumes after the last header's revision.
#[tokio::test]
async fn watch_header_has_the_revision_of_the_last_event() {
    let server = Server::start().await;
    for _ in 0..20 {
        server.other_client().put(b"k", &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = connect(&server).await;
    let request = watch(b"k", WatchCreateRequest { start_revision: 2, ..Default::default() });
    let mut responses = client.open(WATCH, &[request]).await.unwrap();
    assert!(responses.must_next::<WatchResponse>().await.created);
    let mut seen = 1;
    while seen < 21 {
        let response: WatchResponse = responses.must_next().await;
        seen = response.events.last().unwrap().kv.as_ref().unwrap().mod_revision;
        assert_eq!(response.header.unwrap().revision, seen);
    }
}

/// After reconnecting, clientv3 resumes after the last progress notification.
#[tokio::test(flavor = "multi_thread")]
async fn progress_is_in_order_with_the_events() {
    let server = Server::start().await;
    let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) };
    let create = |key| watch(key, WatchCreateRequest { start_revision: 2, ..Default::default() });
    // Writes arrive while the stream asks all these watchers. The last request marks the end.
    let requests = [vec![create(b"k")], vec![create(b"quiet"); 50], vec![progress; 300], vec![create(b"end")]];
    let client = connect(&server).await;
    let mut responses = client.open(WATCH, &requests.concat()).await.unwrap();
    let writes = async {
        for _ in 0..200 {
            server.other_client().put(b"k", b"v").await.unwrap();
        }
    };
    let reads = async {
        let mut last_event = 1;
        loop {
            let response: WatchResponse = responses.must_next().await;
            last_event = response.events.last().map_or(last_event, |event| event.kv.as_ref().unwrap().mod_revision);
            match response.watch_id {
                -1 => assert_eq!(response.header.unwrap().revision, last_event),
                51 => break,
                _ => {}
            }
        }
    };
    tokio::join!(writes, reads);
}

/// Kubernetes learns in this way that its cache is current, although only other keys have changed.
#[tokio::test]
async fn progress_includes_changes_of_other_keys() {
    let server = Server::start().await;
    server.other_client().put(b"other", b"v").await.unwrap();
    let create = watch(b"k", WatchCreateRequest { start_revision: 1, ..Default::default() });
    let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) };
    let client = connect(&server).await;
    let mut responses = client.open(WATCH, &[create, progress]).await.unwrap();
    assert!(responses.must_next::<WatchResponse>().await.created);
    let response: WatchResponse = responses.must_next().await;
    assert_eq!((response.watch_id, response.header.unwrap().revision), (-1, 2));
}

/// The member lags behind the one that the client has come from.
#[tokio::test]
async fn progress_waits_for_the_start_of_all_watchers() {
    let server = Server::start().await;
    let create = |key| watch(key, WatchCreateRequest { start_revision: 3, ..Default::default() });
    let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) };
    let client = connect(&server).await;
    let requests = vec![create(b"a"), progress, create(b"b")];
    let mut responses = client.open(WATCH, &requests).await.unwrap();
    for _ in 0..2 {
        assert!(responses.must_next::<WatchResponse>().await.created);
    }
    server.other_client().put(b"other", b"v").await.unwrap();
    let response: WatchResponse = responses.must_next().await;
    assert_eq!((response.watch_id, response.header.unwrap().revision), (-1, 2));
}

#[tokio::test]
async fn idle_watcher_gets_progress_only_if_it_asks() {
    let server = Server::start().await;
    let notified = WatchCreateRequest { progress_notify: true, ..Default::default() };
    let requests = [watch(b"a", WatchCreateRequest::default()), watch(b"b", notified)];
    let client = connect(&server).await;
    let mut responses = client.open(WATCH, &requests).await.unwrap();
    for _ in &requests {
        assert!(responses.must_next::<WatchResponse>().await.created);
    }
    for revision in [1, 2] {
        tokio::time::pause();
        // One long step would look like a pause of the process.
        for _ in 0..10 {
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        tokio::time::resume();
        let progress: WatchResponse = responses.must_next().await;
        assert_eq!((progress.watch_id, progress.header.unwrap().revision), (1, revision));
        server.other_client().put(b"a", b"v").await.unwrap();
        assert_eq!(responses.must_next::<WatchResponse>().await.events.len(), 1);
    }
}

#[tokio::test]
async fn invalid_watch_request_keeps_the_stream() {
    let server = Server::start().await;
    let named = WatchCreateRequest { watch_id: 1, ..Default::default() };
    let cases = [
        (named.clone(), 1, ""),
        (named, -1, "mvcc: duplicate watch ID provided on the WatchStream"),
        (WatchCreateRequest { range_end: "k".into(), ..Default::default() }, -1, "mvcc: watcher range is empty"),
        (WatchCreateRequest::default(), 0, ""),
        (WatchCreateRequest::default(), 2, ""),
    ];
    let requests = cases.clone().map(|(request, ..)| watch(b"k", request));
    let client = connect(&server).await;
    let mut responses = client.open(WATCH, &requests).await.unwrap();
    for (_, id, reason) in cases {
        let response: WatchResponse = responses.must_next().await;
        assert_eq!((response.watch_id, response.canceled, response.cancel_reason.as_str()), (id, id == -1, reason));
    }
}

#[tokio::test]
async fn watch_replays_filtered_history_unless_compacted() {
    let server = Server::start().await;
    for _ in 0..3 {
        server.other_client().put(b"k", b"v").await.unwrap();
    }
    assert_eq!(server.ask(request("DELETE", "/v1/kv/k")).await.status, 204);
    server.other_client().compact(3, None).await.unwrap();
    let client = connect(&server).await;
    let (no_put, no_delete) = (0, 1);
    for (start_revision, filter, expected, compacted) in
        [(4, no_put, vec![5], 0), (4, no_delete, vec![4], 0), (2, no_put, vec![], 3)]
    {
        let create = WatchCreateRequest { start_revision, filters: vec![filter], ..Default::default() };
        let mut responses = client.open(WATCH, &[watch(b"k", create)]).await.unwrap();
        assert!(responses.must_next::<WatchResponse>().await.created);
        let response: WatchResponse = responses.must_next().await;
        let revisions: Vec<i64> = response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect();
        assert_eq!((revisions, response.canceled, response.compact_revision), (expected, compacted > 0, compacted));
    }
}

#[tokio::test]
async fn watch_without_a_quorum_is_confirmed() {
    let server = Server::start().await;
    server.mode.send_replace(rejected(Rejection::NoLeader));
    let client = connect(&server).await;
    let mut responses = client.open(WATCH, &[watch(b"k", WatchCreateRequest::default())]).await.unwrap();
    let created: WatchResponse = responses.must_next().await;
    assert!(created.created && !created.canceled, "{created:?}");
    server.mode.send_replace(Mode::Apply);
    server.other_client().put(b"k", b"v").await.unwrap();
    assert_eq!(responses.must_next::<WatchResponse>().await.events.len(), 1);
}

/// jetcd writes without waiting for `created`. Here, the request waits behind unread events.
#[tokio::test]
async fn watch_starts_when_its_request_arrives() {
    let server = Server::start().await;
    for _ in 0..100 {
        server.other_client().put(b"large", &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let replay = watch(b"large", WatchCreateRequest { start_revision: 2, ..Default::default() });
    let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) };
    let requests = [replay, progress, watch(b"k", WatchCreateRequest::default())];
    let client = connect(&server).await;
    let mut responses = client.send(WATCH, requests.each_ref().map(frame).concat()).await.unwrap();
    assert!(responses.must_next::<WatchResponse>().await.created);
    server.other_client().put(b"k", b"v").await.unwrap();
    while responses.must_next::<WatchResponse>().await.watch_id != -1 {}
    assert_eq!(responses.must_next::<WatchResponse>().await.header.unwrap().revision, 101);
    let event: WatchResponse = responses.must_next().await;
    assert_eq!((event.watch_id, event.header.unwrap().revision), (1, 102));
}

/// Without a quorum, the member cannot find out whether the missing permission was just granted.
#[tokio::test]
async fn failed_watcher_leaves_the_others_running() {
    let server = Server::start().await;
    let script = r#"
        > auth/user/add {"name": "root", "options": {"no_password": true}} => {}
        > auth/user/grant {"user": "root", "role": "root"} => {}
        > auth/role/add {"name": "app"} => {}
        > auth/role/grant {"name": "app", "perm": {"permType": "READWRITE", "key": "aw=="}} => {}
        > auth/user/add {"name": "app", "password": "secret"} => {}
        > auth/user/grant {"user": "app", "role": "app"} => {}
        > auth/enable {} => {}
    "#;
    gateway::run(&server, script).await;
    let login = server.ask(post("/v3/auth/authenticate", r#"{"name": "app", "password": "secret"}"#)).await;
    let login: serde_json::Value = serde_json::from_str(login.text()).unwrap();
    let client = connect(&server).await.with_header("token", login["token"].as_str().unwrap());
    server.mode.send_replace(rejected(Rejection::NoLeader));
    let requests = [b"k", b"x"].map(|key| watch(key, WatchCreateRequest::default()));
    let mut responses = client.open(WATCH, &requests).await.unwrap();
    for expected in [(0, false), (-1, true)] {
        let created: WatchResponse = responses.must_next().await;
        assert_eq!((created.watch_id, created.canceled), expected);
    }

    // After "no leader", clientv3 would give up instead of trying another member.
    let alone = client.send(WATCH, frame(&requests[1])).await.unwrap();
    let message = "etcdserver: request timed out, waiting for the applied index took too long";
    assert_eq!(alone.end().await, Err(Error::Status(14, message.to_owned())));

    server.mode.send_replace(Mode::Apply);
    assert_eq!(put_key(client.clone()).await, 0);
    assert_eq!(responses.must_next::<WatchResponse>().await.events.len(), 1);
}

/// A client times out, retries, and then disconnects.
#[tokio::test]
async fn cancelled_lock_call_leaves_the_queue() {
    let server = Server::start().await;
    let kv = server.other_client();
    let client = connect(&server).await;
    let lock = async |lease: i64| {
        let request = LockRequest { name: "jobs".into(), lease };
        loop {
            // The test node queues only one proposal.
            match client.call::<LockResponse>(LOCK, &request).await {
                Ok(response) => return response,
                Err(error) => assert!(matches!(error, Error::Status(..)), "{error:?}"),
            }
        }
    };
    let owner = lock(kv.grant(1, 60_000, None).await.unwrap().value.cast_signed()).await;
    kv.grant(2, 60_000, None).await.unwrap();
    let mut last_write = 0;
    for _ in 0..2 {
        let waits = async {
            loop {
                let found = kv.get(b"jobs/2", None, Consistency::Stale).await.unwrap().value;
                if let Some(found) = found.filter(|found| found.revisions.modify > last_write) {
                    return found.revisions.modify;
                }
                tokio::task::yield_now().await;
            }
        };
        last_write = tokio::select! {
            _ = lock(2) => panic!("the lock is taken"),
            written = waits => written,
        };
    }
    kv.grant(3, 60_000, None).await.unwrap();
    let request = UnlockRequest { key: owner.key };
    let unlock = client.call::<UnlockResponse>("/v3lockpb.Lock/Unlock", &request);
    let (next, _) = tokio::join!(lock(3), unlock);
    assert_eq!(next.key, "jobs/3");
}

#[tokio::test]
async fn lock_waiters_do_not_exhaust_request_budget() {
    let server = Server::with(limits::budget(1 << 20)).await;
    let client = connect(&server).await;
    let queue = RangeRequest { key: "jobs/".into(), range_end: "jobs0".into(), count_only: true, ..Default::default() };
    for waiting in 1..=20 {
        let request = LockRequest { name: "jobs".into(), lease: 0 };
        let waiter = client.clone();
        tokio::spawn(async move { waiter.call::<LockResponse>(LOCK, &request).await });
        let is_in_queue = async { while client.call::<RangeResponse>(RANGE, &queue).await.unwrap().count < waiting {} };
        timeout(TIMEOUT, is_in_queue).await.unwrap();
    }
}

#[tokio::test]
async fn grpc_calls_are_counted_in_metrics() {
    let server = Server::start().await;
    let client = connect(&server).await;
    for (method, key) in [(RANGE, "a"), (RANGE, "b"), (RANGE, ""), ("/etcdserverpb.KV/Invented", "a")] {
        let request = RangeRequest { key: key.into(), ..Default::default() };
        let is_valid = method == RANGE && !key.is_empty();
        assert_eq!(code(client.call::<RangeResponse>(method, &request).await) == 0, is_valid);
    }
    let list = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    client.call::<RangeResponse>(RANGE, &list).await.unwrap();
    client.call::<RangeStreamResponse>(RANGE_STREAM, &list).await.unwrap();
    let expected = ["etcd get ok 2", "etcd get client_error 1", "etcd list ok 2", "etcd other client_error 1"];
    assert_eq!(metrics::counted(&server), expected);
    assert_eq!(metrics::timed(&server), ["etcd get 2", "etcd list 1"]);
}

#[tokio::test]
async fn abandoned_call_is_counted_as_canceled() {
    let mut server = Server::start().await;
    server.mode.send_replace(Mode::Hold);
    let call = put_key(connect(&server).await);
    tokio::select! {
        _ = call => panic!("the node holds the write"),
        () = server.holds(1) => {}
    }
    let counted = async {
        while metrics::counted(&server).is_empty() {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, counted).await.unwrap();
    assert_eq!(metrics::counted(&server), ["etcd put canceled 1"]);
}

#[tokio::test]
async fn grpc_from_foreign_origin_is_rejected() {
    let server = Server::start().await;
    let client = connect(&server).await;
    let permission_denied = 7;
    // A cross-site request, then DNS rebinding.
    for authority in ["localhost", "evil.example"] {
        let page = client.with_authority(authority).with_header("origin", "http://evil.example");
        assert_eq!(put_key(page).await, permission_denied);
    }
    assert_eq!(server.ask(get("k")).await.status, 404);
    assert_eq!(put_key(client.with_authority("any-name.example").with_header("user-agent", "grpc-go")).await, 0);
}

#[tokio::test]
async fn grpc_with_oversized_headers_is_rejected() {
    let server = Server::start().await;
    let resource_exhausted = 8;
    let client = connect(&server).await.with_header("x", &"y".repeat(17_000));
    assert_eq!(put_key(client).await, resource_exhausted);
}

#[tokio::test]
async fn range_stream_has_totals_in_last_part() {
    let server = Server::start().await;
    for key in 0..40_u8 {
        server.other_client().put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = connect(&server).await;
    for (start, limit, keys, count) in [("a", 0, 40, 40), ("a", 30, 30, 40), ("b", 0, 0, 0)] {
        let request = RangeRequest { key: start.into(), range_end: "c".into(), limit, ..Default::default() };
        let mut responses = client.send(RANGE_STREAM, frame(&request)).await.unwrap();
        let mut parts = Vec::new();
        while let Some(RangeStreamResponse { range_response }) = responses.next().await.unwrap() {
            parts.push(range_response.unwrap());
        }
        assert_eq!(parts.iter().map(|part| part.kvs.len()).sum::<usize>(), keys);
        let last = parts.pop().unwrap();
        assert_eq!((last.header.unwrap().revision, last.count, last.more), (41, count, limit > 0));
        assert_eq!(parts.is_empty(), keys == 0);
        assert!(parts.iter().all(|part| (part.header, part.count, part.more) == (None, 0, false)));
    }
    let filtered = RangeRequest { key: "a".into(), min_mod_revision: 5, ..Default::default() };
    let unimplemented = 12;
    assert_eq!(send_raw(&client, RANGE_STREAM, frame(&filtered).to_vec()).await, unimplemented);
}

#[tokio::test]
async fn oversized_request_is_rejected_before_decoding() {
    let server = Server::start().await;
    let client = connect(&server).await;
    let (invalid_argument, resource_exhausted) = (3, 8);
    for method in [RANGE, WATCH] {
        assert_eq!(send_raw(&client, method, b"\0\xff\xff\xff\xff".to_vec()).await, resource_exhausted, "{method}");
    }
    // Each empty operation has two bytes. The nesting must not hide their number.
    let inner = TxnRequest { failure: vec![RequestOp::default(); 600_000], ..Default::default() };
    let nested = RequestOp { request: Some(request_op::Request::RequestTxn(inner)) };
    let txn = frame(&TxnRequest { success: vec![nested], ..Default::default() }).to_vec();
    assert_eq!(send_raw(&client, "/etcdserverpb.KV/Txn", txn).await, invalid_argument);
}

fn gzip_frame(message: &impl Message) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, &message.encode_to_vec()).unwrap();
    let compressed = encoder.finish().unwrap();
    [&[1], &(compressed.len() as u32).to_be_bytes()[..], &compressed].concat()
}

#[tokio::test]
async fn gzip_request_is_decompressed_within_limits() {
    let server = Server::start().await;
    let client = connect(&server).await;
    let (ok, resource_exhausted, unimplemented, internal) = (0, 8, 12, 13);
    let put =
        |bytes| gzip_frame(&PutRequest { key: "k".into(), value: vec![b'v'; bytes].into(), ..Default::default() });
    let (mut understated, mut corrupt) = (put(1000), put(1000));
    let end = understated.len();
    understated[end - 3] = 0;
    corrupt[end - 5] ^= 1;
    for (request, code) in [
        (put(3), ok),
        (put(9 << 20), resource_exhausted),
        (understated, internal),
        (corrupt, internal),
        (vec![1], internal),
        (b"\x01\0\0\0\x04zstd".to_vec(), unimplemented),
    ] {
        assert_eq!(send_raw(&client, PUT, request).await, code);
    }
    assert_eq!(server.ask(get("k")).await.text(), "vvv");
    let keep_alive = gzip_frame(&LeaseKeepAliveRequest { id: 1 });
    assert_eq!(send_raw(&client, KEEP_ALIVE, keep_alive).await, ok);
    let long_watch = gzip_frame(&watch(&[b'k'; 20_000], Default::default()));
    assert_eq!(send_raw(&client, WATCH, long_watch).await, resource_exhausted);
}

/// The range is larger than the budget.
#[tokio::test]
async fn long_range_is_one_streamed_message() {
    let server = Server::with(limits::budget(8 << 20)).await;
    for key in 0..150_u8 {
        server.other_client().put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = connect(&server).await;
    for (limit, keys) in [(0, 150), (40, 40), (150, 150)] {
        let request = RangeRequest { key: "a".into(), range_end: "b".into(), limit, ..Default::default() };
        let range: RangeResponse = client.call(RANGE, &request).await.unwrap();
        assert_eq!((range.header.unwrap().revision, range.count, range.more), (151, 150, keys < 150));
        assert!(range.kvs.iter().map(|found| found.key[1]).eq(0..keys));
    }
}

#[tokio::test]
async fn too_many_watchers_evict_their_connection() {
    let server = Server::with(limits::budget(1 << 20)).await;
    let (other, hostile) = (connect(&server).await, connect(&server).await);
    let requests = |key: &[u8], count| vec![watch(key, WatchCreateRequest::default()); count];
    let mut responses = other.open(WATCH, &requests(b"k", 1)).await.unwrap();
    assert!(responses.must_next::<WatchResponse>().await.created);
    // The frames of these requests fit into the budget, but their watchers do not.
    let flood = hostile.open(WATCH, &requests(&[b'k'; 4000], 100)).await.unwrap();
    assert!(matches!(flood.end().await, Err(Error::Connection(_))));
    server.other_client().put(b"k", b"v").await.unwrap();
    assert_eq!(responses.must_next::<WatchResponse>().await.events.len(), 1);
}

/// jetcd opens one stream for each watcher, all on one connection.
#[tokio::test]
async fn many_watch_streams_do_not_block_other_calls() {
    let server = Server::start().await;
    let client = connect(&server).await;
    let requests = [watch(b"quiet", WatchCreateRequest::default())];
    let mut streams = Vec::new();
    for _ in 0..100 {
        let batch = (0..100).map(|_| client.open(WATCH, &requests));
        streams.extend(futures_util::future::try_join_all(batch).await.unwrap());
    }
    for responses in &mut streams {
        assert!(responses.must_next::<WatchResponse>().await.created);
    }
    assert_eq!(timeout(TIMEOUT, put_key(client)).await, Ok(0));
}
