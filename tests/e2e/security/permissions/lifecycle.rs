//! Users through restarts, snapshots, restores, a full store and an attack.

use std::io::Write;

use super::clients::connect;
use super::*;
use crate::requirements::require_open_files;

#[test]
fn users_and_tokens_survive_snapshots_and_restarts() {
    let mut secured = Secured::start(3, &["--snapshot-count", "5", "--snapshot-log-bytes", "8KiB"]);
    secured.cluster.nodes[2].kill();
    let root = secured.client(0, ROOT);
    wait_for("a leader", || (root.request("PUT", "/k", "v").status == 204).then_some(()));
    let token = secured.client(0, APP).with_token().user;
    root.must("POST", "/v1/roles/one/permissions", r#"{"access":"read","key":"late"}"#);
    for _ in 0..50 {
        root.must("PUT", "/late", &"v".repeat(1000));
    }
    secured.cluster.nodes[2].start_with_snapshot();
    for restarts in [false, true] {
        if restarts {
            secured.cluster.nodes.iter_mut().for_each(Node::kill);
            secured.cluster.start_all();
        }
        for member in 0..3 {
            let status = |user: &User, path| secured.client(member, user.clone()).request("GET", path, "").status;
            assert_eq!(
                [status(&token, "/late"), status(&APP, "/k"), status(&User::Anonymous, "/late")],
                [200, 403, 401]
            );
        }
    }
}

#[test]
fn restore_keeps_users_and_ends_tokens() {
    let mut secured = Secured::start(1, &[]);
    let token = secured.client(0, APP).with_token().user;
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    std::fs::write(&backup, secured.client(0, ROOT).must("GET", "/v1/backup", "").body).unwrap();
    let node = &mut secured.cluster.nodes[0];
    node.wipe();
    must_run(&["restore", backup.to_str().unwrap(), "--data-dir", node.dir.to_str().unwrap()]);
    secured.cluster.start_all();
    let status = |user, path| secured.client(0, user).request("PUT", path, "v").status;
    assert_eq!([status(APP, "/w/k"), status(APP, "/r/k"), status(token, "/w/k")], [204, 403, 401]);
}

#[test]
fn full_store_accepts_logins_and_user_changes() {
    let secured = Secured::start(1, &["--quota-bytes", "1MiB"]);
    let (root, value) = (secured.client(0, ROOT), "v".repeat(300_000));
    assert!((0..9).any(|key| root.request("PUT", &format!("/v1/kv/{key}?ttl=1h"), &value).status == 507));
    root.must("POST", "/v3/maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#);
    root.with_token().must("POST", "/v1/users", r#"{"name":"new","password":"new"}"#);
}

#[test]
fn log_has_audit_lines_and_no_credentials() {
    let secured = Secured::start(1, &[]);
    let (root, node) = (secured.client(0, ROOT).with_token(), &secured.cluster.nodes[0]);
    root.must("DELETE", "/v1/roles/two", "");
    let malformed = root.request("POST", "/v1/users", r#"{"name":"x","typed-password":1}"#);
    for user in [User::Password("app", "wrong-password"), User::Password("typed-password", "")] {
        assert_eq!(secured.client(0, user).request("GET", "/k", "").status, 401);
    }
    node.wait_logged("login failed", 2);
    let line = node.log().lines().find(|line| line.contains("delete role \"two\"")).unwrap().to_owned();
    assert!(line.contains("user=\"root\" address=127.0.0.1"), "{line}");
    let User::Token(token) = &root.user else { unreachable!() };
    for text in [node.log(), node.get("metrics").unwrap().text(), malformed.text()] {
        assert!(!text.contains("-password") && !text.contains("argon2") && !text.contains(token), "{text}");
    }
}

/// All clients have the attacker's address, so only the user name and the connection tell them apart.
#[test]
#[ignore = "slow"]
fn wrong_passwords_do_not_stop_working_clients() {
    if !require_open_files() {
        return;
    }
    let secured = Secured::start(1, &[]);
    let (app, root) = (secured.client(0, APP), secured.client(0, ROOT).with_token());
    let mut logged_in = app.redis();
    let guesses = Vec::from_iter((0..2000).map(|number| {
        let user = if number % 2 == 0 { "root".to_owned() } else { format!("user-{number}") };
        let mut socket = connect(app.port);
        let credentials = encoded(&format!("{user}:{number}"));
        write!(socket, "GET /k HTTP/1.0\r\nhost: localhost\r\nauthorization: Basic {credentials}\r\n\r\n").unwrap();
        socket
    }));
    for round in 1..=50 {
        assert_eq!(logged_in.ask("INCR m"), format!(":{round}"));
        app.must("PUT", "/w/k", "v");
        root.must("GET", "/w/k", "");
    }
    let statuses =
        Vec::from_iter(guesses.into_iter().map(|socket| std::io::read_to_string(socket).unwrap()[9..12].to_owned()));
    assert!(statuses.iter().all(|status| status == "401" || status == "429"));
    assert!(statuses.iter().filter(|status| *status == "401").count() < 1000, "most guesses are never checked");
    secured.client(0, ROOT).must("GET", "/w/k", "");
}

/// The new member replays the log, in which the keys precede `auth enable`.
#[test]
fn joining_member_shows_no_keys_without_a_login() {
    let mut secured = Secured::start(1, &[]);
    let root = secured.client(0, ROOT);
    root.must("PUT", "/v1/auth", r#"{"enabled":false}"#);
    for key in 0..200 {
        root.must("PUT", &format!("/{key}"), &"v".repeat(20_000));
    }
    root.must("PUT", "/v1/auth", r#"{"enabled":true}"#);
    let joiner = secured.cluster.new_member(2);
    let joiner = &mut secured.cluster.nodes[joiner];
    joiner.set_flags(&["--join"]);
    root.must("PUT", "/v1/members/2", &joiner.url());
    joiner.start();
    joiner.wait_started();
    let anonymous = Client { port: joiner.port, redis_port: 0, user: User::Anonymous };
    let all = json!({ "create_request": { "key": "AA==", "range_end": "AA==", "start_revision": 1 } });
    let response = anonymous.stream("POST", "/v3/watch", &all.to_string()).until("user name is empty");
    assert!(!response.contains("events"), "{response}");
}
