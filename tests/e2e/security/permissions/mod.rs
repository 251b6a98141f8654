//! Tests users, roles and permissions through every protocol. These clusters have no TLS, so that the
//! tests can speak each protocol directly.

mod audit;
mod clients;
mod lifecycle;
mod overload;
mod revocation;
mod rules;

use serde_json::{Value, json};

use self::clients::{Client, Protocol, Redis, User, encoded};
use crate::harness::*;
use crate::redis_port::{connect, query};

const ROOT: User = User::Password("root", "root-password");
const APP: User = User::Password("app", "app-password");

/// A cluster with authentication. Two roles let `app` read `r/`, write `w/`, and do both from `m` to `p`.
struct Secured {
    cluster: Cluster,
    redis_ports: Vec<u16>,
}

impl Secured {
    fn start(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::new(count);
        let redis_ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        for (node, port) in cluster.nodes.iter_mut().zip(&redis_ports) {
            node.set_flags(&[flags, &["--listen-redis", &format!("127.0.0.1:{port}")]].concat());
        }
        cluster.start_all();
        let secured = Secured { cluster, redis_ports };
        let root = secured.client(0, ROOT);
        for (path, body) in [
            ("users", json!({ "name": "root", "password": "root-password" })),
            ("users", json!({ "name": "app", "password": "app-password" })),
            ("roles", json!({ "name": "one" })),
            ("roles", json!({ "name": "two" })),
            ("roles/one/permissions", json!({ "access": "read", "prefix": "r/" })),
            ("roles/one/permissions", json!({ "access": "readwrite", "start": "m", "end": "o" })),
            ("roles/two/permissions", json!({ "access": "write", "prefix": "w/" })),
            ("roles/two/permissions", json!({ "access": "readwrite", "start": "n", "end": "p" })),
        ] {
            root.must("POST", &format!("/v1/{path}"), &body.to_string());
        }
        for path in ["root/roles/root", "app/roles/one", "app/roles/two"] {
            root.must("PUT", &format!("/v1/users/{path}"), "");
        }
        root.must("PUT", "/v1/auth", r#"{"enabled":true}"#);
        secured
    }

    fn client(&self, member: usize, user: User) -> Client {
        Client { port: self.cluster.nodes[member].port, redis_port: self.redis_ports[member], user }
    }
}

#[test]
fn denial_names_the_user_and_what_the_user_lacks() {
    let secured = Secured::start(1, &[]);
    let (root, app) = (secured.client(0, ROOT), secured.client(0, APP));
    let lease = root.request("POST", "/v1/leases?ttl=1h", "").json()["lease"].to_string();
    root.must("PUT", &format!("/v1/kv/hidden?lease={lease}"), "v");
    let txn = json!({ "then": [{ "put": { "key": "w/a", "value": "" } }], "else": [{ "get": { "prefix": "x/" } }] });
    for (method, path, body, lack) in [
        ("GET", "/w/a", "", r#"may not read the key "w/a""#),
        ("PUT", "/v1/kv/r/a", "", r#"may not write the key "r/a""#),
        ("POST", "/v1/kv/w/a?add=1", "", r#"may not read the key "w/a""#),
        ("POST", "/v1/txn", &txn.to_string(), r#"may not read the prefix "x/""#),
        ("GET", "/v1/watch", "", "may not read all keys"),
        ("GET", "/v1/users", "", "lacks the role root"),
        // The user may not learn the names of these keys.
        ("DELETE", &format!("/v1/leases/{lease}"), "", "may not write all keys of a lease"),
        ("GET", "/v1/leases", "", "may not read all keys of a lease"),
    ] {
        let denied = app.request(method, path, body);
        let text =
            if path.starts_with("/v1/") { denied.json()["detail"].as_str().unwrap().to_owned() } else { denied.text() };
        let expected = format!("permission denied: the user \"app\" {lack}");
        assert!(denied.status == 403 && text.trim_end().ends_with(&expected), "{method} {path}: {text}");
    }
}

/// A follower gets each request right after the leader has changed the permissions.
#[test]
fn permissions_are_the_same_in_every_protocol() {
    let secured = Secured::start(3, &[]);
    let app = secured.client(1, APP);
    for app in [app.with_token(), app] {
        for protocol in Protocol::ALL {
            let may = |key| (app.may_get(protocol, key), app.may_put(protocol, key));
            let expected = [(true, false), (false, true), (true, true), (true, true), (false, false), (false, false)];
            assert_eq!(["r/k", "w/k", "m", "ozz", "p", "r"].map(may), expected, "{protocol:?}");
        }
        for protocol in [Protocol::V1, Protocol::Gateway, Protocol::Redis] {
            let may_list = ["r/", "r/sub", "n", "r", "w/", ""].map(|prefix| app.may_list(protocol, prefix));
            assert_eq!(may_list, [true, true, true, false, false, false], "{protocol:?}");
        }
        let status = |query| app.request("GET", &format!("/v1/kv?{query}"), "").status;
        assert_eq!(["start=m&end=p", "start=m&end=p0", "start=m"].map(status), [200, 403, 403], "two roles together");
    }
}

#[test]
fn script_has_the_permissions_of_its_user() {
    let secured = Secured::start(1, &[]);
    let mut redis = secured.client(0, APP).redis();
    assert_eq!(redis.ask("EVAL return(redis.call('SET','w/k',1)) 0"), "+OK", "a blind write needs no read");
    for call in ["'GET','w/k'", "'SET','r/k',1", "'KEYS','*'"] {
        let reply = redis.ask(&format!("EVAL redis.call('SET','m',1);redis.call({call}) 0"));
        assert!(reply.starts_with("-NOPERM"), "{call}: {reply}");
    }
    secured.client(0, ROOT).must("PUT", "/r/k", "1");
    assert_eq!(redis.ask("EVAL redis.pcall('RENAME','r/k','m');return(redis.call('EXISTS','m')) 0"), ":0");
}

#[test]
fn split_del_checks_all_permissions_first() {
    let secured = Secured::start(1, &[]);
    let mut redis = connect(secured.redis_ports[0]);
    assert_eq!(query(&mut redis, "AUTH app app-password"), "OK");
    assert_eq!(query(&mut redis, "SET w/k 1"), "OK");
    let permitted = vec!["w/k"; 10_001];
    let denied = redis::cmd("DEL").arg(&permitted).arg("r/k").exec(&mut redis).unwrap_err();
    assert_eq!(denied.code(), Some("NOPERM"));
    assert_eq!(redis::cmd("UNLINK").arg(&permitted).query::<u64>(&mut redis).unwrap(), 1);
}

#[test]
fn operation_that_reveals_a_value_needs_read() {
    let secured = Secured::start(1, &[]);
    let app = secured.client(0, APP);
    app.must("PUT", "/w/k", "1");
    for condition in [("if-match", "\"1\""), ("if-none-match", "*")] {
        for path in ["/w/k", "/v1/kv/w/k"] {
            let denied = app.request_with("PUT", path, &[condition], "2");
            assert_eq!((denied.status, denied.headers.get("etag")), (403, None), "{condition:?}");
        }
    }
    assert_eq!(app.request("POST", "/v1/kv/w/k?add=1", "").status, 403);
    let mut redis = app.redis();
    for command in
        ["GETSET w/k 2", "SET w/k 2 GET", "SETNX w/k 2", "INCR w/k", "APPEND w/k 2", "GETDEL w/k", "WATCH w/k"]
    {
        assert!(redis.ask(command).starts_with("-NOPERM"), "{command}");
    }
    assert_eq!(secured.client(0, ROOT).must("GET", "/w/k", "").text(), "1");
}

#[test]
fn role_grants_a_redis_database_by_prefix() {
    let secured = Secured::start(1, &[]);
    let root = secured.client(0, ROOT);
    root.must("POST", "/v1/roles/one/permissions", r#"{"access":"readwrite","prefix":"redis/db1/"}"#);
    root.must("PUT", "/redis/db2/k", "1");
    let mut redis = secured.client(0, APP).redis();
    for (command, reply) in [
        ("SELECT 2", "+OK"),
        ("GET k", "-NOPERM"),
        ("FLUSHDB", "-NOPERM"),
        ("SELECT 1", "+OK"),
        ("FLUSHDB", "+OK"),
        ("SET k 1", "+OK"),
        ("DBSIZE", ":1"),
        ("INFO keyspace", "$"),
    ] {
        assert!(redis.ask(command).starts_with(reply), "{command}");
    }
    let expected = ["# Keyspace", "db0:keys=2,expires=0,avg_ttl=0", "db1:keys=1,expires=0,avg_ttl=0", ""];
    assert_eq!(expected.map(|_| redis.reply()), expected);
}

/// The bypasses that etcd has published, as a client sends them.
#[test]
fn published_etcd_bypasses_are_denied() {
    let secured = Secured::start(1, &[]);
    let (root, app) = (secured.client(0, ROOT), secured.client(0, APP).with_token());
    root.must("POST", "/v1/leases?ttl=1h&id=7", "");
    root.must("PUT", "/v1/kv/secret?lease=7", "value");
    let nested =
        |op: Value| json!({ "success": [{ "request_txn": { "failure": [{ "request_txn": { "success": [op] } }] } }] });
    for (name, path, body) in [
        ("CVE-2026-33343", "kv/txn", nested(json!({ "request_range": { "key": encoded("secret") } }))),
        ("CVE-2026-33343", "kv/txn", nested(json!({ "request_delete_range": { "key": encoded("secret") } }))),
        ("CVE-2026-44283", "kv/txn", nested(json!({ "request_put": { "key": encoded("w/k"), "prev_kv": true } }))),
        ("CVE-2026-44283", "kv/txn", nested(json!({ "request_put": { "key": encoded("w/k"), "lease": 7 } }))),
        ("CVE-2026-33413", "kv/compaction", json!({ "revision": 1 })),
        ("CVE-2026-33413", "maintenance/alarm", json!({ "action": "ACTIVATE", "alarm": "NOSPACE" })),
        ("CVE-2026-33413", "lease/revoke", json!({ "ID": 7 })),
        ("CVE-2026-33413", "lease/keepalive", json!({ "ID": 7 })),
        ("CVE-2026-33413", "lease/leases", json!({})),
        ("CVE-2023-32082", "lease/timetolive", json!({ "ID": 7, "keys": true })),
    ] {
        let response = app.request("POST", &format!("/v3/{path}"), &body.to_string());
        assert!(response.text().contains("etcdserver: permission denied"), "{name}, {path}: {}", response.text());
    }
    // GHSA-xg4h-6gfc-h4m8
    let endless = json!({ "create_request": { "key": encoded("r/k"), "range_end": encoded("\0") } });
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    app.stream("POST", "/v3/watch", &endless.to_string()).until(reason);
    assert_eq!(root.must("GET", "/secret", "").text(), "value");
}

/// The difference between two hashes is the hash of one write, whose value a user could then guess.
#[test]
fn status_shows_hashes_only_to_root() {
    let secured = Secured::start(1, &[]);
    let has_hashes = |user| secured.client(0, user).must("GET", "/status", "").text().contains("state_hash");
    assert_eq!([ROOT, APP].map(has_hashes), [true, false]);
}

#[test]
fn cursor_of_another_list_reveals_nothing() {
    let secured = Secured::start(1, &[]);
    let root = secured.client(0, ROOT);
    for key in ["a/1", "a/2", "private", "r/1"] {
        root.must("PUT", &format!("/{key}"), "v");
    }
    let cursor = root.must("GET", "/v1/kv?prefix=a/&limit=1", "").json()["cursor"].as_str().unwrap().to_owned();
    let page = secured.client(0, APP).must("GET", &format!("/v1/kv?prefix=r/&cursor={cursor}"), "").json();
    assert_eq!((page["kvs"].as_array().unwrap().len(), &page["kvs"][0]["key"]), (1, &json!("r/1")));
}

#[test]
fn idempotency_key_belongs_to_its_user() {
    let secured = Secured::start(1, &[]);
    let (root, app) = (secured.client(0, ROOT), secured.client(0, APP));
    let add = |client: &Client| client.request_with("POST", "/v1/kv/n?add=1", &[("idempotency-key", "same")], "");
    assert_eq!([&root, &app, &root, &app.with_token()].map(|client| add(client).text()), ["1", "2", "1", "2"]);
    root.must("DELETE", "/v1/users/app/roles/one", "");
    root.must("DELETE", "/v1/users/app/roles/two", "");
    assert_eq!(add(&app).status, 403, "the stored result is not replayed");
}

#[test]
fn login_before_enable_stays_valid() {
    let secured = Secured::start(1, &[]);
    let (root, ended) = (secured.client(0, ROOT), secured.client(0, APP).with_token());
    let add = || ended.request_with("POST", "/v1/kv/n?add=1", &[("idempotency-key", "same")], "");
    assert_eq!(add().text(), "1");
    root.must("PUT", "/v1/auth", r#"{"enabled":false}"#);
    assert_eq!(add().text(), "1", "a retry finds its result");
    let mut users = secured.client(0, APP).stream("GET", "/v1/watch?key=m", "");
    let mut redis = secured.client(0, APP).redis();
    root.must("PUT", "/v1/auth", r#"{"enabled":true}"#);
    assert_eq!(add().status, 401, "disabling authentication has ended the token");
    assert_eq!(redis.ask("SET m v"), "+OK", "a client can log in before authentication is on");
    users.until("event: put");
}

#[test]
fn redis_login_follows_the_connection() {
    let secured = Secured::start(1, &[]);
    let root = secured.client(0, ROOT);
    root.must("POST", "/v1/users", r#"{"name":"default","password":"shared"}"#);
    let mut redis = Redis::connect(secured.redis_ports[0]);
    let pipeline = [
        ("SET m 1", "-NOAUTH"),
        ("AUTH app app-password", "+OK"),
        ("SET m 1", "+OK"),
        ("SET r/k 1", "-NOPERM"),
        ("INCR m", ":2"),
        ("AUTH shared", "+OK"),
        ("INCR m", "-NOPERM"),
        ("AUTH root root-password", "+OK"),
        ("RESET", "+RESET"),
        ("PING", "-NOAUTH"),
        ("AUTH root root-password", "+OK"),
        ("HELLO 2 AUTH root wrong", "-WRONGPASS"),
        ("PING", "-NOAUTH"),
        ("AUTH app app-password", "+OK"),
        ("MULTI", "+OK"),
        ("SET r/k 1", "-NOPERM"),
        ("EXEC", "-EXECABORT"),
        ("MULTI", "+OK"),
        ("SET w/k 1", "+QUEUED"),
    ];
    redis.send(&pipeline.map(|(command, _)| command).join("\r\n"));
    for (command, reply) in pipeline {
        assert_eq!(redis.reply().split(' ').next(), Some(reply), "{command}");
    }
    root.must("DELETE", "/v1/users/app/roles/two", "");
    assert!(redis.ask("EXEC").starts_with("-NOPERM"));
    root.must("PUT", "/v1/users/app/password", r#"{"password":"new"}"#);
    assert!(redis.ask("PING").starts_with("-NOAUTH"));
}

#[test]
fn etcd_errors_have_the_texts_that_clients_expect() {
    let secured = Secured::start(1, &[]);
    let root = secured.client(0, ROOT);
    let error = |client: &Client, path: &str, body: Value| {
        let response = client.request("POST", &format!("/v3/{path}"), &body.to_string());
        format!("{} {} {}", response.json()["code"], response.status, response.json()["error"].as_str().unwrap_or("ok"))
    };
    let (anonymous, expired) = (secured.client(0, User::Anonymous), secured.client(0, User::Token("expired".into())));
    let reversed = json!({ "name": "one", "perm": { "key": encoded("b"), "range_end": encoded("a") } });
    for (client, path, body, code, text) in [
        (&anonymous, "kv/range", json!({}), "3 400", "user name is empty"),
        (&expired, "kv/range", json!({}), "16 401", "invalid auth token"),
        (
            &expired,
            "auth/authenticate",
            json!({ "name": "x" }),
            "3 400",
            "authentication failed, invalid user ID or password",
        ),
        (&secured.client(0, APP), "lock/lock", json!({ "name": encoded("x") }), "2 500", "permission denied"),
        (&root, "auth/role/grant", json!({ "name": "one" }), "3 400", "permission not given"),
        (&root, "auth/role/grant", reversed, "3 400", "invalid auth management"),
        (&root, "auth/user/delete", json!({ "name": "root" }), "3 400", "invalid auth management"),
        (&root, "auth/user/add", json!({ "name": "app" }), "9 400", "user name already exists"),
        (&root, "auth/user/get", json!({ "name": "x" }), "9 400", "user name not found"),
        (&root, "auth/role/add", json!({ "name": "one" }), "9 400", "role name already exists"),
        (&root, "auth/role/get", json!({ "role": "x" }), "9 400", "role name not found"),
        (&root, "auth/user/revoke", json!({ "name": "app", "role": "x" }), "9 400", "role is not granted to the user"),
        (
            &root,
            "auth/role/revoke",
            json!({ "role": "one", "key": "eA==" }),
            "9 400",
            "permission is not granted to the role",
        ),
    ] {
        assert_eq!(error(client, path, body), format!("{code} etcdserver: {text}"), "{path}");
    }
    root.must("POST", "/v3/auth/disable", "{}");
    assert_eq!(error(&root, "auth/authenticate", json!({})), "9 400 etcdserver: authentication is not enabled");
    root.must("DELETE", "/v1/users/root/roles/root", "");
    assert_eq!(error(&root, "auth/enable", json!({})), "9 400 etcdserver: root user does not have root role");
    root.must("DELETE", "/v1/users/root", "");
    assert_eq!(error(&root, "auth/enable", json!({})), "9 400 etcdserver: root user does not exist");
}
