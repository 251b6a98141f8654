//! Tests that the commands which `undo` and `revert` suggest can be pasted.

use raftkv_client::{Op, Txn};

use super::{count, fill, revision};
use crate::harness::{Cluster, block_on};
use crate::shell::Shell;

/// Runs the first command that a message suggests.
fn paste(shell: &Shell, message: &str) {
    let (_, rest) = message.split_once("`raftkv ").unwrap_or_else(|| panic!("no command in {message}"));
    let (command, arguments) = rest.split('`').next().unwrap().split_once(' ').unwrap();
    shell.must_run(&format!("{command} --yes {arguments}"));
}

#[test]
fn hint_takes_an_undo_or_a_revert_back() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    for keys in [3, 2100] {
        fill(node, "-k/", keys);
        shell.must_run("del --prefix -- -k/");
        let deletion = revision(node);
        for line in [
            format!("undo --yes {deletion} --prefix=-k/"),
            format!("revert --yes --prefix --to {} -- -k/", deletion - 1),
        ] {
            let (code, _, notes) = shell.run(&line);
            assert_eq!((code, count(node, "-k/")), (Some(0), keys as u64), "{notes}");
            paste(&shell, &notes);
            assert_eq!(count(node, "-k/"), 0, "{notes}");
        }
    }
}

#[test]
fn undo_of_two_bad_pushes_suggests_a_revert() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    for (value, keys) in [("good", ["web/a", "web/b"]), ("bad", ["web/a", "web/b"]), ("worse", ["web/b", "web/c"])] {
        block_on(node.client().txn(&Txn { then: keys.map(|key| Op::put(key, value)).into(), ..Txn::new() })).unwrap();
    }
    let (code, _, why) = shell.run("undo 3 --prefix web/ --yes");
    assert_eq!(code, Some(1), "{why}");
    paste(&shell, &why);
    assert_eq!(shell.must_run("list"), "web/a\tgood\nweb/b\tgood\n");
}

#[test]
fn blocked_undo_never_suggests_reverting_everything() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let keys = (0..4).flat_map(|n| [format!("config/{n}"), format!("flags/{n}")]);
    block_on(node.client().txn(&Txn { then: keys.map(|key| Op::put(key, "bad")).collect(), ..Txn::new() })).unwrap();
    node.must_put("config/1", "worse");

    let (_, _, why) = shell.run("undo 2 --yes");
    assert!(why.contains("revert each affected key or prefix to revision 1") && !why.contains("--all"), "{why}");
    let (_, _, why) = shell.run("undo 2 --prefix config/ --yes");
    assert!(why.contains("--prefix --to 1`, which also reverts all other keys with that prefix"), "{why}");
}

/// Without its flags, the suggested command would undo that revision of the environment's cluster.
#[test]
fn hint_reaches_the_same_cluster() {
    let (usual, other) = (Cluster::start(1), Cluster::start(1));
    let (node, shell) = (&other.nodes[0], Shell::new(&usual));
    node.must_put("k", "good");
    node.must_put("k", "bad");
    let value = || shell.must_run(&format!("get k --endpoints {}", node.endpoint())).trim().to_owned();
    for line in ["undo --yes 3", "revert --yes k --to 2"] {
        let (_, _, notes) = shell.run(&format!("{line} --endpoints {}", node.endpoint()));
        assert_eq!(value(), "good", "{notes}");
        paste(&shell, &notes);
        assert_eq!(value(), "bad", "{notes}");
    }
}
