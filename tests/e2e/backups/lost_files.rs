//! Reads a target that lacks any one of its files. Each command returns what is left, and says what
//! is not.

use std::fs;

use raftkv_backup::FileName;
use serde_json::Value;

use super::{files, text, wait_archived, wait_backup};
use crate::harness::Cluster;
use crate::shell::Shell;

/// Fills the directory `backups`, in which the key `k` has its revision as its value. Returns the
/// times of revisions 3 to 7.
///
/// ```text
/// backup 2 ◀── archive 3 ◀── archive 4 ◀── archive 5 ◀── archive 6 ◀── archive 7
///                                          backup 5  ◀──┘
///                                                        manual 6
/// ```
fn fill_target(cluster: &mut Cluster, shell: &Shell) -> Vec<String> {
    let target = cluster.root.path().join("backups");
    let node = &mut cluster.nodes[0];
    node.must_put("k", "2");
    for revision in 2..=7 {
        let takes_backup = [2, 5].contains(&revision);
        for interval in ["1s", "30days"].into_iter().skip(usize::from(!takes_backup)) {
            // A stop archives the last write without a delay.
            node.stop();
            node.set_flags(&["--backup-to", text(&target), "--backup-interval", interval]);
            node.start();
            node.wait_ready();
            if takes_backup {
                wait_backup(node);
            } else {
                wait_archived(node);
            }
        }
        if revision == 6 {
            shell.must_run("backup backups");
        }
        if revision < 7 {
            node.must_put("k", (revision + 1).to_string());
        }
    }
    let history = shell.must_run("history k --since 2");
    node.stop();
    history.lines().rev().map(|line| line.split('\t').nth(1).unwrap().to_owned()).collect()
}

#[test]
#[ignore = "slow"]
fn lost_file_costs_only_the_moments_that_need_it() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let times = fill_target(&mut cluster, &shell);
    let (target, hidden) = (cluster.root.path().join("backups"), cluster.root.path().join("hidden"));
    let names = Vec::from_iter(files(&target).iter().filter_map(|name| FileName::parse(name)));
    assert_eq!(names.len(), 8, "{names:?}");
    let get = |moment: &str| shell.run(format!("get k --from backups {moment}").trim()).1;
    for backup in names.iter().filter(|name| !name.is_archive()) {
        assert_eq!(get(&format!("--at {}", backup.time)), backup.revision.to_string());
    }

    let (_, _, notes) = shell.run(&format!("get k --from backups --at {}", times[1]));
    assert!(notes.contains(&format!("reached revision 4, as of {}", times[1])), "{notes}");

    // The lost file; the values by revision, by time and without a moment; the history and its gaps.
    for (lost, by_revision, by_time, newest, history, gaps) in [
        ((6, "manual.backup"), "234567", "34567", "7", "76543", "2 to 2"),
        ((2, "backup"), "567", "567", "7", "76", "2 to 5"),
        ((5, "backup"), "234567", "34567", "7", "76543", "2 to 2"),
        ((3, "archive"), "2567", "567", "7", "76", "3 to 5, 2 to 2"),
        ((4, "archive"), "23567", "3567", "7", "763", "4 to 5, 2 to 2"),
        ((5, "archive"), "234567", "34567", "7", "7643", "5 to 5, 2 to 2"),
        ((6, "archive"), "23456", "345", "", "543", "6 to 7, 2 to 2"),
        ((7, "archive"), "23456", "3456", "6", "6543", "2 to 2"),
    ] {
        let name = names.iter().find(|name| name.revision == lost.0 && name.to_string().ends_with(lost.1));
        let name = name.unwrap().to_string();
        fs::rename(target.join(&name), &hidden).unwrap();
        assert_eq!(String::from_iter((2..=7).map(|at| get(&format!("--at {at}")))), by_revision, "{lost:?}");
        assert_eq!(String::from_iter(times.iter().map(|at| get(&format!("--at {at}")))), by_time, "{lost:?}");
        assert_eq!(get(""), newest, "{lost:?}");
        let (_, changes, warnings) = shell.run("history k --from backups");
        assert_eq!(String::from_iter(changes.lines().map(|line| &line[..1])), history, "{lost:?}");
        let reported = Vec::from_iter(warnings.split("lack revisions ").skip(1).map(|rest| &rest[..6]));
        assert_eq!(reported.join(", "), gaps, "{lost:?}");
        if let (revision @ (3 | 4 | 6), "archive") = lost {
            shell.must_fail(&format!("get k --from backups --at {}", times[revision as usize - 3]), 3, &[&name]);
        }
        fs::rename(&hidden, target.join(&name)).unwrap();
    }
    let (_, changes, warnings) = shell.run(&format!("history k --from backups --since {} -o json", times[1]));
    let revisions = changes.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["revision"].clone());
    assert!(revisions.eq([7, 6, 5]) && warnings.is_empty(), "{changes}{warnings}");
}
