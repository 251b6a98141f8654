//! Calls of gRPC, as the clients of etcd make them.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use http_body_util::channel::{Channel, Sender};
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use raftkv_etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::*;
use raftkv_kv::{Block, Consistency, KeyRange, Op};

/// A connection. Its clones share it.
#[derive(Clone)]
struct Grpc(SendRequest<Channel<Bytes>>);

struct Answers {
    body: Incoming,
    read: BytesMut,
}

impl Grpc {
    async fn connect(server: &Server) -> Self {
        let stream = TokioIo::new(TcpStream::connect(server.address).await.unwrap());
        // With a smaller window, h2 ends a connection on which thousands of small answers wait.
        let mut builder = Builder::new(TokioExecutor::new());
        let (sender, connection) = builder.initial_connection_window_size(16 << 20).handshake(stream).await.unwrap();
        tokio::spawn(connection);
        Grpc(sender)
    }

    /// Sends messages. More can follow until the sender is dropped.
    async fn send(&self, method: &str, messages: Vec<impl Message>) -> (Sender<Bytes>, impl Future<Output = Answers>) {
        let (mut sender, body) = Channel::new(messages.len());
        for message in messages {
            let mut frame = BytesMut::new();
            let is_compressed = 0;
            frame.put_u8(is_compressed);
            frame.put_u32(message.encoded_len() as u32);
            message.encode(&mut frame).unwrap();
            sender.send_data(frame.freeze()).await.unwrap();
        }
        let request = Request::post(format!("http://localhost/{method}")).header("content-type", "application/grpc");
        let answer = self.0.clone().send_request(request.body(body).unwrap());
        (sender, async { Answers { body: answer.await.unwrap().into_body(), read: BytesMut::new() } })
    }

    /// Begins a call that has any number of messages and answers.
    async fn begin(&self, method: &str, messages: Vec<impl Message>) -> (Sender<Bytes>, Answers) {
        let (sender, answers) = self.send(method, messages).await;
        (sender, answers.await)
    }

    /// Makes a call that has one message and one answer, or `None` if it fails.
    async fn call<A: Message + Default>(self, method: &'static str, message: impl Message) -> Option<A> {
        let (sender, answers) = self.send(method, vec![message]).await;
        drop(sender);
        answers.await.next().await
    }
}

impl Answers {
    async fn next<A: Message + Default>(&mut self) -> Option<A> {
        loop {
            if let Some((mut head, rest)) = self.read.split_at_checked(5) {
                head.advance(1);
                let length = head.get_u32() as usize;
                if rest.len() >= length {
                    self.read.advance(5);
                    return Some(A::decode(self.read.split_to(length)).unwrap());
                }
            }
            let frame = timeout(PATIENCE, self.body.frame()).await.expect("an answer comes in time")?;
            self.read.extend_from_slice(&frame.unwrap().into_data().ok()?);
        }
    }
}

