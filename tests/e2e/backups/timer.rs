//! Runs the commands of the systemd service with which `docs/backup.md` takes local backups.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use super::{files, text};
use crate::harness::{Cluster, binary, command};
use crate::pages::root;
use crate::shell::Shell;

#[test]
fn timer_expires_old_backups_only_after_a_new_one() {
    let mut cluster = Cluster::start_secured(1, &[]);
    let (shell, target) = (Shell::root(&cluster), cluster.root.path().join("backups"));
    let node = &mut cluster.nodes[0];
    let page = fs::read_to_string(root().join("docs/backup.md")).unwrap();
    let script = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix("    ExecStart=")))
        .join(" && ")
        .replace("/var/backups/raftkv", text(&target))
        .replace("/etc/raftkv/secret", text(node.secret.as_ref().unwrap()))
        .replace("raftkv backup", &format!("{} backup --endpoints {}", binary(), node.endpoint()));
    let run_service = || command("sh").args(["-c", &script]).output().unwrap().status.success();
    let set_age = |name: &String, hours| {
        File::open(target.join(name)).unwrap().set_modified(SystemTime::now() - Duration::from_hours(hours)).unwrap();
    };

    assert!(run_service() && run_service());
    let old = Vec::from_iter(files(&target));
    set_age(&old[0], 169);
    set_age(&old[1], 167);
    shell.must_run("put k v");
    assert!(run_service());
    assert_eq!((files(&target).len(), files(&target).first()), (2, Some(&old[1])));

    node.kill();
    files(&target).iter().for_each(|name| set_age(name, 1000));
    assert!(!run_service());
    assert!(shell.must_run("restore backups --data-dir new").starts_with("1 key"));
}
