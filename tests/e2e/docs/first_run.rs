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
