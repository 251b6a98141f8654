//! Tests members that the cluster removes automatically, and their return.

use std::fs;

use crate::harness::*;
use crate::membership::healing::{corrupt, has_set_aside, must_exit, remove};
use crate::membership::startup::{ids, must_have_data, start_with_data, voters};

const TIMEOUT: &str = "--dead-voter-timeout=2s";
const EVICTED: &str = "has evicted this member";

fn four_members() -> Cluster {
    let mut cluster = Cluster::with_flags(4, &[TIMEOUT]);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster
}

fn wait_voters(node: &Node, expected: [u64; 3]) {
    wait_for("the eviction", || (voters(node) == expected).then_some(()));
}

#[test]
fn dead_voter_with_successor_is_evicted_and_rejoins() {
    let mut cluster = Cluster::with_flags(3, &[TIMEOUT]);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster.nodes[2].kill();
    cluster.nodes[0].put_with_retries("leader", "elected");
    cluster.add_member(0, 4);
    wait_voters(&cluster.nodes[0], [1, 2, 4]);
    // Only its log names the other members.
    let url = cluster.nodes[2].url();
    cluster.nodes[2] = Node::at(0, "", &cluster.nodes[2].dir, &[&format!("--advertise-peer={url}")]);
    must_exit(&mut cluster.nodes[2], EVICTED);
    cluster.nodes[2].start();
    must_have_data(&cluster);
    assert_eq!(ids(&cluster), [1, 2, 5, 4]);
}

#[test]
fn member_rolled_back_to_its_old_id_heals_again() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    cluster.must_agree();
    let (earlier, node) = (cluster.root.path().join("earlier"), &mut cluster.nodes[2]);
    node.stop();
    copy_dir(&node.dir, &earlier);
    node.start();
    node.wait_ready();
    corrupt(node);
    node.start();
    node.wait_ready();
    node.wipe();
    copy_dir(&earlier, &node.dir);
    // An earlier copy neither blocks an evicted member nor is lost.
    copy_dir(&earlier, &node.dir.join("set-aside"));
    must_exit(node, EVICTED);
    node.start();
    must_have_data(&cluster);
    assert_eq!(ids(&cluster), [1, 2, 5]);
    let names = fs::read_dir(&cluster.nodes[2].dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("set-aside")).count(), 2);
}

#[test]
fn operator_keeps_an_evicted_member_out() {
    let mut cluster = four_members();
    cluster.nodes[3].stop();
    wait_voters(&cluster.nodes[0], [1, 2, 3]);
    let node = &mut cluster.nodes[3];
    node.set_flags(&["--auto-rejoin=false"]);
    must_exit(node, EVICTED);
    node.start();
    node.wait_logged("member 4 was evicted, and automatic rejoining is off", 1);
    node.kill();

    remove(&cluster.nodes[0], "4");
    cluster.must_agree();
    let node = &mut cluster.nodes[3];
    node.set_flags(&[]);
    node.start();
    node.wait_logged("does not list this member", 1);
    node.kill();
    node.unmark();
    node.start();
    assert_eq!(node.wait().code(), Some(0), "{}", node.log());
    assert!(!has_set_aside(node));
}

/// Three machines are restored from VM snapshots, so only the fourth has the last write.
#[test]
fn evicted_member_with_lost_writes_keeps_its_files() {
    let mut cluster = four_members();
    cluster.nodes.iter_mut().for_each(Node::kill);
    let earlier = |node: &Node| node.dir.with_extension("earlier");
    cluster.nodes[..3].iter().for_each(|node| copy_dir(&node.dir, &earlier(node)));
    cluster.start_all();
    cluster.nodes[3].put_with_retries("k", "lost");
    // A graceful shutdown persists the commit index.
    cluster.nodes[3].stop();
    cluster.nodes[..3].iter_mut().for_each(Node::wipe);
    for node in &mut cluster.nodes[..3] {
        copy_dir(&earlier(node), &node.dir);
        node.start();
    }
    for node in &cluster.nodes[..3] {
        node.wait_ready();
        wait_voters(node, [1, 2, 3]);
    }
    let node = &mut cluster.nodes[3];
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    must_exit(node, "mark.diverged");
    assert!(!has_set_aside(node));
}
