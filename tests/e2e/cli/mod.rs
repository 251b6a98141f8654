//! Tests the command line: what `raftkv` prints, where it prints it, and its exit code. A test of a
//! single command belongs in `transcripts/`.

mod accidents;
mod client;
mod configuration;
mod demo;
mod help;
mod hints;
mod lock;
mod printed_commands;
mod private_output;
mod transcripts;

use std::io;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::harness::raftkv;
use crate::requirements::require_path;

/// Runs `raftkv` in an empty directory with these environment variables. Checks that it leaves no
/// files behind.
fn run(args: &[&str], variables: &[(&str, &str)]) -> Output {
    let directory = TempDir::new().expect("a temporary directory");
    let output = command(args, variables, &directory).output().expect("run raftkv");
    let left = directory.path().read_dir().expect("read the directory").count();
    assert_eq!(left, 0, "{args:?} left files in the directory");
    output
}

fn command(args: &[&str], variables: &[(&str, &str)], directory: &TempDir) -> Command {
    let mut command = raftkv(args);
    command.envs(variables.iter().copied()).current_dir(directory.path());
    command
}

#[test]
fn help_of_a_command_prints_to_stdout() {
    let text = |args: &[&str]| {
        let output = run(args, &[]);
        assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]), "{args:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    for (args, parts) in [
        (
            &["help", "serve"][..],
            &["--election-ticks", "RAFTKV_ELECTION_TICKS", "[default: 100ms]", "-XPUT -d hello"][..],
        ),
        (&["--id", "1", "--help"], &["--election-ticks", "Exit codes:"]),
        (&["serve", "--help"], &["raftkv --cluster http://kv1:9021,http://kv2:9021,http://kv3:9021"]),
        (&["serve", "-h"], &["--election-ticks"]),
        (&["get", "--help"], &["Print the value of a key", "--at", "for all commands except bench", "Exit codes:"]),
        (&["help", "lease", "grant"], &["Create a lease", "--output"]),
        (&["bench", "--help"], &["--consistency", "raftkv bench --preload", "Exit codes:", "closed loop"]),
    ] {
        let text = text(args).split_whitespace().collect::<Vec<_>>().join(" ");
        for part in parts {
            assert!(text.contains(part), "{args:?} lacks {part}:\n{text}");
        }
    }
}

#[test]
fn completions_list_all_commands_and_flags() {
    for shell in ["bash", "fish", "zsh"] {
        let script = String::from_utf8(run(&["completions", shell], &[]).stdout).expect("text");
        for word in ["serve", "election-ticks", "bench", "distribution", "lease", "revoke", "endpoints"] {
            assert!(script.contains(word), "{shell}: {word}");
        }
    }
}

#[test]
fn empty_endpoints_variable_counts_as_unset() {
    let get = run(&["get", "k", "--timeout", "100ms"], &[("RAFTKV_ENDPOINTS", "")]);
    // A server may be running at the default endpoint. An invalid endpoint would exit with 2.
    assert!(matches!(get.status.code(), Some(0 | 1 | 3)), "the default is used: {get:?}");
}

/// `raftkv --help | true` succeeds. An error message that cannot be printed does not change the
/// exit code.
#[test]
fn closed_pipe_does_not_change_exit_code() {
    let directory = TempDir::new().expect("a temporary directory");
    let closed_pipe = || {
        let (reader, writer) = io::pipe().expect("a pipe");
        drop(reader);
        writer
    };
    let help =
        command(&["--help"], &[], &directory).stdout(closed_pipe()).stderr(Stdio::piped()).output().expect("run");
    assert_eq!((help.status.code(), help.stderr.as_slice()), (Some(0), &b""[..]));
    let wrong = command(&["--id", "0"], &[], &directory).stderr(closed_pipe()).status().expect("run");
    assert_eq!(wrong.code(), Some(2));
}

#[test]
fn help_to_full_disk_exits_1() {
    if !require_path("/dev/full") {
        return;
    }
    let directory = TempDir::new().expect("a temporary directory");
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").expect("open /dev/full");
    let output = command(&["--help"], &[], &directory).stdout(full).stderr(Stdio::piped()).output().expect("run");
    assert_eq!(output.status.code(), Some(1));
    assert!(output.stderr.starts_with(b"raftkv: cannot write to stdout: "), "{output:?}");
}
