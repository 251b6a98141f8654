//! Tests a copy of a member that writes to the target of the original.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::archive::{put_archived, schedule};
use super::checks::wait_check;
use super::{files, metric, text, timeline, wait_backup, wait_status};
use crate::harness::{Cluster, Node, copy_dir, must_run, wait_for};
use crate::shell::Shell;

/// Returns a running original, its target, and a copy of its data directory that is not started.
/// Both have the same token.
fn clone_machine() -> (Cluster, PathBuf, Cluster) {
    let mut original = Cluster::start(1);
    let target = schedule(&mut original, &[]);
    put_archived(&original.nodes[0], "owner", "both");
    wait_status(&original.nodes[0], "unarchived_bytes", |bytes| bytes == 0);
    let mut clone = Cluster::new(1);
    clone.nodes[0].set_cluster(&format!("http://127.0.0.1:{}", original.nodes[0].peer_port));
    copy_dir(&original.nodes[0].dir, &clone.nodes[0].dir);
    (original, target, clone)
}

fn start_clone(node: &mut Node, target: &Path, retention: &str) {
    node.set_flags(&["--backup-to", text(target), "--backup-interval=1s", "--backup-retention", retention]);
    node.use_free_peer_port();
    node.start();
    node.wait_ready();
}

/// Waits until a member reports a second writer, and returns the member's own timeline.
fn wait_second_writer(node: &Node) -> String {
    wait_status(node, "other_histories", |others| others[0]["is_live"] == true);
    assert_eq!(metric(node, "other_writers"), 1);
    timeline(node)
}

#[test]
#[ignore = "slow"]
fn clone_is_reported_and_keeps_to_its_own_files() {
    for is_original_ahead in [true, false] {
        let (cluster, target, mut copy) = clone_machine();
        let (original, clone, shell) = (&cluster.nodes[0], &mut copy.nodes[0], Shell::new(&cluster));
        if is_original_ahead {
            put_archived(original, "order", "1");
        }
        let before = files(&target);
        start_clone(clone, &target, "1s");
        let timelines = [original, clone].map(wait_second_writer);
        assert_eq!(timelines[0].ends_with("-00000000"), is_original_ahead);
        assert_eq!(original.wait_reported("BackupTargetShared: a clone of this cluster"), Some(1));
        original.wait_reported(&timelines[0]);

        clone.must_put("owner", "clone");
        let first = PathBuf::from(wait_backup(clone)["url"].as_str().unwrap());
        clone.must_put("owner", "clone");
        wait_for("the clone's retention", || (!first.exists()).then_some(()));
        wait_check(clone);
        assert!(files(&target).is_superset(&before));

        put_archived(original, "owner", "original");
        let flags = timelines.map(|id| format!("--timeline {id}"));
        shell.must_fail("restore backups --data-dir new", 1, &["2 timelines", &flags[0], &flags[1]]);
        for (flag, owner) in flags.iter().zip(["original", "clone"]) {
            assert_eq!(shell.must_run(&format!("get owner --from backups {flag}")), owner);
            assert_eq!(shell.must_run(&format!("get owner --from backups {flag} --at 2")), "both");
        }

        shell.must_fail(&format!("delete-backups backups --yes {}", flags[1]), 1, &["still backs up to"]);
        shell.must_run("revert owner --from backups --yes");
        assert_eq!(original.must_get("owner"), b"original");
        shell.must_run(&format!("revert owner --from backups --yes {}", flags[1]));
        assert_eq!(original.must_get("owner"), b"clone");
    }
}

#[test]
fn rollback_needs_a_choice_until_one_is_deleted() {
    let (mut cluster, target, mut copy) = clone_machine();
    let shell = Shell::new(&cluster);
    cluster.nodes[0].must_put("order", "abandoned");
    let abandoned = timeline(&cluster.nodes[0]);
    cluster.nodes[0].stop();
    let old_files = files(&target);

    let node = &mut copy.nodes[0];
    start_clone(node, &target, "7d");
    wait_status(node, "other_histories", |others| *others == json!([{ "id": abandoned, "is_live": false }]));
    // A write before the new timeline's first backup would be in no archive file.
    super::wait_last_gap(node, |gap| gap["until"].is_object());
    node.must_put("owner", "current");
    wait_backup(node);
    wait_check(node);
    let facts = [&abandoned, &timeline(node), "(127.0.0.1:", "keys        2", "keys        1", "(revision 3)"];
    shell.must_fail("restore backups --data-dir new", 1, &facts);
    assert_eq!(shell.must_run(&format!("get order --from backups --timeline {abandoned}")), "abandoned");
    assert_eq!(node.wait_reported(&format!("another timeline, {abandoned}")), Some(0));
    let (_, _, warnings) = shell.run("list-backups backups");
    assert!(warnings.contains("from several timelines"), "{warnings}");

    // With the default retention, the new timeline still needs the shared past.
    let delete = format!("delete-backups backups --timeline {abandoned}");
    shell.must_fail(&delete, 2, &["keys        2", "add --yes"]);
    assert!(files(&target).is_superset(&old_files));
    shell.must_run(&format!("{delete} --yes"));
    assert_eq!(files(&target).intersection(&old_files).count(), 2);
    assert_eq!(shell.must_run("history owner --from backups").lines().count(), 2);
    wait_status(node, "other_histories", |others| *others == json!([]));

    node.stop();
    start_clone(node, &target, "1s");
    wait_for("the shared files expire", || files(&target).is_disjoint(&old_files).then_some(()));
    assert_eq!(shell.must_run("get owner --from backups"), "current");
}

#[test]
fn empty_cluster_mentions_the_lost_one() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "precious");
    schedule(&mut cluster, &[]);
    let (shell, node) = (Shell::new(&cluster), &mut cluster.nodes[0]);
    let lost = timeline(node);
    node.wipe();
    must_run(&["restore", "--empty", "--data-dir", node.dir.to_str().unwrap()]);
    node.start();
    node.wait_reported(&format!("another timeline, {}", &lost[..16]));
    let (_, _, notes) = shell.run("revert --all --from backups --yes");
    assert!(notes.contains(&format!("--timeline {lost}")), "{notes}");
    shell.must_run(&format!("revert --all --from backups --yes --timeline {lost}"));
    assert_eq!(node.must_get("k"), b"precious");
}
