//! Tests the web console in Chromium. The stories are in `tests/e2e/http/console/`.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Cluster, KillOnDrop, Node, command, free_port, raftkv, request, stdout_of, wait_for};
use crate::requirements::{require_node_module, require_program};
use crate::shell::Shell;

pub fn require_browser() -> bool {
    require_program("chromium") && require_node_module("playwright-core") && require_node_module("axe-core")
}

/// Runs a story against these URLs, and passes each of its orders to `obey`.
pub fn run_in_browser(name: &str, urls: &str, mut obey: impl FnMut(&str)) {
    let mut node = command("node");
    node.arg(format!("{}/tests/e2e/http/console/{name}.js", env!("CARGO_MANIFEST_DIR"))).env("MEMBERS", urls);
    // A story may start further members.
    let spare_ports = [(); 6].map(|()| free_port().to_string()).join(",");
    node.env("BINARY", env!("CARGO_BIN_EXE_raftkv")).env("SPARE_PORTS", spare_ports);
    let mut story = KillOnDrop(node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    for order in BufReader::new(story.0.stdout.take().unwrap()).lines() {
        let order = order.unwrap();
        if let Some(cause) = order.strip_prefix("fail ") {
            panic!("tests/e2e/http/console/{name}.js failed: {cause}");
        }
        obey(&order);
        writeln!(story.0.stdin.as_mut().unwrap()).unwrap();
    }
    assert!(story.0.wait().unwrap().success(), "tests/e2e/http/console/{name}.js failed; its output is above");
}

/// Runs a story, and does to the cluster what it orders.
fn run_story(name: &str, start: impl FnOnce() -> Cluster) {
    if !require_browser() {
        return;
    }
    let mut cluster = start();
    let members = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    run_in_browser(name, &members, |order| obey(&mut cluster, order));
}

fn obey(cluster: &mut Cluster, order: &str) {
    let (action, argument) = order.split_once(' ').unwrap();
    let index = || argument.parse::<usize>().unwrap();
    match action {
        "kill" => cluster.nodes[index()].kill(),
        "start" => cluster.nodes[index()].start(),
        "add" => drop(cluster.add_member(index(), 4)),
        "raftkv" => drop(Shell::root(cluster).with("RAFTKV_NEW_PASSWORD", "password").must_run(argument)),
        _ => panic!("unknown order: {order}"),
    }
}

#[test]
fn keys_are_browsed_edited_and_watched() {
    run_story("keys", || Cluster::start(1));
}

#[test]
fn offered_commands_write_a_key_and_add_members() {
    run_story("hints", || Cluster::start(1));
}

#[test]
fn offered_command_joins_a_secured_cluster() {
    if !require_browser() {
        return;
    }
    let cluster = Cluster::start_secured(1, &[]);
    Shell::root(&cluster).with("RAFTKV_NEW_PASSWORD", "password").must_run("user passwd root");
    let mut added = None;
    run_in_browser("secured_hints", &cluster.nodes[0].endpoint(), |order| {
        let mut member = raftkv(&Vec::from_iter(order.strip_prefix("raftkv ").unwrap().split(' ')));
        added = Some(KillOnDrop(member.current_dir(&cluster.root).stderr(Stdio::null()).spawn().unwrap()));
    });
}

#[test]
fn folders_leases_and_edits_are_visible() {
    run_story("overview", || Cluster::start(1));
}

#[test]
fn edits_do_what_the_page_says() {
    run_story("edits", || Cluster::start(1));
}

#[test]
fn values_are_compared_and_saved_as_they_are() {
    run_story("exact", || Cluster::start(1));
}

#[test]
fn undo_restores_all_keys_or_says_why_not() {
    run_story("undo", || {
        let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
        cluster.start_all();
        cluster
    });
}

#[test]
fn undo_survives_a_reload_and_a_lost_quorum() {
    run_story("interrupted", || Cluster::start(3));
}

#[test]
fn page_learns_its_user_from_the_server() {
    if !require_browser() {
        return;
    }
    let plain = format!("127.0.0.1:{}", free_port());
    let mut cluster = Cluster::secured(3, &[]);
    cluster.nodes[0].add_flag(&format!("--listen-plain={plain}"));
    cluster.start_all();
    let urls = format!("{},http://{plain}", cluster.nodes[0].endpoint());
    run_in_browser("identity", &urls, |order| obey(&mut cluster, order));
}

#[test]
fn ten_tabs_follow_the_changes_at_once() {
    run_story("tabs", || Cluster::start(1));
}

#[test]
fn hostile_keys_and_values_stay_data() {
    run_story("hostile", || Cluster::start(1));
}

#[test]
fn rebound_page_cannot_read_or_write_keys() {
    run_story("rebinding", || Cluster::start(1));
}

#[test]
fn page_follows_failures_and_elections() {
    let backups = TempDir::new().unwrap();
    run_story("failures", || {
        let flags = ["--backup-to", backups.path().to_str().unwrap(), "--backup-interval=5s"];
        let mut cluster = Cluster::with_flags(3, &flags);
        cluster.start_all();
        cluster
    });
}

#[test]
fn last_resort_member_is_not_offered_as_leader() {
    run_story("last_resort", || {
        let mut cluster = Cluster::with_flags(3, &[]);
        cluster.nodes[2].add_flag("--last-resort");
        cluster.start_all();
        cluster
    });
}

#[test]
fn users_see_what_their_roles_permit() {
    run_story("login", || {
        let cluster = Cluster::start_secured(3, &[]);
        let node = &cluster.nodes[0];
        for line in [
            "role add app",
            "role grant app readwrite app/ --prefix",
            "role grant app read shared/ --prefix",
            "user add ann",
            "user grant ann app",
            "user add admin",
            "user grant admin root",
            "put shared/note for-all",
            "put private for-root",
        ] {
            let mut client = raftkv(&Vec::from_iter(line.split(' ')));
            client.env("RAFTKV_ENDPOINTS", node.endpoint()).env("RAFTKV_SECRET_FILE", node.secret.as_ref().unwrap());
            stdout_of(client.env("RAFTKV_NEW_PASSWORD", "password"));
        }
        cluster
    });
}

/// Turns authentication on in a cluster without a secret.
fn require_login(cluster: &Cluster) {
    let shell = Shell::new(cluster).with("RAFTKV_NEW_PASSWORD", "password");
    for line in ["user add root", "user grant root root", "auth enable"] {
        shell.must_run(line);
    }
}

#[test]
fn edit_survives_an_expired_token() {
    run_story("expiry", || {
        // Only etcd's flags can make a token last less than an hour.
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        let mut server = raftkv(&["etcd", "--auth-token-ttl=5", "--data-dir"]);
        server.arg(&node.dir);
        server.args(["--listen-client-urls", &node.endpoint(), "--advertise-client-urls", &node.endpoint()]);
        server.args(["--listen-peer-urls", &node.url(), "--initial-advertise-peer-urls", &node.url()]);
        node.start_command(server);
        node.wait_ready();
        require_login(&cluster);
        cluster
    });
}

#[test]
fn login_form_follows_the_cluster() {
    run_story("logged_out", || {
        let cluster = Cluster::start(3);
        require_login(&cluster);
        cluster
    });
}

#[test]
fn browse_pages_through_keys_and_groups() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let grouped = (0..40).map(|n| format!("p/b/{n}"));
    for key in ["o", "p/", "p/a", "p/b", "p/b0", "p/c/d/e", "p/%ff/x", "q"].map(String::from).into_iter().chain(grouped)
    {
        node.must_put(&key, "");
    }
    let (mut pages, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = node.get(&format!("v1/browse?prefix=p/&limit=3&cursor={cursor}")).unwrap().json();
        let keys = Vec::from_iter(page["kvs"].as_array().unwrap().iter().map(|entry| entry["key"].clone()));
        pages.push(json!([keys, page["prefixes"]]));
        let Some(next) = page["cursor"].as_str() else { break };
        cursor = next.to_owned();
    }
    let expected = json!([
        [["p/", "p/a", "p/b"], []],
        [["p/b0"], [{"key": "p/b/", "count": 40}, {"key": "p/c/", "count": 1}]],
        [[], [{"key_base64": "cC//Lw==", "count": 1}]],
    ]);
    assert_eq!(Value::from(pages), expected);
}

