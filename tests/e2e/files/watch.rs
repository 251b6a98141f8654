//! Tests `watch --files`.

use rustix::process::Signal;

use super::*;
use crate::harness::{binary, command, copy_dir};
use crate::requirements::require_mount_namespace;

#[test]
fn directory_catches_up_after_restart_and_outage() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1"), ("d/gone", "1")]);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "1"), ("d/gone", "1")]);
    let mode = |path: &str| mode_of(&shell.dir.join(path));
    assert_eq!(["config", "config/d", "config/a"].map(mode), [0o700, 0o700, 0o600]);
    watcher.wait_logged("has 2 files");
    assert_eq!(mode("config/.raftkv"), 0o700);
    let unchanged = identity(&shell.dir.join("config/a"));
    drop(watcher);

    push(&shell, &[("a", "1"), ("d/new", "2")]);
    block_on(cluster.nodes[0].client().compact(revision(&cluster.nodes[0]))).unwrap();
    cluster.nodes[0].kill();
    let mut strict_umask = command("sh");
    strict_umask.args(["-c", "umask 077 && exec \"$0\" \"$@\"", &binary()]);
    let watcher = Watcher::launch(&cluster, strict_umask, &["--mode", "640"]);
    watcher.wait_logged("retrying");
    watcher.wait_files(&[("a", "1"), ("d/gone", "1")]);

    cluster.start_all();
    watcher.wait_logged("has 2 files");
    watcher.wait_files(&[("a", "1"), ("d/new", "2")]);
    assert_eq!(["config", "config/d", "config/a"].map(mode), [0o750, 0o750, 0o640]);
    // A Traefik of this group must be able to list every directory.
    assert_eq!(mode("config/.raftkv"), 0o740);
    assert_eq!(identity(&shell.dir.join("config/a")), unchanged);
    assert_eq!(names_in(&shell.dir.join("config/.raftkv")), ["manifest"]);
    assert!(!watcher.log().contains("warning"), "{}", watcher.log());
}

/// Python and nginx take a file with the same size and the same whole second for unchanged.
#[test]
fn changed_file_gets_a_later_second() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    put(node, "web/a", "0");
    shell.must_run(ONCE);
    // With this time, the updates are too quick for the clock on any machine.
    let path = shell.dir.join("config/a");
    File::open(&path).unwrap().set_modified(SystemTime::now() + std::time::Duration::from_secs(600)).unwrap();
    let second = || fs::metadata(&path).unwrap().mtime();
    for value in ["1", "2"] {
        let before = second();
        put(node, "web/a", value);
        shell.must_run(ONCE);
        assert_eq!(second(), before + 1);
    }
}

#[test]
fn executable_bit_follows_the_reserved_keys() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    push(&shell, &[("a", "1"), ("b", "1"), ("d/c", "1")]);
    let modes = |root: &str| ["a", "b", "d/c"].map(|path| mode_of(&shell.dir.join(root).join(path)));
    put(node, "web/.raftkv/executables", "a\0gone\0../site/a\0");
    put(node, "web/d/.raftkv/executables", "c\0");
    shell.must_run(&format!("{ONCE} --mode 640"));
    assert_eq!(modes("config"), [0o750, 0o640, 0o750]);
    shell.must_run("export web/ --prefix --files out --mode 604");
    assert_eq!(modes("out"), [0o705, 0o604, 0o705]);

    put(node, "web/.raftkv/executables", "b\0");
    shell.must_fail(&format!("{ONCE} --mode 640 --check false"), 6, &["rejected"]);
    assert_eq!(modes("config"), [0o750, 0o640, 0o750]);
    shell.must_run(&format!("{ONCE} --mode 640"));
    assert_eq!(modes("config"), [0o640, 0o750, 0o750]);
    shell.must_run(&format!("{ONCE} --mode 700"));
    assert_eq!(modes("config"), [0o700; 3]);
}

#[test]
fn full_disk_leaves_the_directory_as_it_was() {
    let Some(mut unshare) = require_mount_namespace() else { return };
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1"), ("gone", "1")]);
    unshare.args(["sh", "-c", "mkdir config && mount -t tmpfs -o size=256k tmpfs config && exec \"$0\" \"$@\""]);
    unshare.arg(binary());
    let mut watcher = Watcher::launch(&cluster, unshare, &[]);
    watcher.directory = PathBuf::from(format!("/proc/{}/cwd/config", watcher.process.0.id()));
    watcher.wait_logged("has 2 files");

    let large = "x".repeat(150_000);
    push(&shell, &[("a", "2"), ("b", &large), ("line\nbreak", &large)]);
    watcher.wait_logged(r"line\nbreak: No space left");
    assert_eq!(names_in(&watcher.directory), [".raftkv", "a", "gone"]);
    assert_eq!(fs::read(watcher.directory.join("a")).unwrap(), b"1");

    // This fits only if the failed update has freed its space.
    push(&shell, &[("a", "3"), ("b", &large), ("c", "3")]);
    watcher.wait_logged("has 3 files");
}

/// No file can be renamed into another file system.
#[test]
fn mount_in_the_directory_stops_no_other_file() {
    let Some(mut unshare) = require_mount_namespace() else { return };
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1"), ("volume/b", "1")]);
    fs::create_dir_all(shell.dir.join("config/volume")).unwrap();
    unshare.args(["sh", "-c", "mount -t tmpfs tmpfs config/volume && exec \"$0\" \"$@\""]).arg(binary());
    let (code, log) = run_once(&cluster, unshare, &[]);
    assert!(code == Some(6) && log.contains("another file system"), "{log}");
    assert_eq!(shell.read("config/a"), "1");
}

