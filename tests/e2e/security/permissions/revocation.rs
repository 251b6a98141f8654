//! Tests every kind of stream against every way to lose access.
//!
//! A token expires only after an hour, so the unit tests of logins cover that. The health watch
//! needs no access.

use bytes::Bytes;
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use raftkv_etcd_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use raftkv_etcd_proto::v3lockpb::LockRequest;
use raftkv_test_support::grpc;
use tokio::runtime::Runtime;

use self::Right::*;
use super::*;

/// The data under `s/large/`. It exceeds the buffers between a member and its client.
const LARGE_MIB: usize = 16;

/// The value that `s/busy` gets after a loss. No stream may deliver it.
const SECRET: &str = "secret";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Right {
    Login,
    Read,
    Write,
    Root,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Credentials {
    None,
    Password,
    Token,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Request {
    method: &'static str,
    path: &'static str,
    body: &'static str,
}

const LOG_OUT: Request = Request { method: "DELETE", path: "/v1/auth/tokens", body: "" };
const ENABLE_AUTH: Request = Request { method: "PUT", path: "/v1/auth", body: r#"{"enabled":true}"# };
const DISABLE_AUTH: Request = Request { method: "PUT", path: "/v1/auth", body: r#"{"enabled":false}"# };
const ADD_USER: Request =
    Request { method: "POST", path: "/v1/users", body: r#"{"name":"app","password":"app-password"}"# };
const DELETE_USER: Request = Request { method: "DELETE", path: "/v1/users/app", body: "" };
const SET_PASSWORD: Request = Request { method: "PUT", path: "/v1/users/app/password", body: r#"{"password":"new"}"# };
const REVOKE_ROOT: Request = Request { method: "DELETE", path: "/v1/users/app/roles/root", body: "" };
const REVOKE_ROLE: Request = Request { method: "DELETE", path: "/v1/users/app/roles/streams", body: "" };
const DELETE_ROLE: Request = Request { method: "DELETE", path: "/v1/roles/streams", body: "" };
const REVOKE_PERMISSION: Request =
    Request { method: "DELETE", path: "/v1/roles/streams/permissions?prefix=s/", body: "" };
const MAKE_WRITE_ONLY: Request =
    Request { method: "POST", path: PERMISSIONS, body: r#"{"access":"write","prefix":"s/"}"# };
const MAKE_READ_ONLY: Request =
    Request { method: "POST", path: PERMISSIONS, body: r#"{"access":"read","prefix":"s/"}"# };
const PERMISSIONS: &str = "/v1/roles/streams/permissions";

/// One way in which the user `app` loses access.
struct Loss {
    /// What the client sends when it opens its streams.
    credentials: Credentials,
    /// The requests that end the access.
    requests: &'static [Request],
    /// The rights that the client loses.
    rights: &'static [Right],
}

impl Loss {
    fn affects(&self, kind: &StreamKind) -> bool {
        kind.needs.iter().any(|right| self.rights.contains(right))
    }

    fn is_logout(&self) -> bool {
        self.requests == [LOG_OUT]
    }
}

const ALL: &[Right] = &[Login, Read, Write, Root];

const LOSSES: &[Loss] = &[
    Loss { credentials: Credentials::Token, requests: &[LOG_OUT], rights: ALL },
    Loss { credentials: Credentials::Token, requests: &[SET_PASSWORD], rights: ALL },
    Loss { credentials: Credentials::Password, requests: &[SET_PASSWORD], rights: ALL },
    Loss { credentials: Credentials::Token, requests: &[DELETE_USER], rights: ALL },
    Loss { credentials: Credentials::Password, requests: &[DELETE_USER, ADD_USER], rights: ALL },
    Loss { credentials: Credentials::Token, requests: &[DISABLE_AUTH, ENABLE_AUTH], rights: ALL },
    Loss { credentials: Credentials::None, requests: &[ENABLE_AUTH], rights: ALL },
    Loss { credentials: Credentials::Token, requests: &[REVOKE_ROOT], rights: &[Root] },
    Loss { credentials: Credentials::Token, requests: &[REVOKE_ROLE], rights: &[Read, Write] },
    Loss { credentials: Credentials::Token, requests: &[DELETE_ROLE], rights: &[Read, Write] },
    Loss { credentials: Credentials::Token, requests: &[REVOKE_PERMISSION], rights: &[Read, Write] },
    Loss { credentials: Credentials::Token, requests: &[MAKE_WRITE_ONLY], rights: &[Read] },
    Loss { credentials: Credentials::Token, requests: &[MAKE_READ_ONLY], rights: &[Write] },
];

struct StreamKind {
    name: &'static str,
    /// The stream must end if its client loses any of these rights.
    needs: &'static [Right],
    open: for<'a> fn(&'a Round<'a>) -> End<'a>,
}

/// Waits until a stream has ended, and checks how.
type End<'a> = Box<dyn FnOnce() + 'a>;

const WAITS: &[StreamKind] = &[
    StreamKind { name: "idle events", needs: &[Read], open: |round| round.wait("GET", "/v1/watch?key=s/idle", "") },
    StreamKind { name: "busy events", needs: &[Read], open: |round| round.wait("GET", "/v1/watch?key=s/busy", "") },
    StreamKind {
        name: "idle long poll",
        needs: &[Read],
        open: |round| round.wait("GET", "/v1/watch?key=s/idle&wait=5m", ""),
    },
    StreamKind {
        name: "busy long poll",
        needs: &[Read],
        open: |round| round.wait("GET", "/v1/watch?key=s/busy&wait=5m", ""),
    },
    StreamKind { name: "idle gateway watch", needs: &[Read], open: |round| round.gateway_watch("s/idle") },
    StreamKind { name: "busy gateway watch", needs: &[Read], open: |round| round.gateway_watch("s/busy") },
    StreamKind { name: "idle gRPC watch", needs: &[Read], open: |round| round.grpc_watch("s/idle") },
    StreamKind { name: "busy gRPC watch", needs: &[Read], open: |round| round.grpc_watch("s/busy") },
    StreamKind {
        name: "lock",
        needs: &[Read, Write],
        open: |round| round.wait("POST", "/v1/locks/s/0?lease=8&wait=5m", ""),
    },
    StreamKind {
        name: "gateway lock",
        needs: &[Read, Write],
        open: |round| round.gateway_wait("/v3/lock/lock", "s/1"),
    },
    StreamKind {
        name: "gateway campaign",
        needs: &[Read, Write],
        open: |round| round.gateway_wait("/v3/election/campaign", "s/2"),
    },
    StreamKind {
        name: "gRPC lock",
        needs: &[Read, Write],
        open: |round| {
            round.grpc_wait("/v3lockpb.Lock/Lock", grpc::frame(&LockRequest { name: "s/3".into(), lease: 0 }))
        },
    },
    StreamKind {
        name: "gRPC campaign",
        needs: &[Read, Write],
        open: |round| {
            let request = CampaignRequest { name: "s/4".into(), ..Default::default() };
            round.grpc_wait("/v3electionpb.Election/Campaign", grpc::frame(&request))
        },
    },
    StreamKind {
        name: "gateway observe",
        needs: &[Read],
        open: |round| round.gateway_wait("/v3/election/observe", "s/5"),
    },
    StreamKind {
        name: "gRPC observe",
        needs: &[Read],
        open: |round| {
            round.grpc_wait("/v3electionpb.Election/Observe", grpc::frame(&LeaderRequest { name: "s/5".into() }))
        },
    },
    StreamKind { name: "idle gateway keep-alive", needs: &[Login], open: |round| round.gateway_keep_alive(false) },
    StreamKind { name: "busy gateway keep-alive", needs: &[Write], open: |round| round.gateway_keep_alive(true) },
    StreamKind { name: "gRPC keep-alive", needs: &[Login], open: |round| round.grpc_keep_alive() },
    StreamKind { name: "Redis subscription", needs: &[Login], open: |round| round.subscribe() },
];

const LISTS: &[StreamKind] = &[
    StreamKind {
        name: "NDJSON list",
        needs: &[Read],
        open: |round| round.download("GET", "/v1/kv?prefix=s/large/", ""),
    },
    StreamKind {
        name: "gateway range",
        needs: &[Read],
        open: |round| {
            let range = json!({ "key": encoded("s/large/"), "range_end": encoded("s/large0") });
            round.download("POST", "/v3/kv/range", &range.to_string())
        },
    },
    StreamKind {
        name: "gRPC range",
        needs: &[Read],
        open: |round| round.grpc_download("/etcdserverpb.KV/Range", large_range()),
    },
    StreamKind {
        name: "gRPC range stream",
        needs: &[Read],
        open: |round| round.grpc_download("/etcdserverpb.KV/RangeStream", large_range()),
    },
];

const BACKUPS: &[StreamKind] = &[
    StreamKind { name: "backup", needs: &[Root], open: |round| round.download("GET", "/v1/backup", "") },
    StreamKind {
        name: "gateway snapshot",
        needs: &[Root],
        open: |round| round.download("POST", "/v3/maintenance/snapshot", "{}"),
    },
    StreamKind {
        name: "gRPC snapshot",
        needs: &[Root],
        open: |round| round.grpc_download("/etcdserverpb.Maintenance/Snapshot", grpc::frame(&())),
    },
];

#[test]
#[ignore = "slow"]
fn every_loss_of_access_ends_every_wait() {
    let secured = Secured::start(2, &[]);
    let root = secured.client(0, ROOT).with_token();
    for lease in [7, 8] {
        root.must("POST", &format!("/v1/leases?ttl=1h&id={lease}"), "");
    }
    for lock in 0..6 {
        root.must("POST", &format!("/v1/locks/s/{lock}?lease=7"), "");
    }
    for loss in LOSSES {
        check(&secured, loss, WAITS);
        if loss.is_logout() {
            let queued = || root.must("GET", "/v1/kv?start=s/1&end=s/5", "").json()["count"].clone();
            wait_for("only the holders in the queues", || (queued() == 4).then_some(()));
        }
    }
}

#[test]
#[ignore = "slow"]
fn every_loss_of_access_ends_every_download() {
    let secured = Secured::start(2, &[]);
    let root = secured.client(0, ROOT).with_token();
    for key in 0..4 * LARGE_MIB {
        root.must("PUT", &format!("/s/large/{key}"), &"v".repeat(256 << 10));
    }
    for loss in LOSSES {
        check(&secured, loss, LISTS);
        // A member sends one backup at a time.
        BACKUPS.chunks(1).for_each(|backup| check(&secured, loss, backup));
    }
}

/// Opens the streams that a loss affects, and revokes their access through another member.
fn check(secured: &Secured, loss: &Loss, kinds: &[StreamKind]) {
    let kinds = Vec::from_iter(kinds.iter().filter(|kind| loss.affects(kind)));
    let Some(first) = kinds.first() else { return };
    let root = secured.client(0, ROOT);
    reset_user(&root, if first.needs.contains(&Root) { "root" } else { "streams" });
    let app = match loss.credentials {
        Credentials::None => {
            send(&root, DISABLE_AUTH);
            secured.client(1, User::Anonymous)
        }
        Credentials::Password => secured.client(1, APP),
        Credentials::Token => secured.client(1, APP).with_token(),
    };
    let local_root = secured.client(1, ROOT);
    // This write also makes the member catch up.
    local_root.must("PUT", "/s/busy", "public");
    let (node, runtime) = (&secured.cluster.nodes[1], Runtime::new().unwrap());
    let round = Round { node, app, runtime, ends_login: loss.rights.contains(&Login), logs_out: loss.is_logout() };
    round.wait_for_watchers(0);
    // This watcher puts the secret into the cache that watchers of the same keys share.
    let _permitted = round.watching(|| local_root.stream("GET", "/v1/watch?key=s/busy", ""));
    let mut ends = Vec::new();
    for kind in kinds {
        println!("opening: {}", kind.name);
        ends.push((kind.name, (kind.open)(&round)));
    }

    let revoker = if round.logs_out { secured.client(0, round.app.user.clone()) } else { root };
    for request in loss.requests {
        send(&revoker, *request);
    }
    local_root.must("PUT", "/s/busy", SECRET);
    for (name, end) in ends {
        println!("ending: {name}, with {:?}, after {:?}", loss.credentials, loss.requests);
        end();
    }
}

/// Creates `app` again, with only this role.
fn reset_user(root: &Client, role: &str) {
    for Request { method, path, body } in [DELETE_USER, DELETE_ROLE] {
        assert!(matches!(root.request(method, path, body).status, 200 | 204 | 404));
    }
    send(root, ADD_USER);
    root.must("POST", "/v1/roles", r#"{"name":"streams"}"#);
    root.must("POST", PERMISSIONS, r#"{"access":"readwrite","prefix":"s/"}"#);
    root.must("PUT", &format!("/v1/users/app/roles/{role}"), "");
}

fn send(client: &Client, request: Request) {
    client.must(request.method, request.path, request.body);
}

fn large_range() -> Bytes {
    grpc::frame(&RangeRequest { key: "s/large/".into(), range_end: "s/large0".into(), ..Default::default() })
}

/// The client that is about to lose its access.
struct Round<'a> {
    node: &'a Node,
    app: Client,
    runtime: Runtime,
    ends_login: bool,
    logs_out: bool,
}

impl Round<'_> {
    /// Returns the text with which a stream at this path must end.
    fn reason(&self, path: &str) -> &'static str {
        match self.app.user {
            _ if !self.ends_login => "permission denied",
            _ if path.starts_with("/v1") => "unauthenticated",
            User::Anonymous => "user name is empty",
            User::Password(..) | User::Token(_) => "invalid auth token",
        }
    }

    fn watchers(&self) -> usize {
        let metrics = self.node.get("metrics").unwrap().text();
        metrics.lines().find_map(|line| line.strip_prefix("raftkv_watchers ")).unwrap().parse().unwrap()
    }

    fn wait_for_watchers(&self, count: usize) {
        wait_for(&format!("{count} watchers"), || (self.watchers() == count).then_some(()));
    }

    /// Opens a stream, and waits until the member watches keys for it.
    fn watching<T>(&self, open: impl FnOnce() -> T) -> T {
        let before = self.watchers();
        let stream = open();
        self.wait_for_watchers(before + 1);
        stream
    }

    fn wait(&self, method: &str, path: &str, body: &str) -> End<'_> {
        let mut stream = self.watching(|| self.app.send(method, path, "", body));
        let reason = self.reason(path);
        Box::new(move || {
            let rest = stream.until(reason);
            assert!(!rest.contains(SECRET) && !rest.contains(&encoded(SECRET)), "{rest}");
        })
    }

    fn gateway_watch(&self, key: &str) -> End<'_> {
        self.wait("POST", "/v3/watch", &json!({ "create_request": { "key": encoded(key) } }).to_string())
    }

    fn gateway_wait(&self, path: &str, name: &str) -> End<'_> {
        self.wait("POST", path, &json!({ "name": encoded(name) }).to_string())
    }

    fn gateway_keep_alive(&self, renews_again: bool) -> End<'_> {
        let (path, renewal) = ("/v3/lease/keepalive", r#"{"ID":7}"#);
        let mut stream = self.app.open_stream(path, renewal);
        stream.until(r#""TTL""#);
        Box::new(move || {
            if renews_again && !self.ends_login {
                stream.send(renewal);
            }
            assert!(!stream.until(self.reason(path)).contains("TTL"));
        })
    }

    fn download(&self, method: &str, path: &str, body: &str) -> End<'_> {
        let mut stream = self.app.send(method, path, "accept: application/x-ndjson\r\nconnection: close\r\n", body);
        assert_eq!(stream.until("\r\n"), "HTTP/1.1 200 OK\r\n");
        let reason = self.reason(path);
        Box::new(move || {
            let rest = stream.rest();
            assert!(rest.len() < LARGE_MIB << 20, "the download is complete");
            let end = String::from_utf8_lossy(&rest[rest.len().saturating_sub(300)..]);
            assert!(!end.ends_with("\r\n0\r\n\r\n") || end.contains(reason), "the download looks complete: {end}");
        })
    }

    fn subscribe(&self) -> End<'_> {
        let mut redis = self.app.redis();
        redis.send("SUBSCRIBE +switch-master");
        while redis.reply() != ":1" {}
        Box::new(move || {
            // The Redis port has no tokens, so a logout does not affect it.
            let (reply, expected) = if self.logs_out { (redis.ask("PING"), "*2") } else { (redis.reply(), "-NOAUTH") };
            assert!(reply.starts_with(expected), "{reply}");
        })
    }

    fn grpc(&self) -> grpc::Client {
        self.runtime.block_on(self.app.grpc_client()).unwrap()
    }

    fn check_status(&self, path: &str, error: &grpc::Error) {
        assert!(matches!(error, grpc::Error::Status(_, text) if text.contains(self.reason(path))), "{error:?}");
    }

    fn grpc_watch(&self, key: &'static str) -> End<'_> {
        let path = "/etcdserverpb.Watch/Watch";
        let create = RequestUnion::CreateRequest(WatchCreateRequest { key: key.into(), ..Default::default() });
        let requests = [WatchRequest { request_union: Some(create) }];
        let mut responses = self.watching(|| self.runtime.block_on(self.grpc().open(path, &requests)).unwrap());
        let mut next = move || self.runtime.block_on(responses.next::<WatchResponse>()).map(Option::unwrap);
        assert!(next().unwrap().created);
        Box::new(move || match next() {
            Ok(last) => assert!(last.events.is_empty() && last.cancel_reason.contains(self.reason(path)), "{last:?}"),
            Err(error) => self.check_status(path, &error),
        })
    }

    fn grpc_wait(&self, path: &'static str, request: Bytes) -> End<'_> {
        let client = self.grpc();
        let call = self.watching(|| self.runtime.spawn(async move { drain(client.send(path, request).await?).await }));
        Box::new(move || self.check_status(path, &self.runtime.block_on(call).unwrap().unwrap_err()))
    }

    fn grpc_keep_alive(&self) -> End<'_> {
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        let mut responses = self.runtime.block_on(self.grpc().open(path, &[LeaseKeepAliveRequest { id: 7 }])).unwrap();
        assert_eq!(self.runtime.block_on(responses.next()), Ok(Some(())));
        Box::new(move || self.check_status(path, &self.runtime.block_on(drain(responses)).unwrap_err()))
    }

    fn grpc_download(&self, path: &'static str, request: Bytes) -> End<'_> {
        let mut responses = self.runtime.block_on(self.grpc().send(path, request)).unwrap();
        assert_eq!(self.runtime.block_on(responses.receive()), Ok(true), "the download begins");
        Box::new(move || self.check_status(path, &self.runtime.block_on(drain(responses)).unwrap_err()))
    }
}

async fn drain(mut responses: grpc::Responses) -> Result<(), grpc::Error> {
    while responses.next::<()>().await?.is_some() {}
    Ok(())
}
