//! Checks for the tools and privileges that some tests need.
//!
//! If the environment variable `CI` is set, a missing requirement fails the test. Otherwise the
//! test is skipped and says so. Tools are found through `PATH`, `PYTHONPATH` and `NODE_PATH`.

use std::fs::File;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, thread};

use crate::harness::{command, raise_open_files_limit};

/// Returns `is_met`. If it is false, panics in CI, and elsewhere reports the test as skipped.
#[must_use = "the test must not continue without its requirement"]
pub fn require(what: &str, is_met: bool) -> bool {
    if !is_met {
        report_skipped(what);
    }
    is_met
}

fn report_skipped(requirement: &str) {
    let message = format!("{} needs {requirement}", thread::current().name().unwrap_or("a test"));
    assert!(env::var_os("CI").is_none_or(|value| value.is_empty()), "{message}, and CI must not skip tests");

    // libtest captures `eprintln!`, but not direct writes.
    io::stderr().write_all(format!("skipped: {message}\n").as_bytes()).unwrap();

    let mut list = File::options().create(true).append(true).open(skipped_list_path()).unwrap();
    list.write_all(format!("{message}\n").as_bytes()).unwrap();
}

/// Returns the file that lists the skipped tests. `scripts/test e2e` chooses its own. The default
/// name contains cargo's process ID, so that `tests/support/skipped` finds the list of its run of
/// `cargo test`.
pub fn skipped_list_path() -> PathBuf {
    match env::var_os("SKIPPED_TESTS_FILE") {
        Some(path) => path.into(),
        None => env::current_exe().unwrap().with_file_name(format!("skipped-tests-{}.txt", parent_id())),
    }
}

/// Returns whether a shell script exits with 0.
pub fn succeeds(script: &str) -> bool {
    command("sh").args(["-c", script]).output().unwrap().status.success()
}

pub fn require_program(name: &str) -> bool {
    require(name, succeeds(&format!("command -v {name}")))
}

pub fn require_python_module(name: &str) -> bool {
    require(&format!("the Python module {name}"), succeeds(&format!("python3 -c 'import {name}'")))
}

pub fn require_node_module(name: &str) -> bool {
    require(&format!("the Node.js module {name}"), succeeds(&format!("node -e 'require(\"{name}\")'")))
}

/// Requires the `script` that runs a command on a terminal. That of macOS has other options.
pub fn require_terminal() -> bool {
    require("script from util-linux", succeeds("script -qec true /dev/null"))
}

pub fn require_strace() -> bool {
    require("strace, and the permission to use it", succeeds("strace -o /dev/null true"))
}

pub fn require_path(path: &str) -> bool {
    require(path, Path::new(path).exists())
}

/// Requires loopback addresses besides 127.0.0.1, which macOS lacks by default.
pub fn require_loopback_addresses() -> bool {
    require("all of 127.0.0.0/8 on loopback", TcpListener::bind("127.0.1.2:0").is_ok())
}

/// Returns a command that runs its arguments in a new mount namespace.
pub fn require_mount_namespace() -> Option<Command> {
    require_namespaces("a mount namespace", "--mount", "mount -t tmpfs tmpfs /tmp")
}

/// Returns a command that runs its arguments with their own network, mounts and process tree.
pub fn require_network_namespace() -> Option<Command> {
    let check = "sh -c 'mount -t tmpfs tmpfs /run && ip link add type bridge && ip link add type veth'";
    require_namespaces("iproute2 and a network namespace", "--mount-proc --net --pid --kill-child", check)
}

fn require_namespaces(what: &str, kinds: &str, check: &str) -> Option<Command> {
    let is_permitted = |flags: &String| succeeds(&format!("unshare {flags} {check}"));
    let flags = [format!("{kinds} --user --map-root-user"), kinds.to_owned()].into_iter().find(is_permitted);
    if !require(what, flags.is_some()) {
        return None;
    }
    let mut unshare = command("unshare");
    unshare.args(flags?.split(' '));
    Some(unshare)
}

/// Raises this process's limit on open files.
pub fn require_open_files() -> bool {
    require("8192 open files", raise_open_files_limit(8192))
}
