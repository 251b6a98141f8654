//! Tests `--leader-priority`.

use super::*;

#[test]
fn highest_priority_leads_whenever_it_runs() {
    let mut cluster = Cluster::with_flags(3, &["--tick=50ms", "--leader-priority=0"]);
    let [first, second, preferred] = &mut cluster.nodes[..] else { unreachable!() };
    first.start();
    second.start();
    first.wait_ready();
    preferred.set_flags(&["--tick=50ms"]);
    preferred.start();
    wait_for("member 3 leads", || (first.status()?["leader"] == 3).then_some(()));

    // The first transfer names the current leader, and the others move the leadership.
    for (id, chosen, times) in [("3", &*preferred, 1), ("1", &*first, 1), ("3", &*preferred, 2)] {
        let (code, _, stderr) = run_at(second, &["leader", "transfer", id]);
        assert_eq!(code, Some(0), "{stderr}");
        chosen.wait_logged("an operator has chosen this member as the leader", times);
    }

    assert_eq!(preferred.stop(), Some(0));
    first.put_with_retries("leader", "a member with priority 0");
}

#[test]
fn transfer_without_id_avoids_priority_0() {
    let mut cluster = Cluster::new(3);
    for (node, priority) in cluster.nodes.iter_mut().zip(["0", "2", "1"]) {
        node.set_flags(&["--leader-priority", priority]);
    }
    cluster.start_all();
    let node = &cluster.nodes[0];
    wait_for("the transfer", || (run_at(node, &["leader", "transfer", "2"]).0 == Some(0)).then_some(()));
    wait_for("all members are up", || (run_at(node, &["status"]).0 == Some(0)).then_some(()));
    let (_, stdout, stderr) = run_at(node, &["leader", "transfer"]);
    assert_eq!(stdout, "member 3 is the leader\n", "{stderr}");
}