fn watch(key: &[u8], request: WatchCreateRequest) -> WatchRequest {
    let request = WatchCreateRequest { key: key.to_vec().into(), ..request };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

/// A program with thousands of leases renews them all at the same time.
#[tokio::test]
async fn leases_that_are_renewed_at_once_all_go_on() {
    let server = Server::start().await;
    let id = server.other_client().grant(0, 60_000, None).await.unwrap().value.cast_signed();
    let requests = vec![LeaseKeepAliveRequest { id }; 2000];
    let client = Grpc::connect(&server).await;
    let (_sender, mut answers) = client.begin("etcdserverpb.Lease/LeaseKeepAlive", requests.clone()).await;
    for _ in requests {
        let answer: LeaseKeepAliveResponse = answers.next().await.unwrap();
        assert_eq!((answer.id, answer.ttl), (id, 60));
    }
}

/// A program with thousands of watches has connected again, and asks for all of them at once.
#[tokio::test]
async fn burst_of_watch_requests_keeps_the_connection() {
    let server = Server::start().await;
    let requests = vec![watch(b"k", WatchCreateRequest::default()); 5000];
    let client = Grpc::connect(&server).await;
    let (_sender, mut answers) = client.begin("etcdserverpb.Watch/Watch", requests.clone()).await;
    for _ in requests {
        assert!(answers.next::<WatchResponse>().await.unwrap().created);
    }
}

/// clientv3 joins the pieces of an answer, and forgets them if an answer of another watcher comes
/// between.
#[tokio::test]
async fn pieces_of_a_watch_answer_stay_together() {
    let server = Server::start().await;
    let kv = server.other_client();
    for key in 0..60_u8 {
        kv.put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = Grpc::connect(&server).await;
    let asked = WatchCreateRequest { range_end: "b".into(), prev_kv: true, fragment: true, ..Default::default() };
    let requests = [watch(b"a", asked.clone()), watch(b"a", asked)];
    let (_sender, mut answers) = client.begin("etcdserverpb.Watch/Watch", requests.to_vec()).await;
    for _ in &requests {
        assert!(answers.next::<WatchResponse>().await.unwrap().created);
    }
    let delete = Op::Delete { keys: KeyRange::ALL, prev: false };
    kv.transact(vec![Block { then: vec![delete], ..Block::default() }], None).await.unwrap();
    let (mut events, mut unfinished) = ([0, 0], None);
    while events != [60, 60] {
        let answer: WatchResponse = answers.next().await.unwrap();
        assert!(unfinished.is_none_or(|id| id == answer.watch_id), "watcher {unfinished:?} has not sent everything");
        unfinished = answer.fragment.then_some(answer.watch_id);
        events[answer.watch_id as usize] += answer.events.len();
    }
}

/// After an interruption, the client for JavaScript asks for the revisions after the last header.
#[tokio::test]
async fn watch_header_has_the_revision_of_the_last_event() {
    let server = Server::start().await;
    for _ in 0..20 {
        server.other_client().put(b"k", &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = Grpc::connect(&server).await;
    let request = watch(b"k", WatchCreateRequest { start_revision: 2, ..Default::default() });
    let (_sender, mut answers) = client.begin("etcdserverpb.Watch/Watch", vec![request]).await;
    assert!(answers.next::<WatchResponse>().await.unwrap().created);
    let mut seen = 1;
    while seen < 21 {
        let answer: WatchResponse = answers.next().await.unwrap();
        seen = answer.events.last().unwrap().kv.as_ref().unwrap().mod_revision;
        assert_eq!(answer.header.unwrap().revision, seen);
    }
}

/// After an interruption, clientv3 asks for the revisions after the last progress that it was told.
#[tokio::test(flavor = "multi_thread")]
async fn progress_is_in_order_with_the_events() {
    let server = Server::start().await;
    let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) };
    let create = |key| watch(key, WatchCreateRequest { start_revision: 2, ..Default::default() });
    // Writes arrive while the stream asks all these watchers. The last request marks the end.
    let requests = [vec![create(b"k")], vec![create(b"quiet"); 50], vec![progress; 300], vec![create(b"end")]];
    let client = Grpc::connect(&server).await;
    let (_sender, mut answers) = client.begin("etcdserverpb.Watch/Watch", requests.concat()).await;
    let writes = async {
        for _ in 0..200 {
            server.other_client().put(b"k", b"v").await.unwrap();
        }
    };
    let reads = async {
        let mut last_event = 1;
        loop {
            let answer: WatchResponse = answers.next().await.unwrap();
            last_event = answer.events.last().map_or(last_event, |event| event.kv.as_ref().unwrap().mod_revision);
            match answer.watch_id {
                -1 => assert_eq!(answer.header.unwrap().revision, last_event),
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
    let client = Grpc::connect(&server).await;
    let (_sender, mut answers) = client.begin("etcdserverpb.Watch/Watch", vec![create, progress]).await;
    assert!(answers.next::<WatchResponse>().await.unwrap().created);
    let answer: WatchResponse = answers.next().await.unwrap();
    assert_eq!((answer.watch_id, answer.header.unwrap().revision), (-1, 2));
}

/// A client calls with a time limit, and tries again. Then it goes away.
#[tokio::test]
async fn client_that_gives_up_leaves_the_queue_for_a_lock() {
    let server = Server::start().await;
    let kv = server.other_client();
    let client = Grpc::connect(&server).await;
    let lock = async |lease: i64| {
        let request = LockRequest { name: "jobs".into(), lease };
        loop {
            // The node of these tests is busy with one proposal.
            if let Some(answer) = client.clone().call::<LockResponse>("v3lockpb.Lock/Lock", request.clone()).await {
                return answer;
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
    let unlock = client.clone().call::<UnlockResponse>("v3lockpb.Lock/Unlock", UnlockRequest { key: owner.key });
    let (next, _) = tokio::join!(lock(3), unlock);
    assert_eq!(next.key, "jobs/3");
}

#[tokio::test]
async fn clients_that_wait_for_a_lock_leave_room_for_others() {
    let server = Server::with(Limits { bodies_bytes_max: 256 << 10, ..Limits::default() }).await;
    let client = Grpc::connect(&server).await;
    let queue = RangeRequest { key: "jobs/".into(), range_end: "jobs0".into(), count_only: true, ..Default::default() };
    for waiting in 1..=20 {
        let request = LockRequest { name: "jobs".into(), lease: 0 };
        tokio::spawn(client.clone().call::<LockResponse>("v3lockpb.Lock/Lock", request));
        let is_in_queue = async {
            while client.clone().call::<RangeResponse>("etcdserverpb.KV/Range", queue.clone()).await.unwrap().count
                < waiting
            {}
        };
        timeout(PATIENCE, is_in_queue).await.unwrap();
    }
}
