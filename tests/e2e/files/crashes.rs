//! Interrupts an update at each of its system calls, by a crash and by a power cut.

use rustix::process::geteuid;

use super::*;
use crate::harness::{binary, command, free_port, stdout_of};
use crate::requirements::{require, require_program, require_strace};

const OLD: [(&str, &str); 5] = [("changed", "1"), ("file", "1"), ("folder/f", "1"), ("gone/f", "1"), ("same", "1")];
const NEW: [(&str, &str); 5] = [("changed", "2"), ("file/f", "2"), ("folder", "2"), ("new/f", "2"), ("same", "1")];

/// Returns a cluster that has the new files under `web/`, and the old ones under `old/`.
fn prepare() -> (Cluster, Shell) {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    write_files(&shell.dir.join("old"), &files(&OLD));
    shell.must_run("import --files old --prefix old/");
    push(&shell, &NEW);
    (cluster, shell)
}

/// Updates from the old files to the new ones, and kills the watcher at each call in turn. Then calls
/// `restart`, and checks that a start without a cluster restores a whole revision.
fn interrupt_each_step(cluster: &Cluster, shell: &Shell, check: &str, restart: impl Fn()) {
    let config = shell.dir.join("config");
    let offline = shell.with("RAFTKV_ENDPOINTS", &format!("127.0.0.1:{}", free_port()));
    let mut recoveries = 0;
    for call in ["fsync", "/^renameat", "unlinkat"] {
        for nth in 1.. {
            let (code, _, log) = shell.run("watch old/ --prefix --files config --once");
            assert!(code == Some(0) && !log.contains("warning"), "{call} {nth}: {log}");
            let mut strace = command("strace");
            strace.args(["-f", "-o", "/dev/null", "-e", &format!("trace={call}")]);
            strace.args(["-e", &format!("inject={call}:signal=KILL:when={nth}"), &binary()]);
            let (code, _) = run_once(cluster, strace, &["--check", check]);
            restart();
            let whole = [files(&OLD), files(&NEW)];
            for (path, content) in read_files(&config).unwrap() {
                assert!(whole.iter().any(|files| files.get(&path) == Some(&content)), "{call} {nth}: {path:?}");
            }

            let (offline_code, _, log) = offline.run(&format!("{ONCE} --timeout 100ms"));
            assert_eq!(offline_code, Some(6), "{call} {nth}: {log}");
            recoveries += usize::from(log.contains("the previous files are back"));
            let allowed = match (check, code) {
                ("false", _) => &whole[..1],
                (_, Some(_)) => &whole[1..],
                (_, None) => &whole[..],
            };
            let found = read_files(&config).unwrap();
            assert!(allowed.contains(&found), "{call} {nth}: {found:?}");
            assert_eq!(names_in(&config.join(".raftkv")), ["manifest"], "{call} {nth}");
            if code.is_some() {
                break;
            }
        }
    }
    assert!(recoveries > 10, "{recoveries}");
}

#[test]
#[ignore = "slow"]
fn crash_at_any_step_leaves_a_whole_revision() {
    if !require_strace() {
        return;
    }
    let (cluster, shell) = prepare();
    for check in ["true", "false"] {
        interrupt_each_step(&cluster, &shell, check, || ());
    }
}

/// An ext4 file system in the file `image`, which is mounted at `config`.
struct Disk<'a>(&'a Shell);

impl Disk<'_> {
    /// With these options, unsynced data does not reach the image by chance.
    const MOUNT: &'static str = "mount -o loop,commit=300,noauto_da_alloc image config";

    fn run(&self, script: &str) {
        stdout_of(command("sh").args(["-ec", script]).current_dir(&self.0.dir));
    }

    /// Keeps only what has reached the image.
    fn cut_power(&self) {
        self.run(&format!("cp image cut; umount config; mv cut image; {}", Disk::MOUNT));
    }
}

impl Drop for Disk<'_> {
    fn drop(&mut self) {
        command("umount").arg(self.0.dir.join("config")).status().ok();
    }
}

#[test]
#[ignore = "slow"]
fn power_cut_at_any_step_leaves_a_whole_revision() {
    let has_loop_devices = geteuid().is_root() && Path::new("/dev/loop-control").exists();
    if !require_strace() || !require_program("mkfs.ext4") || !require("root, and loop devices", has_loop_devices) {
        return;
    }
    let (cluster, shell) = prepare();
    let disk = Disk(&shell);
    disk.run(&format!("mkdir config; truncate -s 4M image; mkfs.ext4 -q image; {}", Disk::MOUNT));
    for check in ["true", "false"] {
        interrupt_each_step(&cluster, &shell, check, || disk.cut_power());
    }
}

/// ext4 keeps the order of all renames, so the power cuts cannot notice each missing fsync. By the
/// rules of POSIX, a name is durable only after a sync of its directory.
#[test]
fn each_phase_is_durable_before_the_next() {
    if !require_strace() {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a-gone", "1"), ("d/changed", "1"), ("e/same", "1")]);
    shell.must_run(ONCE);
    push(&shell, &[("d/changed", "2"), ("e/same", "1"), ("new", "2")]);
    let mut strace = command("strace");
    strace.args(["-f", "-y", "-o", "trace", "-e", "signal=none", "-e", "trace=/^(fsync|renameat2?)$", &binary()]);
    assert_eq!(run_once(&cluster, strace, &[]).0, Some(0));

    let step = |line: &str| match line.split_once("fsync(") {
        Some((_, call)) => Some(call.split(['<', '>']).nth(1)?.rsplit('/').next()?.to_owned()),
        None => Some(format!("->{}", line.split('"').nth(3)?)),
    };
    let steps = Vec::from_iter(shell.read("trace").lines().filter_map(step)).join(" ");
    let prepare = "new-0 new-1 next-manifest incomplete .raftkv ->journal .raftkv";
    assert_eq!(steps, format!("{prepare} ->new ->changed ->old-2 config d ->manifest .raftkv .raftkv"));
}
