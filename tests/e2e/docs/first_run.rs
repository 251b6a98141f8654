//! Tests the README's use of `scripts/cluster`, also beside other processes.

use std::net::TcpListener;

use raftkv_test_support::walkthrough::{CURL_UNTIL_READY, Checkout, Shell, blocks, require_shell_tools};

use crate::harness::wait_for;
use crate::pages::read;

#[test]
fn readme_failover_works_with_any_leader() {
    if !require_shell_tools() {
        return;
    }
    let blocks = blocks(&read("README.md"));
    let failover = blocks.iter().find(|block| block.commands.contains("scripts/cluster kill")).unwrap();
    let checkout = Checkout::new(Shell::Bash);
    for leader in 1..=3 {
        checkout.must_run("scripts/cluster start");
        let transfer = format!("raftkv leader transfer {leader} --endpoints 127.0.0.1:12380");
        wait_for("the transfer of leadership", || checkout.run(&transfer).status.success().then_some(()));
        let printed = checkout.must_run(&failover.commands);
        assert!(printed.ends_with(" killed\nfoo"), "with leader {leader}: {printed}");
    }
}

#[test]
fn cluster_script_with_taken_client_port_fails() {
    if !require_shell_tools() {
        return;
    }
    let checkout = Checkout::new(Shell::Bash);
    // This member answers /readyz at the client URL of the script's member.
    let other = checkout.serve("cargo run -- --port 12380");
    checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:12380/readyz"));
    let start =
        checkout.run("scripts/cluster --cluster http://127.0.0.1:12379 --endpoints http://127.0.0.1:12380 start");
    let error = String::from_utf8_lossy(&start.stderr);
    assert!(!start.status.success(), "{start:?}");
    assert!(error.contains(&checkout.map_ports("member 1: 127.0.0.1:12380 is already in use")), "{error}");
    other.interrupt();
}

#[test]
fn cluster_script_with_taken_peer_port_starts_none() {
    if !require_shell_tools() {
        return;
    }
    let checkout = Checkout::new(Shell::Bash);
    let address = checkout.map_ports("127.0.0.1:32379");
    let _listener = TcpListener::bind(&address).unwrap();
    let start = checkout.run("scripts/cluster start");
    let error = String::from_utf8_lossy(&start.stderr);
    assert!(!start.status.success(), "{start:?}");
    assert!(error.contains(&format!("member 3: {address} is already in use")), "{error}");
    assert_eq!(checkout.must_run("scripts/cluster status").matches(" down ").count(), 3);
}

#[test]
fn cluster_script_manages_a_member_of_the_procfile() {
    if !require_shell_tools() {
        return;
    }
    let checkout = Checkout::new(Shell::Bash);
    checkout.must_run("scripts/cluster start; curl -sSf http://127.0.0.1:12380/k -XPUT -d v; scripts/cluster kill 1");
    let procfile = read("Procfile");
    let (_, command) = procfile.lines().next().unwrap().split_once(": ").unwrap();
    let _member = checkout.serve(command);
    assert_eq!(checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:12380/k")), "v");
    assert!(checkout.must_run("curl -sSf http://127.0.0.1:12380/status").starts_with(r#"{"id":1,"#));

    assert!(!checkout.must_run("scripts/cluster status").contains(" down "));
    assert!(checkout.must_run("scripts/cluster start").contains("member 1 is already running"));
    checkout.must_run("scripts/cluster stop 1");
    assert!(!checkout.run("curl -s http://127.0.0.1:12380/livez").status.success());
}

/// The data starts in `target/cluster`, where version 0.7 has left it.
#[test]
fn cluster_data_is_moved_and_survives_cargo_clean() {
    if !require_shell_tools() {
        return;
    }
    let checkout = Checkout::new(Shell::Bash);
    checkout.must_run("scripts/cluster --dir target/cluster start; curl -sSf http://127.0.0.1:12380/k -XPUT -d v");
    let procfile = read("Procfile");
    let (_, member) = procfile.lines().next().unwrap().split_once(": ").unwrap();
    let refusals = ["scripts/cluster start", member].map(|command| checkout.run(command));
    let advice = String::from_utf8_lossy(&refusals[0].stderr);
    checkout.must_run(&Vec::from_iter(advice.lines().filter(|line| line.starts_with("  "))).join("\n"));
    for refusal in &refusals {
        assert_eq!((refusal.status.code(), &refusal.stderr), (Some(1), &refusals[0].stderr));
    }

    checkout.must_run("rm -r target; scripts/cluster start");
    assert_eq!(checkout.must_run("curl -sSf http://127.0.0.1:12380/k"), "v");
}

#[test]
fn cluster_starts_behind_a_proxy_without_warnings() {
    if !require_shell_tools() {
        return;
    }
    let checkout = Checkout::new(Shell::Bash);
    // Nothing listens at the proxy's address.
    let script = "no_proxy= NO_PROXY= http_proxy=http://127.0.0.1:42380 scripts/cluster";
    checkout.must_run(&format!("{script} start"));
    let status = checkout.must_run(&format!("{script} status"));
    assert!(!status.contains('?'), "{status}");
    let logs = checkout.must_run("cat raftkv-cluster/*.log");
    // Other tests may keep the disk busy.
    let is_warning = |line: &&str| line.contains(" WARN ") && !line.contains("disk");
    assert_eq!(Vec::from_iter(logs.lines().filter(is_warning)), [""; 0]);
}
