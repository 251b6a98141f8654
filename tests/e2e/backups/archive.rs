//! Tests continuous backup: restores to a moment, corrupt archives, gaps and encryption.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{files, text, timeline, wait_archived, wait_last_gap, wait_status};
use crate::harness::{Cluster, Node, binary, command, copy_dir, stdout_of, wait_for};
use crate::requirements::require_program;
use crate::shell::{PASSWORD, Shell};

/// Restarts the only member with backups to the directory `backups`, and waits for the first.
pub fn schedule(cluster: &mut Cluster, flags: &[&str]) -> PathBuf {
    let (target, node) = (cluster.root.path().join("backups"), &mut cluster.nodes[0]);
    node.stop();
    node.set_flags(&[&["--backup-to", text(&target), "--backup-interval=30days"], flags].concat());
    node.start();
    wait_status(node, "last", Value::is_object);
    target
}

/// Writes a key, and returns the archive file that has it.
pub fn put_archived(node: &Node, key: &str, value: &str) -> String {
    node.put_with_retries(key, value);
    wait_archived(node)["url"].as_str().unwrap().to_owned()
}

/// The operator's shell completes the path beyond the target.
#[test]
fn restore_from_inside_the_target_names_it() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[]);
    let archive = put_archived(&cluster.nodes[0], "k", "v");
    let (hour, _) = archive.rsplit_once('/').unwrap();
    let shell = Shell::new(&cluster);
    let advice = format!("pass {}/ instead", text(&target));
    for part in [hour, &format!("{hour}/"), &archive] {
        shell.must_fail(&format!("restore {part} --data-dir new"), 1, &[&advice]);
        for command in ["get k --from", "history --from", "list-backups"] {
            shell.must_fail(&format!("{command} {part}"), 3, &[&advice]);
        }
    }

    let backup = wait_status(&cluster.nodes[0], "last", Value::is_object);
    let (hour, name) = backup["url"].as_str().unwrap().rsplit_once('/').unwrap();
    let mut inside = shell.clone();
    inside.dir = hour.into();
    let (code, _, notes) = inside.run(&format!("restore {name} --data-dir ../../new"));
    assert!(code == Some(0) && notes.contains("For the later ones, pass the directory"), "{notes}");
    assert_eq!(shell.must_run(&format!("get k --from {}/", text(&target))).trim_end(), "v");
}

#[test]
fn restore_to_a_time_has_its_users_and_roles() {
    let mut cluster = Cluster::start_secured(1, &[]);
    let target = schedule(&mut cluster, &[]);
    let root = Shell::root(&cluster);
    root.add_user("ann", "app/");
    let lease = root.must_run("lease grant 1h");
    root.must_run(&format!("lease revoke {}", lease.trim()));
    root.must_run("put app/k kept --ttl 1h");
    let moment = root.must_run("history app/k").split('\t').nth(1).unwrap().to_owned();
    for line in ["user delete ann", "role delete ann", "role add later", "del app/k"] {
        root.must_run(line);
    }
    let last = wait_archived(&cluster.nodes[0]);
    let (last, listed) = (last["time"].as_str().unwrap(), root.must_run("list-backups backups"));
    assert!(listed.contains(&format!(" to {last}\trevision 1 to 3\t")), "{listed}");

    let history = root.must_run("history --since 1h -o json");
    assert_eq!(history.lines().count(), 2);
    cluster.nodes[0].wipe();
    assert_eq!(root.must_run("history --from backups -o json"), history);
    let restore = format!("restore {} --data-dir {} --to", text(&target), text(&cluster.nodes[0].dir));
    root.must_fail(&format!("{restore} 0s"), 1, &["does not cover", last]);
    root.must_fail(&format!("{restore} 1h"), 1, &["its oldest restore point is"]);
    root.must_run(&format!("{restore} {moment}"));
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let ann = root.with("RAFTKV_USER", "ann").with("RAFTKV_PASSWORD", PASSWORD);
    assert_eq!(ann.must_run("get app/k"), "kept");
    root.must_fail(&format!("lease get {}", lease.trim()), 1, &["no lease"]);
    assert!(!root.must_run("role list").contains("later") && !root.must_run("export").contains("\"lease\":0"));
}

