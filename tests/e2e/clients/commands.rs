//! A command starts without knowing anything about the members.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::endpoints_from;
use crate::harness::Cluster;
use crate::shell::Shell;

/// Without TLS, the frozen member's kernel accepts each whole request.
#[test]
fn commands_leave_a_frozen_member() {
    let mut cluster = Cluster::start(3);
    let frozen = cluster.follower();
    let endpoints = endpoints_from(&cluster, frozen).join(",");
    let shell = Shell::new(&cluster).with("RAFTKV_ENDPOINTS", &endpoints);

    cluster.nodes[frozen].signal(Signal::STOP);
    for line in ["incr visits", "get visits", "get visits --stale", "backup copy", "lock job -- true"] {
        let began = Instant::now();
        let (name, arguments) = line.split_once(' ').unwrap();
        shell.must_run(&format!("{name} --timeout=30s {arguments}"));
        assert!(began.elapsed() < Duration::from_secs(10), "{line} has waited for a third of its timeout");
    }

    cluster.nodes[frozen].signal(Signal::CONT);
    cluster.nodes[frozen].put_with_retries("later", "");
    assert_eq!(cluster.nodes[frozen].must_get("visits"), b"1");
}
