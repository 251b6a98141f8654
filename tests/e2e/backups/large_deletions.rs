//! Tests deletions that are too large for the history.

use super::archive::schedule;
use super::wait_archived;
use crate::harness::{Cluster, request};
use crate::shell::Shell;

/// The history holds 32 MiB, and half of that is left for the writes of an undo.
#[test]
fn deletion_asks_only_if_nothing_could_undo_it() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    for key in (0..14).map(|n| format!("app/fits/{n}")).chain((0..6).map(|n| format!("app/more/{n}"))) {
        node.must_put(&key, vec![b'v'; 1 << 20]);
    }
    shell.must_fail("del app/ --prefix", 2, &["might not be reversible", "add --yes"]);
    assert_eq!(shell.must_run("del app/fits/ --prefix").trim(), "14");
    node.must_put("later", "write");
    shell.must_run("undo 22 --prefix app/fits/0 --yes --timeout 30s");
    (1..14).for_each(|n| node.must_put(&format!("app/fits/{n}"), vec![b'v'; 1 << 20]));
    shell.must_fail("del --all", 2, &["add --yes"]);

    schedule(&mut cluster, &["--history-bytes=32MiB"]);
    assert_eq!(shell.must_run("del app/ --prefix").trim(), "20");
    let revision = &wait_archived(&cluster.nodes[0])["revision"];
    shell.must_run(&format!("undo {revision} --prefix app/more/0 --from backups --yes --timeout 30s"));
    assert_eq!(cluster.nodes[0].must_get("app/more/0").len(), 1 << 20);
}

#[test]
fn huge_deletion_comes_back_from_backups() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    schedule(&mut cluster, &["--history-bytes=32MiB"]);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let value = |n: u8| vec![b'A' + n; 1 << 20];
    for n in 0..34 {
        node.must_put(&format!("app/{n}"), value(n));
    }
    wait_archived(node);
    let deleted = request("DELETE", node.port, "/v1/kv?prefix=app/&if_reversible", b"").unwrap().json();
    assert_eq!(deleted["reversible_from"], "backups", "{deleted}");
    node.must_put("app/7", "newer");
    wait_archived(node);

    let undo = format!("undo {} --yes --timeout 30s", deleted["revision"]);
    shell.must_fail(&undo, 3, &["--from"]);
    shell.must_fail(&format!("{undo} --from backups"), 1, &["1 key: it has changed again"]);
    let printed = shell.must_run(&format!("{undo} --from backups --exclude-changed"));
    assert!(printed.ends_with("33 created, 0 updated, 0 deleted, 1 with a newer write left alone\n"), "{printed}");
    for n in 0..34 {
        let expected = if n == 7 { b"newer".to_vec() } else { value(n) };
        assert!(node.must_get(&format!("app/{n}")) == expected, "app/{n}");
    }
}

#[test]
fn confirmed_deletion_needs_no_backups() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    (0..34).for_each(|n| cluster.nodes[0].must_put(&format!("app/{n}"), vec![b'v'; 1 << 20]));
    assert_eq!(Shell::new(&cluster).must_run("del app/ --prefix --yes").trim(), "34");
}
