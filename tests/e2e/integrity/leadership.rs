//! Tests `--last-resort`.

use super::*;

#[test]
fn last_resort_leads_only_without_a_fit_voter() {
    let mut cluster = Cluster::with_flags(3, &["--tick=50ms", "--last-resort"]);
    let [first, second, fit] = &mut cluster.nodes[..] else { unreachable!() };
    first.start();
    second.start();
    first.wait_ready();
    fit.set_flags(&["--tick=50ms"]);
    fit.start();
    wait_for("member 3 leads", || (first.status()?["leader"] == 3).then_some(()));

    for command in [&["leader", "transfer", "1"][..], &["leader", "transfer"]] {
        let (code, _, stderr) = run_at(second, command);
        assert_eq!(code, Some(3), "{stderr}");
        assert!(stderr.contains("a last resort, so it would immediately transfer leadership to member 3"), "{stderr}");
    }

    assert_eq!(fit.stop(), Some(0));
    first.put_with_retries("leader", "a last resort");
}

#[test]
fn transfer_without_id_avoids_a_last_resort() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].set_flags(&["--last-resort"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    wait_for("the transfer", || (run_at(node, &["leader", "transfer", "2"]).0 == Some(0)).then_some(()));
    wait_for("all members are up", || (run_at(node, &["status"]).0 == Some(0)).then_some(()));
    let (_, stdout, stderr) = run_at(node, &["leader", "transfer"]);
    assert_eq!(stdout, "member 3 is the leader\n", "{stderr}");
}
