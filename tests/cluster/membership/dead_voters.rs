//! Tests voters that give up their vote to a successor.

use crate::harness::*;
use crate::membership::healing::{has_set_aside, remove};
use crate::membership::startup::{ids, must_have_data, start_with_data, voters};

const FLAGS: &[&str] = &["--dead-voter-timeout=2s", "--snapshot-count=5", "--snapshot-log-bytes=8KiB"];

/// Returns a cluster in which member 4 has succeeded the dead member 3.
fn cluster_with_successor() -> Cluster {
    let mut cluster = Cluster::with_flags(3, FLAGS);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster.nodes[2].kill();
    let at = cluster.new_machine(0);
    cluster.nodes[at].add_flag(FLAGS[0]);
    cluster.nodes[at].start();
    cluster.wait_joined(&[at]);
    wait_for("the demotion", || (voters(&cluster.nodes[0]) == [1, 2, 4]).then_some(()));
    cluster
}

#[test]
fn demoted_member_votes_again_with_its_id_and_files() {
    let mut cluster = cluster_with_successor();
    cluster.nodes[1].kill();
    cluster.nodes[0].put_with_retries("quorum", "two of three");
    cluster.nodes[1].start();
    cluster.nodes[1].wait_ready();

    cluster.nodes[2].start();
    cluster.wait_voter(3);
    must_have_data(&cluster);
    assert_eq!(ids(&cluster), [1, 2, 3, 4]);
    assert!(!has_set_aside(&cluster.nodes[2]));
    wait_for("the new size", || (cluster.nodes[2].status()?["size"] == 4).then_some(()));
}

#[test]
fn status_names_a_demoted_member_until_its_removal() {
    let mut cluster = cluster_with_successor();
    let node = &mut cluster.nodes[0];
    let commit = node.status().unwrap()["commit"].as_u64();
    wait_for("a snapshot of the demotion", || {
        node.put_with_retries("filler", "value");
        (node.status()?["snapshot"]["index"].as_u64() > commit).then_some(())
    });
    node.stop();
    node.start();
    node.wait_ready();

    let status = || run(&["status", "--endpoints", &node.endpoint()]);
    let (code, ..) = wait_for("the advice", || Some(status()).filter(|(.., err)| err.contains("member remove 3`")));
    assert_eq!(code, Some(1));
    remove(node, "3");
    wait_for("a healthy cluster", || (status().0 == Some(0)).then_some(()));
}
