//! Tests a watcher that shares its directory with other programs.

use std::os::unix::fs::{chown, symlink};

use rustix::process::geteuid;

use super::*;
use crate::harness::{command, stdout_of};
use crate::requirements::require;

#[test]
fn first_start_refuses_other_content() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let config = shell.dir.join("config");
    push(&shell, &[("a", "1"), ("d/b", "1")]);
    for (path, content) in [("mine", "1"), ("d/b", "12"), ("d/line\nbreak", "1")] {
        write_files(&config, &files(&[("a", "1"), (path, content)]));
        Watcher::start(&cluster, &[]).wait_logged("has not created");
        shell.must_fail(WATCH, 3, &[&format!("{path:?}, which raftkv has not created")]);
        assert_eq!(read_files(&config).unwrap(), files(&[("a", "1"), (path, content)]));
        assert!(!config.join(".raftkv").exists());
        fs::remove_dir_all(&config).unwrap();
    }

    fs::create_dir(shell.dir.join("theirs")).unwrap();
    symlink("theirs", &config).unwrap();
    shell.must_fail("watch web/ --prefix --files config/ --once", 3, &["symbolic link; give the path"]);
}

#[test]
fn other_files_stay_and_edits_are_repaired() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("edited", "1"), ("missing", "1"), ("d/gone", "1"), ("line\nbreak", "1")]);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("has 4 files");

    // Neither the size nor the time shows this edit.
    let edited = watcher.directory.join("edited");
    let time = identity(&edited).1;
    write_files(&watcher.directory, &files(&[("edited", "x"), ("line\nbreak", "x"), ("d/cache", "x"), ("mine", "x")]));
    File::open(&edited).unwrap().set_modified(time).unwrap();
    fs::remove_file(watcher.directory.join("missing")).unwrap();
    push(&shell, &[("edited", "1"), ("missing", "1"), ("d", "2"), ("mine", "2")]);
    watcher.wait_logged("has 2 files");
    let expected = [("edited", "1"), ("missing", "1"), ("d/cache", "x"), ("mine", "x")];
    watcher.wait_files(&expected);
    for text in ["file \"edited\"", "missing file \"missing\"", r"line\nbreak", "key \"web/d\"", "key \"web/mine\""] {
        watcher.wait_logged(text);
    }
    assert!(watcher.log().lines().all(|line| line.starts_with("raftkv: ")), "{}", watcher.log());

    // A skipped key gives the watcher no claim to the file.
    drop(watcher);
    shell.must_run("del web/mine");
    fs::write(&edited, "y").unwrap();
    shell.must_fail(ONCE, 6, &["file \"edited\"", "lacks 1 key"]);
    assert_eq!(read_files(&shell.dir.join("config")).unwrap(), files(&expected));
    fs::remove_file(shell.dir.join("config/d/cache")).unwrap();
    shell.must_run(ONCE);
    assert_eq!(shell.read("config/d"), "2");
}

#[test]
fn hotfix_is_adopted_once_it_equals_its_key() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1")]);
    shell.must_run(ONCE);
    let hotfix = shell.dir.join("config/d/fix");
    write_files(&shell.dir.join("config"), &files(&[("d/fix", "same")]));
    let before = (identity(&hotfix), mode_of(&hotfix));
    let skipped_keys = || {
        let report = "echo $RAFTKV_SKIPPED_KEYS >> skipped";
        shell.write("skipped", "");
        let (code, _) = run_once(&cluster, raftkv(&[]), &["--check", report, "--", "sh", "-c", report]);
        (code, shell.read("skipped"))
    };
    push(&shell, &[("a", "1"), ("d/fix", "sam")]);
    assert_eq!(skipped_keys(), (Some(6), "1\n1\n".to_owned()));

    push(&shell, &[("a", "1"), ("d/fix", "same")]);
    shell.must_fail(&format!("{ONCE} --check false"), 6, &["rejected"]);
    assert_eq!((identity(&hotfix), mode_of(&hotfix)), before);
    assert_eq!(skipped_keys(), (Some(0), "0\n0\n".to_owned()));
    assert_eq!((identity(&hotfix), mode_of(&hotfix)), (before.0, 0o600));

    push(&shell, &[("a", "1"), ("d/fix", "later")]);
    shell.must_run(ONCE);
    assert_eq!(shell.read("config/d/fix"), "later");
}

