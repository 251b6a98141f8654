//! Tests members that were replaced after a lost disk, and return with that disk.

use std::fs;

use crate::harness::*;
use crate::membership::healing::{corrupt, has_set_aside, must_exit, remove};
use crate::membership::startup::{ids, must_have_data, start_with_data};

const REPLACED: &str = "has replaced this member";

/// Runs a stopped member without its directory until it is replaced, and then puts the directory back.
fn replace(node: &mut Node) {
    let unmounted = node.dir.with_extension("unmounted");
    fs::rename(&node.dir, &unmounted).unwrap();
    node.start();
    node.wait_ready();
    node.wipe();
    fs::rename(unmounted, &node.dir).unwrap();
}

fn four_members() -> Cluster {
    let mut cluster = Cluster::new(4);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster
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
    // An earlier copy neither blocks a replaced member nor is lost.
    copy_dir(&earlier, &node.dir.join("set-aside"));
    must_exit(node, REPLACED);
    node.start();
    must_have_data(&cluster);
    assert_eq!(ids(&cluster), [1, 2, 5]);
    let names = fs::read_dir(&cluster.nodes[2].dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("set-aside")).count(), 2);
}

#[test]
fn operator_keeps_a_replaced_member_out() {
    let mut cluster = four_members();
    cluster.nodes[3].stop();
    replace(&mut cluster.nodes[3]);
    cluster.must_agree();
    let node = &mut cluster.nodes[3];
    node.set_flags(&["--auto-rejoin=false"]);
    must_exit(node, REPLACED);
    node.start();
    node.wait_logged("automatic rejoining is off", 1);
    node.kill();

    remove(&cluster.nodes[0], "5");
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
fn replaced_member_with_lost_writes_keeps_its_files() {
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
    cluster.nodes[..3].iter().for_each(Node::wait_ready);
    replace(&mut cluster.nodes[3]);
    cluster.must_agree();
    let node = &mut cluster.nodes[3];
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    must_exit(node, "mark.diverged");
    assert!(!has_set_aside(node));
}
