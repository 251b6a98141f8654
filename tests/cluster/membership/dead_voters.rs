//! Tests voters that are dead.

use crate::harness::*;
use crate::membership::healing::remove;
use crate::membership::startup::{start_with_data, voters};

#[test]
fn dead_voter_stays_until_an_operator_removes_it() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster.nodes[2].kill();

    let node = &cluster.nodes[0];
    let status = || run(&["status", "--endpoints", &node.endpoint()]);
    let (code, ..) = wait_for("the advice", || Some(status()).filter(|(.., err)| err.contains("member remove 3`")));
    assert_eq!(code, Some(1));
    assert_eq!(voters(node), [1, 2, 3]);
    remove(node, "3");
    wait_for("a healthy cluster", || (status().0 == Some(0)).then_some(()));

    let at = cluster.new_machine(0);
    cluster.nodes[at].start();
    cluster.wait_joined(&[at]);
    wait_for("the successor votes", || (voters(&cluster.nodes[0]) == [1, 2, 4]).then_some(()));
    cluster.nodes[1].kill();
    cluster.nodes[0].put_with_retries("quorum", "two of three");
}
