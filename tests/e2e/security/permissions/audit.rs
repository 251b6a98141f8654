//! What an operator can find out about the users.

use std::io::Write;
use std::net::TcpStream;
use std::thread;

use raftkv_etcd_proto::etcdserverpb::{AuthRoleAddRequest, DeleteRangeRequest};
use tokio::sync::watch;

use super::*;

/// Waits for a line of the audit log that has all these parts.
fn wait_audited(node: &Node, parts: &[&str]) {
    let has_parts = |line: &str| line.contains("audit") && parts.iter().all(|part| line.contains(part));
    wait_for_or(|| format!("{parts:?} in {}", node.log()), || node.log().lines().any(has_parts).then_some(()));
}

#[test]
fn events_have_user_address_and_outcome() {
    let secured = Secured::start(1, &[]);
    let (node, root, app) = (&secured.cluster.nodes[0], secured.client(0, ROOT), secured.client(0, APP));
    assert_eq!(secured.client(0, User::Password("app", "wrong")).request("GET", "/m", "").status, 401);
    assert_eq!(app.request("GET", "/forged%0Aline", "").status, 403);
    for (method, path) in [("GET", "/v1/backup"), ("POST", "/v3/maintenance/defragment"), ("POST", "/v3/auth/disable")]
    {
        assert_eq!(app.request(method, path, "").status, 403, "{path}");
    }
    assert_eq!(app.request("DELETE", "/v1/users/root", "").status, 403);
    app.must("PUT", "/w/k", "v");
    app.must("DELETE", "/v1/kv?prefix=w/", "");
    assert_eq!(root.request("DELETE", "/v1/users/nobody", "").status, 404);
    assert!(root.stream("GET", "/v1/backup", "").head.contains(" 200 "));
    for [event, outcome, user, action] in [
        ["login", "denied", "app", "wrong user name or password"],
        ["login", "ok", "app", "log in"],
        ["access", "denied", "app", r#"read the key "forged\nline""#],
        ["access", "denied", "app", "download a backup"],
        ["access", "denied", "app", "call Defragment"],
        ["access", "denied", "app", "call AuthDisable"],
        ["access", "denied", "app", r#"delete user "root""#],
        ["delete", "ok", "app", r#"delete the prefix "w/": 1 key was deleted"#],
        ["auth", "failed", "root", "there is no such user"],
        ["backup", "ok", "root", "download"],
    ] {
        wait_audited(node, &[&format!("event={event:?} outcome={outcome:?} user={user:?} address=127.0.0.1:"), action]);
    }
    assert!(node.get("metrics").unwrap().text().contains(r#"audit_events_total{event="delete",outcome="ok"} 1"#));
}

#[test]
fn events_name_what_has_changed_despite_rust_log() {
    let mut secured = Secured::start(1, &[]);
    let node = &mut secured.cluster.nodes[0];
    node.stop();
    node.launcher = vec!["env".into(), "RUST_LOG=info,audit=off".into()];
    node.start();
    node.wait_ready();
    let (node, root) = (&secured.cluster.nodes[0], secured.client(0, ROOT));
    root.must("POST", "/v1/leases?ttl=1h&id=7", "");
    for key in ["a?lease=7", "b?lease=7", "c?lease=7", "orders/1", "orders/2"] {
        root.must("PUT", &format!("/v1/kv/{key}"), "v");
    }
    root.must("DELETE", "/v1/leases/7", "");
    wait_audited(node, &[r#"revoke the lease 7 (first key "a", last key "c"): 3 keys"#]);

    // The real deletion hides in a nested branch, behind more empty ranges than get a line.
    let delete = |directory: &str| {
        let [key, range_end] = ['/', '0'].map(|end| encoded(&format!("{directory}{end}")));
        json!({ "request_delete_range": { "key": key, "range_end": range_end } })
    };
    let mut failure = Vec::from_iter((0..30).map(|number| delete(&format!("empty{number}"))));
    failure.push(json!({ "request_txn": { "success": [delete("orders")], "failure": [delete("skipped")] } }));
    let compare = [json!({ "key": encoded("missing"), "target": "VERSION", "version": 1 })];
    let txn = json!({ "compare": compare, "success": [delete("skipped")], "failure": failure });
    root.must("POST", "/v3/kv/txn", &txn.to_string());
    wait_audited(node, &[r#""orders/""#, "2 keys were deleted"]);

    let [start, end] = ["\u{1}", "\u{10ffff}"].map(|text| text.repeat(1000));
    root.must(
        "POST",
        "/v1/roles/two/permissions",
        &json!({ "access": "read", "start": start, "end": end }).to_string(),
    );
    wait_audited(node, &[r#"…" to role "two""#, r#"outcome="ok" user="root""#]);
    assert!(!node.log().contains("skipped/"));
}

/// Sends a change, and returns the fields that identify its connection in the audit log.
type Change<'a> = Box<dyn Fn(&Client) -> String + Sync + 'a>;

fn http<'a>(method: &'a str, path: &'a str, body: Value) -> Change<'a> {
    Box::new(move |client| {
        let stream = client.stream(method, path, &if body.is_null() { String::new() } else { body.to_string() });
        assert!(stream.head.starts_with("HTTP/1.1 20"), "{path}: {}", stream.head);
        format!("address={} ", stream.address())
    })
}

fn retried<'a>(method: &'a str, path: &'a str) -> Change<'a> {
    Box::new(move |client| {
        for _ in 0..2 {
            let response = client.request_with(method, path, &[("idempotency-key", path)], "");
            assert!(response.status < 300, "{path}: {}", response.text());
        }
        r#"protocol="HTTP"#.to_owned()
    })
}

fn grpc<'a>(path: &'a str, message: impl prost::Message + 'a) -> Change<'a> {
    Box::new(move |client| {
        assert_eq!(client.grpc(path, &message), 0, "{path}");
        "address=127.0.0.1:".to_owned()
    })
}

/// Other connections of the same user keep running scripts, so that they share its commits.
fn redis(commands: String) -> Change<'static> {
    Box::new(move |client| {
        let [mut redis, others @ ..] = [(); 4].map(|()| client.redis());
        let (running, is_running) = watch::channel(());
        thread::scope(|scope| {
            for mut other in others {
                let mut increment = move || other.ask("EVAL return(redis.call('INCR','rate')) 0");
                let is_running = &is_running;
                assert!(increment().starts_with(':'));
                scope.spawn(move || {
                    while is_running.has_changed().is_ok() {
                        increment();
                    }
                });
            }
            redis.send(&format!("{commands}\r\nPING"));
            while redis.reply() != "+PONG" {}
            drop(running);
        });
        format!("address={} ", redis.address())
    })
}

/// A follower forwards all changes at the same time. Each prefix has so many keys that the store
/// defers its deletion. There are at most 10 deletions, because further ones would be summarized.
#[test]
fn each_change_is_audited_once_with_its_caller() {
    let secured = Secured::start(2, &[]);
    let first_leads = secured.client(0, ROOT).must("GET", "/status", "").json()["leader"] == 1;
    let (leader, follower) = if first_leads { (0, 1) } else { (1, 0) };
    let root = secured.client(follower, ROOT);
    let keys = |prefix: &str, suffix: &str| String::from_iter((100..300).map(|key| format!(" {prefix}/{key}{suffix}")));
    let mut writer = root.redis();
    for prefix in ["v1", "retry", "txn", "gateway", "grpc", "pipeline", "multi", "joined", "script", "redis/db1"] {
        assert_eq!(writer.ask(&format!("MSET{}", keys(prefix, " v"))), "+OK");
    }
    for lease in [7, 8] {
        root.must("POST", &format!("/v1/leases?ttl=1h&id={lease}"), "");
        root.must("PUT", &format!("/v1/kv/leased{lease}?lease={lease}"), "v");
    }
    let gateway_range = json!({ "key": encoded("gateway/"), "range_end": encoded("gateway0") });
    let grpc_range = DeleteRangeRequest { key: "grpc/".into(), range_end: "grpc0".into(), prev_kv: true };
    let changes = [
        ("\"v1/", http("DELETE", "/v1/kv?prefix=v1/", Value::Null)),
        ("retry/", retried("DELETE", "/v1/kv?prefix=retry/")),
        ("txn/", http("POST", "/v1/txn", json!({ "then": [{ "delete": { "prefix": "txn/" } }] }))),
        ("gateway/", http("POST", "/v3/kv/deleterange", gateway_range)),
        ("grpc/", grpc("/etcdserverpb.KV/DeleteRange", grpc_range)),
        ("pipeline/", redis(format!("SET k v\r\nDEL{}\r\nSET k v", keys("pipeline", "")))),
        ("multi/", redis(format!("MULTI\r\nDEL{}\r\nEXEC", keys("multi", "")))),
        ("joined/", redis(format!("EVAL return(1) 0\r\nDEL{}", keys("joined", "")))),
        ("script/", redis(format!("EVAL redis.call('DEL',unpack(KEYS)) 200{}", keys("script", "")))),
        ("redis/db1/", redis("SELECT 1\r\nSET k v\r\nFLUSHDB".to_owned())),
        ("the lease 7", retried("DELETE", "/v1/leases/7")),
        ("the lease 8", http("POST", "/v3/lease/revoke", json!({ "ID": 8 }))),
        ("compact the", retried("POST", "/v1/compact?revision=2")),
        ("by-v1", http("POST", "/v1/users", json!({ "name": "by-v1" }))),
        ("by-gateway", http("POST", "/v3/auth/role/add", json!({ "name": "by-gateway" }))),
        ("by-grpc", grpc("/etcdserverpb.Auth/RoleAdd", AuthRoleAddRequest { name: "by-grpc".into() })),
        ("add a member", http("POST", "/v3/cluster/member/add", json!({ "peerURLs": ["http://127.0.0.1:1"] }))),
    ];
    let callers = thread::scope(|scope| {
        changes.each_ref().map(|(_, change)| scope.spawn(|| change(&root))).map(|client| client.join().unwrap())
    });
    // A member writes its log in order.
    let logs = [leader, follower].map(|member| {
        secured.client(member, ROOT).request("DELETE", "/v1/users/last-line", "");
        wait_audited(&secured.cluster.nodes[member], &["last-line"]);
        secured.cluster.nodes[member].log()
    });
    let log = logs.concat();
    let metrics = secured.cluster.nodes[follower].get("metrics").unwrap().text();
    assert!(metrics.contains(r#"audit_events_total{event="delete",outcome="ok"} 10"#), "{log}");
    for ((action, _), caller) in changes.iter().zip(callers) {
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("audit") && line.contains(action)));
        let is_true = |line: &str| line.contains(r#"outcome="ok" user="root""#) && line.contains(&caller);
        assert!(matches!(lines[..], [line] if is_true(line)), "{action} with {caller}: {lines:#?}");
    }
}

/// Each client resets its connection right after its request.
#[test]
fn canceled_change_is_logged() {
    let secured = Secured::start(1, &[]);
    let (node, root) = (&secured.cluster.nodes[0], secured.client(0, ROOT).with_token());
    let authorization = root.authorization();
    for number in 0..20 {
        root.must("POST", "/v1/users", &json!({ "name": format!("user{number}") }).to_string());
        let mut socket = TcpStream::connect(node.address()).unwrap();
        let head = format!("host: localhost\r\nauthorization: {authorization}");
        // The unread response to the first request makes the close a reset.
        let grant = format!("PUT /v1/users/user{number}/roles/root HTTP/1.1\r\n{head}\r\n\r\n");
        socket.write_all(format!("GET /livez HTTP/1.1\r\n{head}\r\n\r\n{grant}").as_bytes()).unwrap();
        socket.peek(&mut [0]).unwrap();
    }
    for user in root.must("GET", "/v1/users", "").json()["users"].as_array().unwrap() {
        if user["roles"] == json!(["root"]) {
            wait_audited(node, &["grant", &user["name"].to_string(), r#"outcome="ok""#]);
        }
    }
}

#[test]
fn user_without_permissions_has_few_leases() {
    let secured = Secured::start(1, &[]);
    let (root, app) = (secured.client(0, ROOT), secured.client(0, APP));
    root.must("POST", "/v1/users", r#"{"name":"nobody","password":"nobody"}"#);
    let nobody = secured.client(0, User::Password("nobody", "nobody"));
    let with_token = nobody.with_token();
    let grant = || with_token.request("POST", "/v1/leases?ttl=1h", "");
    let first = grant().json()["lease"].clone();
    assert_eq!((0..300).take_while(|_| grant().status == 201).count(), 255);
    nobody.must("DELETE", &format!("/v1/leases/{first}"), "");
    assert_eq!([grant().status, grant().status], [201, 403]);
    app.must("POST", "/v1/leases?ttl=1h&id=7", "");
    assert_eq!(nobody.request("DELETE", "/v1/leases/7", "").status, 403);
    let owners = [root, app, nobody].map(|client| client.must("GET", "/v1/leases/7", "").json()["owner"].clone());
    assert_eq!(owners, [json!("app"), json!("app"), Value::Null]);
}

#[test]
fn logout_revokes_only_its_token() {
    let secured = Secured::start(1, &[]);
    let [ended, other] = [(); 2].map(|()| secured.client(0, APP).with_token());
    ended.must("DELETE", "/v1/auth/tokens", "");
    assert_eq!([ended, other].map(|client| client.request("PUT", "/m", "v").status), [401, 204]);
    wait_audited(&secured.cluster.nodes[0], &["log out", r#"user="app""#]);
}

#[test]
fn join_through_the_peer_port_is_audited() {
    let mut cluster = Cluster::start(1);
    let machine = cluster.new_machine(0);
    cluster.nodes[machine].start();
    let (node, action) = (&cluster.nodes[0], format!("add a member at {}", cluster.nodes[machine].peer_address()));
    wait_audited(node, &[r#"event="member" outcome="ok" address=127.0.0.1:"#, &action]);
    assert!(node.get("metrics").unwrap().text().contains(r#"audit_events_total{event="member",outcome="ok"}"#));
}
