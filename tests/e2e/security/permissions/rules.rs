//! Finds every route, etcd method and Redis command, and tries it as an unauthenticated client and
//! as a user without permissions. A new one fails here until a list below states its access rule.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;

use super::clients::connect;
use super::*;
use crate::harness::{Cluster, free_port, request};

const NOBODY: User = User::Password("nobody", "nobody-password");

fn start() -> Secured {
    let secured = Secured::start(1, &["--redis-allow-flush"]);
    let root = secured.client(0, ROOT);
    root.must("POST", "/v1/users", r#"{"name":"nobody","password":"nobody-password"}"#);
    root.must("POST", "/v1/leases?ttl=1h&id=1", "");
    root.must("PUT", "/v1/kv/1?lease=1", "1");
    secured
}

/// Returns the names that a client may use.
fn usable(names: &[String], is_denied: impl Fn(&str) -> bool) -> BTreeSet<&str> {
    names.iter().map(String::as_str).filter(|name| !is_denied(name)).collect()
}

#[test]
fn discovery_needs_a_user_if_members_have_tls() {
    let port = free_port();
    let _cluster = Cluster::start_secured(1, &[&format!("--listen-plain=127.0.0.1:{port}")]);
    assert_eq!(request("GET", port, "/v1/discovery", b"").unwrap().status, 401);
}

#[test]
fn every_http_route_has_an_access_rule() {
    // Discovery needs a user only if a port has TLS.
    const ANONYMOUS: [&str; 8] = [
        "GET /health",
        "GET /livez",
        "GET /metrics",
        "GET /readyz",
        "GET /version",
        "GET /v1/auth",
        "GET /v1/discovery",
        "POST /v1/auth/tokens",
    ];
    const ANY_USER: [&str; 9] = [
        "DELETE /v1/auth/tokens",
        "GET /status",
        "GET /v1/auth/whoami",
        "GET /v1/members",
        "GET /v1/members/1",
        "GET /v1/openapi.json",
        "GET /v1/positions",
        "GET /v1/verdict",
        "POST /v1/leases",
    ];
    let secured = start();
    let description = secured.client(0, ROOT).must("GET", "/v1/openapi.json", "").json();
    let mut routes = Vec::from_iter(ANONYMOUS.iter().chain(&ANY_USER).map(ToString::to_string));
    routes.extend(["GET", "PUT", "POST", "DELETE"].map(|method| format!("{method} /1")));
    for (path, methods) in description["paths"].as_object().unwrap() {
        let path = Vec::from_iter(path.split('/').map(|part| if part.starts_with('{') { "1" } else { part })).join("/");
        let methods = methods.as_object().unwrap().keys().filter(|name| !matches!(&name[..], "parameters" | "head"));
        routes.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let status = |user: User, route: &str| {
        // A valid request, so that it is not rejected before the check.
        let (query, body) = match route {
            "DELETE /v1/kv" => ("?all=true", ""),
            "DELETE /v1/roles/1/permissions" => ("?prefix=", ""),
            "POST /v1/locks/1" | "DELETE /v1/locks/1" => ("?lease=1", ""),
            "POST /v1/kv/1" => ("?add=1", ""),
            "POST /v1/leases" => ("?ttl=1s", ""),
            "POST /v1/compact" => ("?revision=1", ""),
            "POST /v1/undo" => ("?revision=2", ""),
            "POST /v1/txn" => ("", r#"{"then":[{"get":{"key":"1"}}]}"#),
            "POST /1" | "POST /v1/members" | "PUT /v1/members/1" => ("", "http://127.0.0.1:1"),
            "PUT /v1/auth" => ("", r#"{"enabled":false}"#),
            "POST /v1/users" | "POST /v1/roles" => ("", r#"{"name":"new"}"#),
            "PUT /v1/users/1/password" => ("", r#"{"password":"new"}"#),
            "POST /v1/roles/1/permissions" => ("", r#"{"access":"read","prefix":""}"#),
            _ => ("", ""),
        };
        let (method, path) = route.split_once(' ').unwrap();
        secured.client(0, user).stream(method, &format!("{path}{query}"), body).head
    };
    let is_challenge = |head: String| head.starts_with("HTTP/1.1 401") && head.contains("Www-Authenticate: Basic");
    assert_eq!(usable(&routes, |route| is_challenge(status(User::Anonymous, route))), ANONYMOUS.into());
    let for_users = usable(&routes, |route| status(NOBODY, route).starts_with("HTTP/1.1 403"));
    assert_eq!(for_users, BTreeSet::from_iter(ANONYMOUS.into_iter().chain(ANY_USER)));
}

#[test]
fn every_etcd_method_has_an_access_rule() {
    // Each watch in a stream is checked on its own.
    const ANONYMOUS: [&str; 5] =
        ["Auth/AuthStatus", "Auth/Authenticate", "Health/Check", "Health/Watch", "Watch/Watch"];
    const ANY_USER: [&str; 5] =
        ["Cluster/MemberList", "Lease/LeaseGrant", "Lease/LeaseTimeToLive", "Maintenance/Alarm", "Maintenance/Status"];
    let secured = start();
    let mut paths = Vec::new();
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/crates/support/etcd-proto/proto")).unwrap() {
        let (mut package, mut service) = (String::new(), String::new());
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            match line.trim().split([' ', ';', '(']).collect::<Vec<_>>()[..] {
                ["package", name, ..] => package = name.to_owned(),
                ["service", name, ..] => service = name.to_owned(),
                ["rpc", name, ..] => paths.push(format!("/{package}.{service}/{name}")),
                _ => {}
            }
        }
    }
    let call = |client: &Client, path: &str| {
        use raftkv_etcd_proto::etcdserverpb::*;
        use raftkv_etcd_proto::v3electionpb::{LeaderKey, ResignRequest};
        let put = PutRequest { key: "1".into(), ..Default::default() };
        // Most requests are valid with a key, a name or an ID in their first field.
        match path.rsplit_once('/').unwrap().1 {
            "Txn" => {
                let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
                client.grpc(path, &TxnRequest { success, ..Default::default() })
            }
            "Proclaim" | "Resign" => {
                client.grpc(path, &ResignRequest { leader: Some(LeaderKey { key: put.key, ..Default::default() }) })
            }
            "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive" | "LeaseGrant" => {
                client.grpc(path, &LeaseRevokeRequest { id: 1 })
            }
            "Watch" if path.contains("Watch/") => client.grpc(
                path,
                &WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(Default::default())) },
            ),
            "MemberList" | "Alarm" => client.grpc(path, &()),
            _ => client.grpc(path, &put),
        }
    };
    let short = |paths: BTreeSet<&str>| {
        BTreeSet::from_iter(paths.into_iter().map(|path| path.rsplit('.').next().unwrap().to_owned()))
    };
    let expired = secured.client(0, User::Token("expired".into()));
    assert_eq!(short(usable(&paths, |path| call(&expired, path) == 16)), ANONYMOUS.map(str::to_owned).into());
    // Locks and elections deny with the code `Unknown`.
    let nobody = secured.client(0, NOBODY).with_token();
    let for_users = short(usable(&paths, |path| matches!(call(&nobody, path), 2 | 7)));
    assert_eq!(for_users, ANONYMOUS.into_iter().chain(ANY_USER).map(str::to_owned).collect());
}

#[test]
fn every_redis_command_has_an_access_rule() {
    const ANONYMOUS: [&str; 3] = ["AUTH", "QUIT", "RESET"];
    const ANY_USER: [&str; 25] = [
        "CLIENT",
        "COMMAND",
        "CONFIG",
        "DISCARD",
        "ECHO",
        "EVAL",
        "EVALSHA",
        "EVALSHA_RO",
        "EVAL_RO",
        "EXEC",
        "HELLO",
        "INFO",
        "MULTI",
        "PING",
        "PSUBSCRIBE",
        "PUNSUBSCRIBE",
        "ROLE",
        "SCRIPT",
        "SELECT",
        "SENTINEL",
        "SUBSCRIBE",
        "TIME",
        "UNSUBSCRIBE",
        "UNWATCH",
        "WAIT",
    ];
    let secured = start();
    let mut root = secured.client(0, ROOT).redis();
    let count: usize = root.ask("COMMAND LIST")[1..].parse().unwrap();
    let names = Vec::from_iter((0..count).map(|_| (root.reply(), root.reply()).1));
    // Tries each number of arguments, because only valid commands reach the check of their keys.
    let replies = |user: User, name: &str| {
        let client = secured.client(0, user);
        ["", " 0", " 1 1", " 1 1 1"].map(|arguments| client.redis().ask(&format!("{name}{arguments}")))
    };
    let is_denied = |replies: [String; 4], code: &str| {
        replies.iter().all(|reply| reply.starts_with('-')) && replies.iter().any(|reply| reply.starts_with(code))
    };
    let needs_login = |name: &str| name != "AUTH" && is_denied(replies(User::Anonymous, name), "-NOAUTH");
    assert_eq!(usable(&names, needs_login), ANONYMOUS.into());
    let for_users = usable(&names, |name| name != "AUTH" && is_denied(replies(NOBODY, name), "-NOPERM"));
    assert_eq!(for_users, BTreeSet::from_iter(ANONYMOUS.into_iter().chain(ANY_USER)));
}

/// No client sends its body.
#[test]
fn anonymous_is_rejected_before_a_large_body() {
    let secured = start();
    for (request, status) in
        [("PUT /k", 401), ("POST /v3/kv/put", 400), ("POST /v1/auth/tokens", 413), ("POST /v3/auth/authenticate", 413)]
    {
        let mut socket = connect(secured.cluster.nodes[0].port);
        write!(socket, "{request} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 20000\r\n\r\n").unwrap();
        let response = std::io::read_to_string(socket).unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {response}");
    }
    assert!(Redis::connect(secured.redis_ports[0]).ask("*3\r\n$4\r\nAUTH\r\n$20000").starts_with("-NOAUTH"));
}

/// A member answers such a write from its own state, without the check that a log entry gets.
#[test]
fn redis_write_without_effect_needs_permission() {
    let secured = start();
    let root = secured.client(0, ROOT);
    root.must("POST", "/v1/roles", r#"{"name":"reader"}"#);
    root.must("POST", "/v1/roles/reader/permissions", r#"{"access":"read","prefix":""}"#);
    root.must("PUT", "/v1/users/nobody/roles/reader", "");
    root.must("PUT", "/v1/kv/held", "1");
    let mut reader = secured.client(0, NOBODY).redis();
    assert_eq!(reader.ask("EXISTS held"), ":1");
    for command in ["SET held 2 NX", "SET missing 2 XX", "DEL missing", "EXPIRE missing 10", "PERSIST held"] {
        let reply = reader.ask(command);
        assert!(reply.starts_with("-NOPERM"), "{command}: {reply}");
    }
}
