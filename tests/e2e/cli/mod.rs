//! Tests the command line without starting a server: what `raftkv` prints, where it prints it, and
//! its exit code.

mod accidents;
mod client;
mod configuration;
mod demo;
mod help;
mod hints;
mod lock;
mod printed_commands;
mod private_output;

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

/// Checks that `raftkv` exits with 2 and prints only to stderr. Returns the error.
fn rejection(args: &[&str], variables: &[(&str, &str)]) -> String {
    let output = run(args, variables);
    let stderr = String::from_utf8(output.stderr).expect("text");
    assert_eq!(output.status.code(), Some(2), "{args:?} {variables:?}: {stderr}");
    assert_eq!(output.stdout, b"", "{args:?} {variables:?}");
    stderr
}

#[test]
fn help_and_version_print_to_stdout() {
    let text = |args: &[&str]| {
        let output = run(args, &[]);
        assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]), "{args:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    for (args, parts) in [
        (&["--help"][..], &["Start a server", "Print the value of a key", "raftkv put user/1 Ann"][..]),
        (&["-h"], &["raftkv put user/1 Ann"]),
        (&["-help"], &["raftkv put user/1 Ann"]),
        (&["help"], &["raftkv put user/1 Ann"]),
        (&["help", "serve"], &["--election-ticks", "RAFTKV_ELECTION_TICKS", "[default: 100ms]", "-XPUT -d hello"]),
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
    for flag in ["--version", "-V", "-version"] {
        assert_eq!(text(&[flag]), format!("raftkv {}\n", env!("CARGO_PKG_VERSION")), "{flag}");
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
fn invalid_argument_exits_2_and_is_named() {
    for (args, parts) in [
        (&["-id", "0"][..], ["'0' for '--id ", "from 1"]),
        (&["--cluster", ""], ["--cluster is empty", "remove it"]),
        (&["--cluster", "http://127.0.0.1:9021/x"], ["'http://127.0.0.1:9021/x' for '--cluster ", "a path"]),
        (&["--cluster", "http://a:1,http://a:1"], ["--cluster", "listed twice"]),
        (&["--tick", "5 minutes"], ["'5 minutes' for '--tick ", "from 1ms to 10s"]),
        (&["--log-format", "xml"], ["'xml' for '--log-format ", "text, json"]),
        (&["--electionticks", "5"], ["'--electionticks'", "'--election-ticks'"]),
        (&["putt", "my-key"], ["unrecognized subcommand 'putt'", "'put'"]),
        (&["put", "my-key"], ["not provided:\n  <VALUE>", "Usage: raftkv put"]),
        (&["get", "my-key", "--at", "x"], ["'x' for '--at ", "use a revision"]),
        (&["del", "a/", "--prefix", "--if-revision", "1"], ["--prefix", "cannot be used with"]),
        (&["--timeout", "1", "get", "my-key"], ["'1' for '--timeout ", "100ms, 5s or 1h30m"]),
        (&["bench", "--rate", "0"], ["'0' for '--rate ", "from 1"]),
        (&["bench", "127.0.0.1:9121"], ["'127.0.0.1:9121' for '[ENDPOINT]", "use http://HOST:PORT"]),
        (&["--id", "1", "bench"], ["unexpected argument 'bench'", "--help"]),
    ] {
        let error = rejection(args, &[]);
        assert!(parts.iter().all(|part| error.contains(part)), "{args:?}: {error}");
    }
}

#[test]
fn first_start_with_unlisted_id_is_rejected() {
    let error = rejection(&["-id=4", "-cluster=http://127.0.0.1:1,http://127.0.0.1:2"], &[]);
    assert!(error.contains("--id 4") && error.contains("a position in --cluster"), "{error}");
}

#[test]
fn flag_overrides_environment_and_default() {
    let error = rejection(&[], &[("RAFTKV_ID", "7")]);
    assert!(error.contains("--id 7"), "{error}");
    let error = rejection(&["--id", "9"], &[("RAFTKV_ID", "7")]);
    assert!(error.contains("--id 9"), "{error}");
    let error = rejection(&["--id", "9"], &[("RAFTKV_ID", "not a number")]);
    assert!(error.contains("--id 9"), "the flag overrides the invalid variable: {error}");
    let error = rejection(&["--id", "9"], &[("RAFTKV_TICK", ""), ("RAFTKV_LISTEN", "")]);
    assert!(error.contains("--id 9"), "an empty variable counts as unset: {error}");
    let get = run(&["get", "k", "--timeout", "100ms"], &[("RAFTKV_ENDPOINTS", "")]);
    // A server may be running at the default endpoint. An invalid endpoint would exit with 2.
    assert!(matches!(get.status.code(), Some(0 | 1 | 3)), "the default is used: {get:?}");
    for variables in [&[][..], &[("RAFTKV_ENDPOINTS", "http://127.0.0.1:1")]] {
        let error = rejection(&["lease"], variables);
        assert!(error.contains("Usage: raftkv lease"), "{error}");
    }
}

/// The operator has to fix a unit file or a manifest, so the error names the variable and not the
/// flag.
#[test]
fn invalid_variable_is_named_in_error() {
    for (variable, value) in [
        ("RAFTKV_ID", "0"),
        ("RAFTKV_CLUSTER", "http://a:1/x"),
        ("RAFTKV_JOIN", "maybe"),
        ("RAFTKV_PORT", "-1"),
        ("RAFTKV_LISTEN", "9121"),
        ("RAFTKV_LISTEN_PEER", "9021"),
        ("RAFTKV_TICK", "11s"),
        ("RAFTKV_ELECTION_TICKS", "2"),
        ("RAFTKV_REQUEST_TIMEOUT", "5"),
        ("RAFTKV_MAX_VALUE_BYTES", "5MiB"),
        ("RAFTKV_WAL_SEGMENT_BYTES", "1MiB"),
        ("RAFTKV_LOG_FORMAT", "xml"),
    ] {
        let error = rejection(&[], &[(variable, value)]);
        assert!(error.starts_with(&format!("error: invalid value '{value}' for '{variable}'")), "{error}");
    }
    let error = rejection(&[], &[("RUST_LOG", "raftkv=loud=er")]);
    assert!(error.starts_with("raftkv: RUST_LOG \"raftkv=loud=er\": "), "{error}");
}

/// Kubernetes sets these in every pod if a Service is named `raftkv`.
#[test]
fn kubernetes_service_variables_are_ignored() {
    let variables = [
        ("RAFTKV_PORT", "tcp://10.96.0.5:9121"),
        ("RAFTKV_PORT_9121_TCP", "tcp://10.96.0.5:9121"),
        ("RAFTKV_SERVICE_HOST", "10.96.0.5"),
        ("RAFTKV_SERVICE_PORT", "9121"),
    ];
    // The first line has the time and the version.
    let [with, without] = [&variables[..], &[]].map(|variables| rejection(&["--id", "9"], variables));
    assert!(with.lines().skip(1).eq(without.lines().skip(1)) && with.contains("--id 9"), "{with}\n{without}");
}

#[test]
fn non_utf8_argument_is_rejected() {
    use std::os::unix::ffi::OsStrExt;

    let directory = TempDir::new().expect("a temporary directory");
    let mut command = command(&["--id"], &[], &directory);
    let output = command.arg(std::ffi::OsStr::from_bytes(b"\xff")).output().expect("run raftkv");
    assert_eq!(output.status.code(), Some(2));
    let error = String::from_utf8(output.stderr).expect("text");
    assert!(error.contains("'\u{fffd}' for '--id <ID>': not valid UTF-8"), "{error}");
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

#[test]
fn secret_file_warns_that_it_overrides_the_user() {
    let stderr = |flags: &[&str], variables| {
        String::from_utf8(run(&[&["get", "k", "--secret-file", "missing"], flags].concat(), variables).stderr).unwrap()
    };
    let ann = [("RAFTKV_USER", "ann")];
    assert!(stderr(&[], &ann).contains("ignoring RAFTKV_USER, because --secret-file decides the user"));
    assert!(!stderr(&["--user", "ann"], &ann).contains("ignoring"));
    assert!(!stderr(&[], &[]).contains("ignoring"));
}