#[test]
fn bad_archive_file_is_named_and_changes_nothing() {
    let mut cluster = Cluster::start(1);
    schedule(&mut cluster, &[]);
    let node = &cluster.nodes[0];
    let [first, second] = ["one", "two"].map(|value| put_archived(node, "k", value));
    let (intact, other) = (fs::read(&first).unwrap(), fs::read(&second).unwrap());
    let mut flipped = intact.clone();
    flipped[intact.len() - 18] ^= 1;
    put_archived(node, "k", "three");
    // The leader would replace a damaged file with a full backup.
    let node = &mut cluster.nodes[0];
    node.stop();
    node.set_flags(&[]);
    node.start();
    node.wait_ready();
    let shell = Shell::new(&cluster);
    let node = &cluster.nodes[0];
    let name = first.rsplit('/').next().unwrap();
    for (content, why) in [
        (None, "is missing"),
        (Some(&intact[..100]), "truncated"),
        (Some(&flipped), "is corrupt"),
        (Some(&other), "replaced"),
    ] {
        content.map_or_else(|| fs::remove_file(&first), |content| fs::write(&first, content)).unwrap();
        shell.must_fail("revert k --to 3 --from backups --yes", 3, &[name, why]);
        shell.must_fail("restore backups --data-dir new", 1, &[name, why]);
        assert_eq!(shell.run("inspect backups").0, Some(1));
    }
    assert_eq!(node.must_get("k"), b"three");
    fs::write(&first, intact).unwrap();
    shell.must_run("revert k --to 3 --from backups --yes");
    assert_eq!(node.must_get("k"), b"two");
}

#[test]
fn gap_shows_in_status_and_a_full_backup_follows() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &["--history-bytes=1MiB"]);
    let (node, shell, moved) = (&cluster.nodes[0], Shell::new(&cluster), target.with_extension("moved"));
    fs::rename(&target, &moved).unwrap();
    fs::write(&target, "not a directory").unwrap();
    node.must_put("k", "before the gap");
    (0..34).for_each(|_| node.must_put("large", vec![b'v'; 1 << 20]));
    node.must_put("k", "in the gap");
    let gap = wait_last_gap(node, Value::is_object);
    assert!(gap["until"].is_null() && gap["reason"].as_str().unwrap().contains("--history-bytes"), "{gap}");
    wait_status(node, "error", Value::is_object);
    assert_eq!(node.wait_reported("BackupDamaged: the backups have a gap after"), Some(1));

    fs::remove_file(&target).unwrap();
    fs::rename(moved, &target).unwrap();
    wait_last_gap(node, |gap| gap["until"].is_object());
    assert_eq!(shell.must_run("get k --from backups --at 2"), "before the gap");
    assert_eq!(shell.must_run("get k --from backups"), "in the gap");
    shell.must_fail("get k --from backups --at 36", 3, &["does not cover revision 36"]);
    let (_, changes, warnings) = shell.run("history k --from backups");
    assert!(changes.contains("before the gap") && warnings.contains("lack revisions"), "{changes}{warnings}");
}

#[test]
fn vanished_file_or_rollback_starts_a_new_chain() {
    let mut cluster = Cluster::start(1);
    schedule(&mut cluster, &[]);
    let (shell, earlier) = (Shell::new(&cluster), cluster.root.path().join("earlier"));
    let node = &mut cluster.nodes[0];
    let wait_gap = |node: &Node, reason| {
        wait_last_gap(node, |gap| gap["until"].is_object() && gap["reason"].as_str().unwrap().contains(reason))
    };
    fs::remove_file(put_archived(node, "k", "vanished")).unwrap();
    node.must_put("k", "old");
    wait_gap(node, "the last full backup");

    node.stop();
    copy_dir(&node.dir, &earlier);
    node.start();
    put_archived(node, "k", "lost");
    let moment = shell.must_run("history k").split('\t').nth(1).unwrap().to_owned();
    let abandoned = timeline(node);
    node.wipe();
    copy_dir(&earlier, &node.dir);
    node.start();
    wait_gap(node, "rolled back");
    assert_eq!(shell.must_run(&format!("get k --from backups --timeline {}", timeline(node))), "old");
    assert_eq!(shell.must_run(&format!("get k --from backups --timeline {abandoned} --at {moment}")), "lost");
}

#[test]
fn idle_cluster_uploads_nothing() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let lease = shell.must_run("lease grant 1h");
    let target = schedule(&mut cluster, &["--backup-interval=1s", "--backup-retention=1s"]);
    let (node, before) = (&cluster.nodes[0], files(&target));
    for _ in 0..3 {
        shell.must_run(&format!("lease renew {}", lease.trim()));
        let last = wait_status(node, "last", Value::is_object);
        wait_status(node, "last", |next| next["time"] != last["time"]);
    }
    assert_eq!((files(&target), before.len()), (before, 1));

    // It still replaces a backup that the storage has corrupted.
    let corrupt = wait_status(node, "last", Value::is_object)["url"].clone();
    fs::write(corrupt.as_str().unwrap(), "").unwrap();
    wait_status(node, "last", |last| last["url"] != corrupt);

    // Once the next backup is older than the retention, it is the only one that is needed.
    node.must_put("k", "v");
    wait_for("the retention", || {
        (files(&target).len() == 1 && shell.run("get k --from backups").1 == "v").then_some(())
    });
}

