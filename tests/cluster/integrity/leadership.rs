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

    // The first transfer moves the leadership, and the last one names the current leader.
    for (id, chosen) in [("1", &*first), ("3", &*preferred), ("3", &*preferred)] {
        let (code, _, stderr) = run_at(second, &["leader", "transfer", id]);
        assert_eq!(code, Some(0), "{stderr}");
        chosen.wait_logged("an operator has chosen this member as the leader", 1);
    }

    assert_eq!(preferred.stop(), Some(0));
    first.put_with_retries("leader", "a member with priority 0");
}
