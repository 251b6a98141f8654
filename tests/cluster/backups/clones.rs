//! Tests a copy of a member that writes to the target of the original.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::archive::{put_archived, schedule};
use super::checks::wait_check;
use super::{all_files, files, metric, text, wait_backup, wait_status};
use crate::harness::{Cluster, Node, copy_dir, wait_for};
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

/// Starts the copy with flags that would delete all older files.
fn start_clone(node: &mut Node, target: &Path) {
    node.set_flags(&["--backup-to", text(target), "--backup-interval=1s", "--backup-retention=1s"]);
    node.use_free_peer_port();
    node.start();
    node.wait_ready();
}

/// Waits until a member reports a second writer, and returns the member's own timeline.
fn wait_second_writer(node: &Node) -> String {
    wait_status(node, "other_timelines", |others| others[0]["is_live"] == true);
    assert_eq!(metric(node, "other_writers"), 1);
    wait_status(node, "timeline", Value::is_object)["id"].as_str().unwrap().to_owned()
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
        start_clone(clone, &target);
        let timelines = [original, clone].map(wait_second_writer);
        assert_eq!(timelines[0] == "00000000", is_original_ahead);
        assert_eq!(original.wait_reported("BackupTargetShared: another cluster with this ID"), Some(1));
        original.wait_reported(&format!("on timeline {}", timelines[0]));

        clone.must_put("owner", "clone");
        let first = PathBuf::from(wait_backup(clone)["url"].as_str().unwrap());
        clone.must_put("owner", "clone");
        wait_for("the clone's retention", || (!first.exists()).then_some(()));
        wait_check(clone);
        assert!(files(&target).is_superset(&before));

        put_archived(original, "owner", "original");
        let flags = timelines.map(|id| format!("--timeline {id}"));
        shell.must_fail("restore backups --data-dir new", 1, &["2 histories", &flags[0], &flags[1]]);
        for (flag, owner) in flags.iter().zip(["original", "clone"]) {
            assert_eq!(shell.must_run(&format!("get owner --from backups {flag}")), owner);
            assert_eq!(shell.must_run(&format!("get owner --from backups {flag} --at 2")), "both");
        }

        shell.must_fail("revert owner --from backups --yes", 3, &["2 histories", &flags[1]]);
        shell.must_run(&format!("revert owner --from backups --yes {}", flags[1]));
        assert_eq!(original.must_get("owner"), b"clone");
    }
}

#[test]
fn rollback_needs_no_question_and_deletes_nothing() {
    let (mut cluster, target, mut copy) = clone_machine();
    let shell = Shell::new(&cluster);
    cluster.nodes[0].must_put("owner", "abandoned");
    cluster.nodes[0].stop();
    let abandoned = Vec::from_iter(all_files(&target).into_iter().map(|path| target.join(path)));

    let node = &mut copy.nodes[0];
    start_clone(node, &target);
    wait_status(node, "other_timelines", |others| *others == json!([{ "id": "00000000", "is_live": false }]));
    node.must_put("owner", "current");
    wait_backup(node);
    wait_check(node);
    assert_eq!(shell.must_run("get owner --from backups"), "current");
    assert_eq!(shell.must_run("get owner --from backups --timeline 00000000"), "abandoned");
    let (code, status) = copy.nodes[0].report();
    assert!(code == Some(0) && status.contains("also has timeline 00000000"), "{status}");
    let (_, _, warnings) = shell.run("list-backups backups");
    assert!(warnings.contains("from several histories"), "{warnings}");

    for path in abandoned.iter().filter(|path| !text(path).ends_with(".timelines")) {
        fs::remove_file(path).unwrap();
    }
    wait_status(&copy.nodes[0], "other_timelines", |others| *others == json!([]));
}