#[test]
fn encrypted_backups_need_the_private_key() {
    if !require_program("age-keygen") {
        return;
    }
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let [public, other] = ["key", "wrong"].map(|file| {
        let file = cluster.root.path().join(file);
        stdout_of(command("age-keygen").arg("-o").arg(&file));
        stdout_of(command("age-keygen").arg("-y").arg(&file)).trim().to_owned()
    });
    cluster.nodes[0].must_put("first", "plaintext");
    let target = schedule(&mut cluster, &["--backup-recipients", &public]);
    let archived = put_archived(&cluster.nodes[0], "second", "plaintext");
    for name in files(&target) {
        let content = fs::read(target.join(&name)).unwrap();
        assert!(name.ends_with(".age") && !content.windows(9).any(|bytes| bytes == b"plaintext"), "{name}");
    }
    assert!(
        stdout_of(command("age").args(["-d", "-i", "key", &archived]).current_dir(&cluster.root)).contains("plaintext")
    );
    assert!(shell.must_run("list-backups backups").contains("revision 2 to 3"));

    shell.must_fail("restore backups --data-dir new", 1, &[".backup.age", "add --identity"]);
    let (code, report, _) = shell.run("inspect backups --identity wrong");
    assert!(code == Some(1) && report.contains(".backup.age: it is encrypted, and none of the keys"), "{report}");
    assert!(shell.must_run("restore backups --data-dir new --identity key").starts_with("2 keys"));
    shell.must_run(&format!("backup manual --recipients {public}"));
    assert_eq!(shell.must_run("get second --from manual --identity key"), "plaintext");
    for line in ["undo 3 --dry-run", "revert --all --to 2 --dry-run", "history", "export"] {
        let script = format!("cat key | \"$0\" {line} --from backups --identity /dev/stdin --endpoints $1");
        let args = ["-c", &script, &binary(), &cluster.nodes[0].endpoint()];
        assert!(stdout_of(command("sh").args(args).current_dir(&cluster.root)).contains("second"), "{line}");
    }
    shell.must_run("backup plain");
    for line in ["inspect", "export --from"] {
        let script = format!("cat plain | \"$0\" {line} /dev/stdin 2>&1 || true");
        let report = stdout_of(command("sh").args(["-c", &script, &binary()]).current_dir(&cluster.root));
        assert!(report.contains("cannot be read from a pipe") && !report.contains("truncated"), "{line}: {report}");
    }
    shell.must_fail("get second --from plain --identity key", 3, &["--allow-plaintext"]);
    shell.must_run("get second --from plain --identity key --allow-plaintext");
    for (extension, why) in [("backup.age", "not encrypted"), ("backup", "another backup")] {
        let forged = format!("raftkv-00000000000000aa-20260301T140000.250Z-i9-r3.manual.{extension}");
        fs::copy(cluster.root.path().join("plain"), cluster.root.path().join(&forged)).unwrap();
        shell.must_fail(&format!("get second --from {forged}"), 3, &[why]);
    }
    // The leader would replace a damaged file with a full backup.
    let copy = cluster.root.path().join("copy");
    copy_dir(&target, &copy);
    let whole = fs::read(&archived).unwrap();
    fs::write(copy.join(Path::new(&archived).strip_prefix(&target).unwrap()), &whole[..whole.len() - 1]).unwrap();
    shell.must_fail("revert --all --from copy --identity key", 3, &[".archive.age was truncated"]);
    let (_, _, warnings) = shell.run("history --from copy --identity key");
    assert!(warnings.contains("the backups lack revisions 3 to 3"), "{warnings}");

    let first = wait_status(&cluster.nodes[0], "last", Value::is_object);
    schedule(&mut cluster, &["--backup-recipients", &other]);
    wait_status(&cluster.nodes[0], "last", |last| last.is_object() && last["recipients"] != first["recipients"]);
    assert_eq!(shell.must_run("get second --from backups --identity wrong"), "plaintext");
    let (code, report, _) = shell.run("inspect backups --identity wrong");
    assert!(code == Some(1) && report.contains("lacks the key for 2 files"), "{report}");
    shell.write(
        "both",
        &["key", "wrong"].map(|file| fs::read_to_string(cluster.root.path().join(file)).unwrap()).concat(),
    );
    shell.must_run("inspect backups --identity both");
}

#[test]
fn backup_lacks_replaced_and_deleted_values() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    for line in ["put a withdrawn", "put a current", "put b withdrawn", "del b", "backup file"] {
        shell.must_run(line);
    }
    let content = fs::read(cluster.root.path().join("file")).unwrap();
    let content = String::from_utf8_lossy(&content);
    assert!(content.contains("current") && !content.contains("withdrawn"));
}
