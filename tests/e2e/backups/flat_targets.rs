//! Tests targets whose scheduled backups are outside the subdirectories of their hours.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use serde_json::Value;

use super::archive::{put_archived, schedule};
use super::{files, text, wait_backup, wait_status};
use crate::disk::data_directory::Directory;
use crate::harness::{Cluster, command, stdout_of, wait_for};
use crate::shell::Shell;

/// Version 0.2 wrote such paths. This version cannot read the files, so their content is arbitrary.
#[test]
fn retention_leaves_unreadable_old_files_alone() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].kill();
    let target = cluster.root.path().join("backups");
    let hour = "raftkv-3a4095bb00c5ec77-20200101T03";
    let backup = format!("{hour}3404.204Z-i9-r2-afe938e037eac92c.backup");
    let archive = format!("{hour}3404.794Z-i14-r3-afe938e037eac92c-e51d129dc303cdec.archive");
    let newer_backup = format!("{hour}3411.144Z-i16-r4-b431c767dcc30516.backup");
    let unfinished = format!("{hour}3412.000Z-i17-r5-f0d0bfd8574dded6.backup.partial");
    fs::create_dir_all(target.join(hour)).unwrap();
    for path in [backup, format!("{hour}/{archive}"), archive, newer_backup, unfinished] {
        fs::write(target.join(path), "unreadable").unwrap();
    }
    let before = Directory::read(&target);

    let node = &mut cluster.nodes[0];
    let flags = ["--backup-interval=1s", "--backup-retention=1s", "--backup-verify-interval=1s"];
    node.set_flags(&[&["--backup-to", text(&target)], &flags[..]].concat());
    node.start();
    node.wait_ready();
    let first = PathBuf::from(wait_backup(node)["url"].as_str().unwrap());
    node.must_put("k", "new");
    wait_for("the retention", || (!first.exists()).then_some(()));
    wait_status(node, "verified", Value::is_string);
    node.stop();

    let mut after = Directory::read(&target);
    after.files.retain(|path, _| path.starts_with(hour));
    assert_eq!(after, before);
}

/// As after `cp backups/*/* copy/`, or `ln -s` in its place.
#[test]
fn flattened_copy_restores_with_its_archive() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[]);
    put_archived(&cluster.nodes[0], "order", "open");
    put_archived(&cluster.nodes[0], "order", "paid");
    cluster.nodes[0].stop();
    let shell = Shell::new(&cluster);
    for copy in ["copied", "linked", "incomplete"] {
        fs::create_dir(shell.dir.join(copy)).unwrap();
    }
    for file in files(&target).iter().map(|file| target.join(file)) {
        let name = file.file_name().unwrap();
        fs::copy(&file, shell.dir.join("copied").join(name)).unwrap();
        symlink(&file, shell.dir.join("linked").join(name)).unwrap();
        if file.extension().is_some_and(|extension| extension == "backup") {
            fs::copy(&file, shell.dir.join("incomplete").join(name)).unwrap();
        }
    }

    for copy in ["copied", "linked"] {
        shell.must_run(&format!("inspect {copy}"));
        shell.must_run(&format!("restore {copy} --data-dir {copy}-restored"));
        assert_eq!(shell.must_run(&format!("get order --from {copy}-restored")).trim_end(), "paid");
        assert!(shell.must_run(&format!("history order --from {copy}")).contains("open"));
    }
    shell.must_fail("inspect incomplete", 1, &["no archive files"]);
    shell.must_fail("restore incomplete --data-dir new", 1, &["no archive files"]);
    for command in ["export", "history"] {
        shell.must_fail(&format!("{command} --from incomplete"), 3, &["no archive files"]);
    }
    let listed = shell.must_run("list-backups incomplete");
    let (timeline, _) = listed.split_once('\t').unwrap();
    shell.must_run(&format!("delete-backups incomplete --timeline {timeline} --yes"));
}

/// A second `cp -r backups copy` creates `copy/backups`.
#[test]
fn newer_copy_inside_a_copy_is_refused() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[]);
    let shell = Shell::new(&cluster);
    let copy_to = |name: &str| stdout_of(command("cp").arg("-r").arg(&target).arg(shell.dir.join(name)));
    for state in ["open", "paid"] {
        put_archived(&cluster.nodes[0], "order", state);
        cluster.nodes[0].stop();
        copy_to("copy");
        cluster.start_all();
    }
    cluster.nodes[0].stop();
    let nested = format!("copy/{}", target.file_name().unwrap().display());
    shell.must_fail("restore copy --data-dir new", 1, &[&format!("{nested} has newer backups")]);
    shell.must_fail("inspect copy", 1, &["has newer backups"]);
    shell.must_fail("history --from copy", 3, &["has newer backups"]);
    assert_eq!(shell.must_run(&format!("get order --from {nested}")).trim_end(), "paid");

    // An older copy inside hides nothing.
    copy_to("current");
    fs::remove_dir_all(shell.dir.join(nested)).unwrap();
    fs::rename(shell.dir.join("copy"), shell.dir.join("current/old")).unwrap();
    assert_eq!(shell.must_run("get order --from current").trim_end(), "paid");
}

#[test]
fn restore_names_the_backups_that_it_ignores() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    for line in ["backup m/", "put k v", "backup m/monday.backup", "backup m/tuesday"] {
        shell.must_run(line);
    }
    shell.write("m/notes.txt", "not a backup");
    let (code, _, log) = shell.run("restore m --data-dir new");
    assert_eq!(code, Some(0), "{log}");
    assert!(log.contains("ignoring m/monday.backup, m/tuesday, which"), "{log}");
}

#[test]
fn link_to_an_hour_names_the_whole_target() {
    let mut cluster = Cluster::start(1);
    schedule(&mut cluster, &[]);
    let archive = PathBuf::from(put_archived(&cluster.nodes[0], "k", "v"));
    let shell = Shell::new(&cluster);
    cluster.nodes[0].stop();
    let hour = archive.parent().unwrap();
    symlink(hour, shell.dir.join("latest")).unwrap();
    shell.must_fail("restore latest --data-dir new", 1, &["only a part of the backups"]);

    // The hour itself may be a link to another disk.
    let moved = shell.dir.join("moved");
    fs::rename(hour, &moved).unwrap();
    symlink(&moved, hour).unwrap();
    shell.must_fail(&format!("restore {} --data-dir new", text(hour)), 1, &["only a part of the backups"]);
}
