//! Tests a rolling upgrade of a secured cluster while clients write.
//!
//! `scripts/upgrade` builds the last release, and passes it in `RAFTKV_PREVIOUS`. Without that
//! variable, both versions are this build.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, thread};

use raftkv_client::Client;
use serde_json::{Value, json};

use crate::backups::wait_archived;
use crate::harness::{Cluster, Node, StopOnDrop, block_on, wait_for};
use crate::shell::Shell;

const CURRENT: &str = env!("CARGO_BIN_EXE_raftkv");

fn previous() -> String {
    env::var("RAFTKV_PREVIOUS").unwrap_or_else(|_| CURRENT.to_owned())
}

/// Writes new keys through all members in turn. Returns the acknowledged ones.
fn write_until(stop: &AtomicBool, clients: &[Client]) -> Vec<String> {
    let keys = (0..).map(|n| format!("key/{n}")).take_while(|_| !stop.load(Ordering::Relaxed));
    let written = keys.zip(clients.iter().cycle());
    written.filter(|(key, client)| block_on(client.put(key, "value")).is_ok()).map(|(key, _)| key).collect()
}

/// Stops a member until it needs a snapshot, and starts `program` in its place.
fn replace(cluster: &mut Cluster, at: usize, program: &str) {
    assert_eq!(cluster.nodes[at].stop(), Some(0), "{}", cluster.nodes[at].log());
    let leader = cluster.leader();
    let applied = cluster.nodes[leader].status().unwrap()["applied"].as_u64();
    wait_for("a compacted log", || {
        block_on(cluster.nodes[leader].client().put("filler", "value")).ok();
        (cluster.nodes[leader].status()?["snapshot"]["log_from"].as_u64() > applied).then_some(())
    });
    program.clone_into(&mut cluster.nodes[at].program);
    cluster.nodes[at].start();
    cluster.nodes[at].wait_ready();
}

fn lead(cluster: &Cluster, at: usize) {
    let node = &cluster.nodes[at];
    wait_for("the transfer", || block_on(node.client().transfer_leadership(node.id)).ok());
}

/// Checks which members hold the upgrade back.
fn must_wait_for(node: &Node, members: Value) {
    wait_for("the state of the upgrade", || (node.status()?["upgrade_waits_for"] == members).then_some(()));
}

#[test]
fn rolling_upgrade_loses_no_write() {
    let previous = previous();
    let backups = tempfile::tempdir().unwrap();
    let target = backups.path().to_str().unwrap();
    let mut cluster = Cluster::secured(3, &["--snapshot-count=20", "--snapshot-log-bytes=8KiB", "--backup-to", target]);
    cluster.nodes.iter_mut().for_each(|node| node.program.clone_from(&previous));
    cluster.start_all();
    let root = Shell::root(&cluster);
    root.add_user("app", "app/");

    let stop = AtomicBool::new(false);
    let timeout = Duration::from_millis(500);
    let clients = Vec::from_iter(cluster.nodes.iter().map(|node| node.client().timeout(timeout)));
    let acknowledged = thread::scope(|scope| {
        let writer = scope.spawn(|| write_until(&stop, &clients));
        let stopper = StopOnDrop(&stop);
        replace(&mut cluster, 0, CURRENT);
        // The new version leads, and sends a snapshot to the previous one.
        lead(&cluster, 0);
        replace(&mut cluster, 1, &previous);
        let format_of = |at: usize| cluster.nodes[0].status().unwrap()["members"][at]["command_format"].as_u64();
        if format_of(1) < format_of(0) {
            must_wait_for(&cluster.nodes[0], json!([2, 3]));
        }
        // An operator may roll back while any member runs the previous version.
        replace(&mut cluster, 0, &previous);
        (0..3).for_each(|at| replace(&mut cluster, at, CURRENT));
        drop(stopper);
        writer.join().unwrap()
    });

    for node in &cluster.nodes {
        must_wait_for(node, Value::Null);
        wait_for("the size of the cluster", || (node.status()?["size"] == 3).then_some(()));
    }
    assert!(!acknowledged.is_empty());
    cluster.must_agree();
    let leader = cluster.leader();
    wait_archived(&cluster.nodes[leader]);
    for line in ["get key/ --prefix".to_owned(), format!("get key/ --prefix --from {target}")] {
        let listed = root.must_run(&line);
        assert_eq!(acknowledged.iter().find(|key| !listed.contains(&format!("{key}\t"))), None, "{line}");
    }
    assert!(root.must_run("user list").contains("app"));
}

#[test]
fn priorities_work_between_versions() {
    let mut cluster = Cluster::new(2);
    cluster.nodes.iter_mut().for_each(|node| node.program = previous());
    cluster.start_all();
    let restart = |cluster: &mut Cluster, priority| {
        let node = &mut cluster.nodes[0];
        node.stop();
        CURRENT.clone_into(&mut node.program);
        node.set_flags(&["--leader-priority", priority]);
        node.start();
    };
    restart(&mut cluster, "2");
    lead(&cluster, 0);
    // The transfer must either be rejected or hold.
    let is_accepted = wait_for("an outcome", || match block_on(cluster.nodes[0].client().transfer_leadership(2)) {
        Ok(_) => Some(true),
        Err(error) => error.to_string().contains("lower leader priority").then_some(false),
    });
    if is_accepted {
        cluster.nodes[1].wait_logged("an operator has chosen this member", 1);
    }

    // Member 1 gets the longer log, so it wins the next election despite its priority.
    lead(&cluster, 0);
    cluster.nodes[1].kill();
    assert_ne!(cluster.nodes[0].put("uncommitted", "value").unwrap().status, 204);
    restart(&mut cluster, "0");
    cluster.nodes[1].start();
    wait_for("the transfer for priority", || (cluster.leader() == 1).then_some(()));
}
