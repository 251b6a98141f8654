//! The last frame of a log is damaged, or a power cut has torn it.

use raftkv_test_support::segments::{flip_in_last_frame, tear};

use crate::harness::{Cluster, Node, must_run};

/// Starts a member whose log is corrupt, and returns the reason for which it exits.
fn must_refuse_to_start(node: &mut Node) -> String {
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    node.log().lines().last().unwrap().to_owned()
}

fn recover(node: &Node) {
    must_run(&["recover", "--yes", "--data-dir", node.dir.to_str().unwrap()]);
}

/// Only the leader and the damaged member have the write. The third member must not get a quorum
/// without it.
#[test]
fn flipped_bit_in_last_frame_loses_no_write() {
    let mut cluster = Cluster::start(3);
    cluster.must_agree();
    let leader = cluster.leader();
    cluster.nodes.swap(0, leader);
    let [leader, damaged, behind] = &mut cluster.nodes[..] else { unreachable!() };
    // With the second write, it stores a commit index that covers the cluster ID.
    behind.put_with_retries("key", "first");
    behind.put_with_retries("key", "second");
    behind.kill();
    leader.put_with_retries("key", "precious");
    damaged.kill();
    leader.kill();

    let segment = flip_in_last_frame(&damaged.dir);
    behind.start();
    assert!(must_refuse_to_start(damaged).contains(segment.to_str().unwrap()), "{}", damaged.log());
    damaged.start();
    damaged.wait_logged("The other members have no quorum", 1);

    leader.start();
    for node in &cluster.nodes {
        node.wait_ready();
        assert_eq!(node.must_get("key"), b"precious");
    }
}

#[test]
fn recover_continues_without_the_damaged_write() {
    for members in [1, 3] {
        let mut cluster = Cluster::start(members);
        cluster.nodes[0].put_with_retries("key", "kept");
        cluster.nodes[0].put_with_retries("key", "damaged");
        cluster.must_agree();
        cluster.nodes.iter_mut().for_each(Node::kill);
        for node in &mut cluster.nodes {
            flip_in_last_frame(&node.dir);
            let reason = must_refuse_to_start(node);
            assert!(
                reason.contains("without the damaged writes") && reason.contains("`raftkv recover --help`"),
                "{reason}"
            );
        }

        let (first, others) = cluster.nodes.split_first_mut().unwrap();
        recover(first);
        first.start();
        first.wait_ready();
        for node in others {
            std::fs::rename(&node.dir, node.dir.with_extension("old")).unwrap();
            node.start();
        }
        for node in &cluster.nodes {
            node.wait_ready();
            // The last frame may also have held a later entry.
            assert!(matches!(&node.must_get("key")[..], b"kept" | b"damaged"), "{}", node.log());
        }
    }
}

#[test]
fn torn_writes_on_all_members_need_no_operator() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put_with_retries("key", "precious");
    cluster.nodes.iter_mut().for_each(Node::kill);
    // The third machine stays dead.
    for (node, mut survives) in cluster.nodes.iter_mut().zip([true, false]) {
        let every_other_sector = || {
            survives = !survives;
            survives
        };
        assert!(tear(&node.dir, every_other_sector));
        node.start();
    }
    for node in &cluster.nodes[..2] {
        node.wait_ready();
        assert_eq!(node.must_get("key"), b"precious");
    }
}