#[test]
fn watcher_recovers_from_a_deleted_directory() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("no files under \"web/\"; check the prefix");
    push(&shell, &[("a", "1"), ("b", "1")]);
    watcher.wait_logged("has 2 files");

    fs::remove_dir_all(shell.dir.join("config/.raftkv")).unwrap();
    push(&shell, &[("a", "2")]);
    watcher.wait_logged("has 1 file");
    watcher.wait_files(&[("a", "2")]);

    fs::remove_dir_all(shell.dir.join("config")).unwrap();
    push(&shell, &[("a", "2"), ("b", "3")]);
    watcher.wait_files(&[("a", "2"), ("b", "3")]);
    shell.must_fail(WATCH, 3, &["another `raftkv watch`"]);
}

#[test]
fn unusable_keys_do_not_stop_the_other_files() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    push(&shell, &[("a", "1"), ("d/f", "1")]);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "1"), ("d/f", "1")]);

    for name in ["a/b", "d", ".raftkv/manifest"].map(str::to_owned).into_iter().chain(unusable_names(&shell)) {
        put(node, format!("web/{name}"), "new");
    }
    put(node, "web/a", "2");
    watcher.wait_files(&[("a", "2"), ("d/f", "1")]);
    watcher.wait_logged(&format!("of revision {}", revision(node)));
    assert_eq!(watcher.log().matches("skipping the key").count(), 16, "{}", watcher.log());
    assert!(!shell.dir.join("escaped").exists() && !shell.dir.join("out").exists());

    shell.must_run("del web/a");
    watcher.wait_files(&[("a/b", "new"), ("d/f", "1")]);
    shell.must_run("del web/d/f");
    watcher.wait_files(&[("a/b", "new"), ("d", "new")]);
}

#[test]
fn command_is_retried_and_sees_combined_changes() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    put(node, "web/a", "1");
    // The command reads the file at its start and at its end, and exits with the code in `code`.
    let script = "cat config/a >> runs; until [ -e code ]; do sleep 0.05; done
        code=$(cat code); rm code; echo \"-$(cat config/a)\" >> runs; exit $code";
    let watcher = Watcher::start(&cluster, &["--", "sh", "-c", script]);
    let wait_runs = |expected: &str| {
        let runs = || fs::read_to_string(shell.dir.join("runs")).unwrap_or_default();
        wait_for_or(|| format!("{expected:?}, not {:?}", runs()), || (runs() == expected).then_some(()));
    };
    wait_runs("1");
    shell.write("code", "7");
    wait_runs("1-1\n1");
    watcher.wait_logged("(exit code 7); retrying");

    for value in ["2", "3", "4"] {
        put(node, "web/a", value);
    }
    watcher.wait_logged("sh is still running");
    shell.write("code", "0");
    wait_runs("1-1\n1-1\n4");
    shell.write("code", "0");
    wait_runs("1-1\n1-1\n4-4\n");

    // A write that changes no file runs no command.
    put(node, "web/a", "4");
    put(node, "web/..", "4");
    watcher.wait_logged("skipping the key");
    put(node, "web/a", "5");
    wait_runs("1-1\n1-1\n4-4\n5");
}

#[test]
fn files_stay_while_another_cluster_is_empty() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1")]);
    let mut watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("has 1 file");

    cluster.nodes[0].wipe();
    cluster.start_all();
    for _ in ["running", "restarted"] {
        watcher.wait_logged("keeping the files");
        watcher.wait_files(&[("a", "1")]);
        drop(watcher);
        watcher = Watcher::start(&cluster, &[]);
    }

    // Once the new cluster has had the files, it may also delete them.
    watcher.wait_logged("keeping the files");
    push(&shell, &[("a", "1")]);
    watcher.wait_logged("has 1 file");
    shell.must_run("del web/a");
    watcher.wait_files(&[]);
}

/// The disk of a virtual machine goes back to a snapshot, so the cluster reuses its revisions.
#[test]
fn directory_follows_a_rolled_back_cluster() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let snapshot = shell.dir.join("disk");
    push(&shell, &[("a", "1")]);
    cluster.nodes[0].stop();
    copy_dir(&cluster.nodes[0].dir, &snapshot);
    cluster.start_all();
    push(&shell, &[("a", "2"), ("b", "2")]);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "2"), ("b", "2")]);

    cluster.nodes[0].wipe();
    fs::rename(snapshot, &cluster.nodes[0].dir).unwrap();
    cluster.start_all();
    watcher.wait_files(&[("a", "1")]);
}

#[test]
fn watcher_leaves_a_hung_member() {
    let cluster = Cluster::start(3);
    put(&cluster.nodes[0], "web/a", "1");
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "1")]);

    cluster.nodes[0].signal(Signal::STOP);
    let stopped = std::time::Instant::now();
    cluster.nodes[1].put_with_retries("web/a", "2");
    watcher.wait_files(&[("a", "2")]);
    // Without its probes, the watcher would wait for 25 s of silence.
    assert!(stopped.elapsed().as_secs() < 20, "{:?}", stopped.elapsed());
}