#[test]
fn browse_filters_and_previews() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let browse = |query: &str| node.get(&format!("v1/browse?{query}")).unwrap().json();
    node.must_put("a", "v".repeat(1000));
    node.must_put("b:Needle", "");
    let folders = browse("delimiters=/:&only=prefixes");
    assert_eq!(folders, json!({"count": 2, "remaining": 0, "prefixes": [{"key": "b:", "count": 1}], "kvs": []}));
    let page = browse("preview&limit=1");
    assert_eq!((&page["remaining"], &page["kvs"][0]["size_bytes"]), (&json!(1), &json!(1000)));
    assert_eq!(page["kvs"][0]["value"], "v".repeat(256));
    assert_eq!(browse("delimiters=:&search=nEE")["kvs"][0]["key"], "b:Needle");
}

#[test]
fn follower_reports_the_position_of_each_member() {
    let mut cluster = Cluster::start(3);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.nodes[leader].must_put("key", "value");
    let written = cluster.nodes[leader].status().unwrap()["applied"].as_u64().unwrap();
    let address = cluster.nodes[follower].address();
    let wait_for_members = |count| {
        wait_for("the positions", || {
            let response = request("GET", address, "/v1/positions", b"").ok()?.json();
            let positions = response["positions"].as_object()?;
            let has_write = |position: &Value| {
                ["stored", "committed", "applied"].iter().all(|index| position[index].as_u64() >= Some(written))
            };
            (positions.len() == count && positions.values().all(has_write)).then_some(())
        });
    };
    wait_for_members(3);
    (0..3).filter(|index| *index != follower).for_each(|index| cluster.nodes[index].kill());
    wait_for_members(1);
}
