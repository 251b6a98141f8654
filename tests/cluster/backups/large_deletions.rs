//! Tests deletions that are too large for the history.

use super::archive::schedule;
use super::wait_archived;
use crate::harness::Cluster;
use crate::shell::Shell;

/// The history holds 32 MiB.
#[test]
fn deletion_asks_only_if_nothing_could_undo_it() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    for key in (0..28).map(|n| format!("app/fits/{n}")).chain((0..6).map(|n| format!("app/more/{n}"))) {
        node.must_put(&key, vec![b'v'; 1 << 20]);
    }
    for command in ["del app/ --prefix", "del --all"] {
        shell.must_fail(command, 2, &["could not be undone", "add --yes"]);
    }
    assert_eq!(shell.must_run("del app/fits/ --prefix").trim(), "28");
    node.must_put("later", "write");
    shell.must_run("undo 36 --yes");

    schedule(&mut cluster, &["--history-bytes=32MiB"]);
    assert_eq!(shell.must_run("del app/ --prefix").trim(), "34");
    let revision = &wait_archived(&cluster.nodes[0])["revision"];
    shell.must_run(&format!("undo {revision} --from backups --yes"));

    let node = &mut cluster.nodes[0];
    node.stop();
    node.set_flags(&["--history-bytes=32MiB"]);
    node.start();
    node.wait_ready();
    assert_eq!(shell.must_run("del app/ --prefix --yes").trim(), "34");
}
