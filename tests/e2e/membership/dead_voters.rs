//! Tests voters that are dead.

use crate::harness::*;
use crate::membership::healing::remove;
use crate::membership::startup::{start_with_data, voters};
use crate::requirements::require_terminal;
use crate::undo::confirm_after;

#[test]
fn dead_voter_stays_until_an_operator_removes_it() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster.nodes[2].kill();

    let node = &cluster.nodes[0];
    assert_eq!(node.wait_reported("member remove 3 --endpoints"), Some(1));
    assert_eq!(voters(node), [1, 2, 3]);
    remove(node, "3");
    wait_for("a healthy cluster", || (node.report().0 == Some(0)).then_some(()));

    let at = cluster.new_machine(0);
    cluster.nodes[at].start();
    cluster.wait_joined(&[at]);
    wait_for("the successor votes", || (voters(&cluster.nodes[0]) == [1, 2, 4]).then_some(()));
    cluster.nodes[1].kill();
    cluster.nodes[0].put_with_retries("quorum", "two of three");
}

/// The newcomer turns out to be set up wrongly, and the operator stops it.
#[test]
fn newcomer_beside_dead_voter_costs_no_quorum() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster.nodes[2].kill();
    cluster.nodes[0].put_with_retries("leader", "elected");
    let at = cluster.new_machine(0);
    cluster.nodes[at].start();
    let reason = "cannot promote learner 4 yet, because member 3 does not respond";
    wait_for("the leader's warning", || cluster.nodes.iter().find(|node| node.log().contains(reason)));
    cluster.nodes[at].kill();
    cluster.nodes[0].put_with_retries("quorum", "two of three");

    cluster.nodes[at].start();
    remove(&cluster.nodes[0], "3");
    wait_for("the promotion", || (voters(&cluster.nodes[0]) == [1, 2, 4]).then_some(()));
}

#[test]
fn removal_of_a_healthy_voter_needs_confirmation() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    let node = &cluster.nodes[0];
    wait_for("a healthy cluster", || (run(&["status", "--endpoints", &node.endpoint()]).0 == Some(0)).then_some(()));
    let (code, _, why) = run(&["member", "remove", "3", "--endpoints", &node.endpoint()]);
    assert!(code == Some(2) && why.contains("tolerates 1 failure now, but would tolerate 0 without member 3"), "{why}");
    assert_eq!(voters(node), [1, 2, 3]);
    must_run(&["member", "remove", "3", "--yes", "--endpoints", &node.endpoint()]);
    assert_eq!(voters(node), [1, 2]);
}

/// The operator means the dead member 4, but types 3. Four voters with one down tolerate no
/// failure, so the removal does not lower that number.
#[test]
fn mistyped_id_of_a_dead_voter_needs_confirmation() {
    if !require_terminal() {
        return;
    }
    let mut cluster = Cluster::start(4);
    cluster.nodes[3].kill();
    let node = &cluster.nodes[0];
    node.put_with_retries("leader", "elected");
    wait_for("the loss of member 4", || {
        let members = block_on(node.client().verdict()).ok()?.members;
        members.iter().all(|member| member.is_impaired == (member.id.0 == 4)).then_some(())
    });
    let (code, printed) = confirm_after(node, "member remove 3", || assert_eq!(voters(node), [1, 2, 3, 4]));
    assert_eq!((code, voters(node)), (Some(0), vec![1, 2, 4]), "{printed}");
}