#[test]
fn links_in_the_directory_are_never_followed() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let (config, outside) = (shell.dir.join("config"), shell.dir.join("outside"));
    let theirs = files(&[("changed", "1"), ("gone", "1")]);
    write_files(&outside, &theirs);
    let mode = mode_of(&outside.join("gone"));
    push(&shell, &[("d/changed", "1"), ("d/gone", "1"), ("e/f", "1"), ("soft", "1"), ("hard", "1")]);
    shell.must_run(ONCE);

    fs::remove_dir_all(config.join("d")).unwrap();
    symlink(&outside, config.join("d")).unwrap();
    symlink("e", config.join("inner")).unwrap();
    fs::remove_file(config.join("soft")).unwrap();
    symlink(outside.join("changed"), config.join("soft")).unwrap();
    fs::remove_file(config.join("hard")).unwrap();
    fs::hard_link(outside.join("gone"), config.join("hard")).unwrap();
    push(&shell, &[("d/changed", "2"), ("d/new", "2"), ("e/f", "1"), ("inner/g", "2"), ("soft", "2"), ("hard", "1")]);
    shell.must_fail(&format!("{ONCE} --mode 400"), 6, &["lacks 3 keys"]);
    assert_eq!((read_files(&outside).unwrap(), mode_of(&outside.join("gone"))), (theirs.clone(), mode));
    assert_eq!((names_in(&config.join("e")), shell.read("config/soft")), (vec!["f".to_owned()], "2".to_owned()));

    // The link appears between the update and its rollback.
    push(&shell, &[("e/changed", "3")]);
    let (code, log) =
        run_once(&cluster, raftkv(&[]), &["--check", "mv config/e moved; ln -s ../outside config/e; false"]);
    assert_eq!((code, read_files(&outside).unwrap()), (Some(1), theirs), "{log}");
}

/// The watcher deletes its unfinished files, which it must not look for in another program's directory.
#[test]
fn watcher_refuses_a_link_in_place_of_its_state() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    write_files(&shell.dir.join("theirs"), &files(&[("draft", "1")]));
    fs::create_dir(shell.dir.join("config")).unwrap();
    symlink("../theirs", shell.dir.join("config/.raftkv")).unwrap();
    shell.must_fail(ONCE, 3, &["is not a directory that this user owns"]);
    assert_eq!(names_in(&shell.dir.join("theirs")), ["draft"]);
}

/// The owner of that directory could swap the files that the service reads.
#[test]
fn watcher_refuses_the_state_of_another_user() {
    if !require("root", geteuid().is_root()) {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let theirs = shell.dir.join("config/.raftkv");
    fs::create_dir_all(&theirs).unwrap();
    chown(&theirs, Some(1000), None).unwrap();
    shell.must_fail(ONCE, 3, &["is not a directory that this user owns"]);
    assert!(names_in(&theirs).is_empty());
}

#[test]
fn printed_command_converts_an_old_watchers_link() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("d/a", "1")]);
    let parent = shell.dir.join("it's");
    write_files(
        &parent.join(".config.raftkv/2-18f3"),
        &files(&[("files/d/a", "1"), ("files/.raftkv/executables", ""), ("manifest", "{}")]),
    );
    symlink(".config.raftkv/2-18f3/files", parent.join("config")).unwrap();

    let once = "watch web/ --prefix --files it's/config --once";
    let error = shell.must_fail(once, 3, &["watcher of 0.8"]);
    stdout_of(command("sh").args(["-c", error.lines().last().unwrap()]));
    shell.must_run(once);
    assert_eq!(names_in(&parent), ["config"]);
    assert_eq!(read_files(&parent.join("config")).unwrap(), files(&[("d/a", "1")]));
}

#[test]
fn printed_commands_convert_a_link_to_outdated_files() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "2")]);
    let (parent, old) = (shell.dir.join("it's"), files(&[("a", "1"), ("__pycache__/a.pyc", "1")]));
    write_files(&parent.join(".config.raftkv/2-18f3/files"), &old);
    symlink(".config.raftkv/2-18f3/files", parent.join("config")).unwrap();

    let once = "watch web/ --prefix --files it's/config/ --once";
    for advice in ["convert it", "move it aside"] {
        let error = shell.must_fail(once, 3, &[advice]);
        stdout_of(command("sh").args(["-c", error.lines().last().unwrap()]).current_dir(&shell.dir));
    }
    shell.must_run(once);
    assert_eq!(read_files(&parent.join("config")).unwrap(), files(&[("a", "2")]));
    assert_eq!(read_files(&parent.join("config.old")).unwrap(), old);
}
