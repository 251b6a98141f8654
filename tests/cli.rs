//! Tests the command line without starting a server: what `raftkv` prints, where it prints it, and
//! its exit code.

use std::io;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

/// Runs `raftkv` in an empty directory, with only `variables` of its own environment variables.
/// Checks that it leaves no files.
fn run(args: &[&str], variables: &[(&str, &str)]) -> Output {
    let directory = TempDir::new().expect("a temporary directory");
    let output = command(args, variables, &directory).output().expect("run raftkv");
    let left = directory.path().read_dir().expect("read the directory").count();
    assert_eq!(left, 0, "{args:?} left files in the directory");
    output
}

fn command(args: &[&str], variables: &[(&str, &str)], directory: &TempDir) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftkv"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("RAFTKV_") || name == "RUST_LOG" {
            command.env_remove(name);
        }
    }
    command.args(args).envs(variables.iter().copied()).current_dir(directory.path()).stdin(Stdio::null());
    command
}

/// Checks that `raftkv` exits with 2 and prints exactly one line, on stderr. Returns the line
/// without the program name.
fn rejection(args: &[&str], variables: &[(&str, &str)]) -> String {
    let output = run(args, variables);
    let stderr = String::from_utf8(output.stderr).expect("text");
    assert_eq!(output.status.code(), Some(2), "{args:?} {variables:?}: {stderr}");
    assert_eq!(output.stdout, b"", "{args:?} {variables:?}");
    let line = stderr.strip_suffix('\n').and_then(|line| line.strip_prefix("raftkv: "));
    let line = line.unwrap_or_else(|| panic!("{args:?} {variables:?}: {stderr:?}"));
    assert!(!line.contains('\n'), "{stderr}");
    line.to_owned()
}

#[test]
fn help_and_version_print_to_stdout() {
    let text = |args: &[&str]| {
        let output = run(args, &[]);
        assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]), "{args:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    for (args, parts) in [
        (&["--help"][..], &["Start a server", "Print the value of a key", "raftkv put greeting hello"][..]),
        (&["-h"], &["raftkv put greeting hello"]),
        (&["-help"], &["raftkv put greeting hello"]),
        (&["help"], &["raftkv put greeting hello"]),
        (&["help", "serve"], &["--election-ticks", "RAFTKV_ELECTION_TICKS", "[default: 100ms]", "-XPUT -d hello"]),
        (&["--id", "1", "--help"], &["--election-ticks", "Exit codes:"]),
        (&["serve", "-h"], &["--election-ticks"]),
        (
            &["get", "--help"],
            &["Print the value of a key", "--revision", "for all commands except bench", "Exit codes:"],
        ),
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
fn completions_know_all_commands_and_flags() {
    for shell in ["bash", "fish", "zsh"] {
        let script = String::from_utf8(run(&["completions", shell], &[]).stdout).expect("text");
        for word in ["serve", "election-ticks", "bench", "distribution", "lease", "revoke", "endpoints"] {
            assert!(script.contains(word), "{shell}: {word}");
        }
    }
}

#[test]
fn invalid_argument_exits_2_with_one_line() {
    for (args, parts) in [
        (&["-id", "0"][..], ["--id \"0\"", "from 1"]),
        (&["--cluster", ""], ["--cluster \"\"", "lacks a URL"]),
        (&["--cluster", "http://127.0.0.1:9021/"], ["--cluster \"http://127.0.0.1:9021/\"", "a path"]),
        (&["--cluster", "http://a:1,http://a:1"], ["--cluster", "listed twice"]),
        (&["--tick", "5 minutes"], ["--tick \"5 minutes\"", "100ms, 5s or 1m"]),
        (&["--log-format", "a\nb"], ["--log-format \"a\\nb\"", "text or json"]),
        (&["--electionticks", "5"], ["--electionticks", "did you mean --election-ticks?"]),
        (&["putt", "my-key"], ["unknown command \"putt\"", "did you mean put?"]),
        (&["put", "my-key"], ["<VALUE> is missing", "usage: raftkv put"]),
        (&["get", "my-key", "--revision", "x"], ["--revision \"x\"", "use a whole number"]),
        (&["del", "a/", "--prefix", "--if-revision", "1"], ["--prefix", "cannot be used with"]),
        (&["--timeout", "1", "get", "my-key"], ["--timeout \"1\"", "100ms, 5s or 1m"]),
        (&["bench", "--rate", "0"], ["--rate \"0\"", "from 1"]),
        (&["bench", "127.0.0.1:9121"], ["endpoint \"127.0.0.1:9121\"", "use http://HOST:PORT"]),
        (&["--id", "1", "bench"], ["unexpected argument \"bench\"", "--help"]),
    ] {
        let line = rejection(args, &[]);
        assert!(parts.iter().all(|part| line.contains(part)), "{args:?}: {line}");
    }
}

#[test]
fn first_start_with_unlisted_id_is_refused() {
    let line = rejection(&["-id=4", "-cluster=http://127.0.0.1:1,http://127.0.0.1:2"], &[]);
    assert!(line.contains("--id 4") && line.contains("members 1 to 2"), "{line}");
}

#[test]
fn flag_overrides_environment_and_default() {
    let line = rejection(&[], &[("RAFTKV_ID", "7")]);
    assert!(line.contains("--id 7"), "{line}");
    let line = rejection(&["--id", "9"], &[("RAFTKV_ID", "7")]);
    assert!(line.contains("--id 9"), "{line}");
    let line = rejection(&["--id", "9"], &[("RAFTKV_ID", "not a number")]);
    assert!(line.contains("--id 9"), "the flag overrides the invalid variable: {line}");
    let line = rejection(&["--id", "9"], &[("RAFTKV_TICK", ""), ("RAFTKV_LISTEN", "")]);
    assert!(line.contains("--id 9"), "an empty variable counts as unset: {line}");
    let get = run(&["get", "k", "--timeout", "100ms"], &[("RAFTKV_ENDPOINTS", "")]);
    assert_eq!(get.status.code(), Some(3), "the default is used: {get:?}");
    let line = rejection(&["lease"], &[("RAFTKV_ENDPOINTS", "http://127.0.0.1:1")]);
    assert_eq!(line, rejection(&["lease"], &[]), "the variable does not change the error");
}

/// The operator has to fix a unit file or a manifest, so the error names the variable and not the
/// flag.
#[test]
fn invalid_variable_is_named_in_error() {
    for (variable, value) in [
        ("RAFTKV_ID", "0"),
        ("RAFTKV_CLUSTER", "http://a:1/x"),
        ("RAFTKV_JOIN", "yes"),
        ("RAFTKV_PORT", "-1"),
        ("RAFTKV_LISTEN", "9121"),
        ("RAFTKV_LISTEN_PEER", "9021"),
        ("RAFTKV_TICK", "11s"),
        ("RAFTKV_ELECTION_TICKS", "2"),
        ("RAFTKV_REQUEST_TIMEOUT", "5"),
        ("RAFTKV_MAX_VALUE_BYTES", "5MiB"),
        ("RAFTKV_WAL_SEGMENT_BYTES", "1MiB"),
        ("RAFTKV_LOG_FORMAT", "xml"),
        ("RUST_LOG", "raftkv=loud=er"),
    ] {
        let line = rejection(&[], &[(variable, value)]);
        assert!(line.starts_with(&format!("{variable} \"{value}\": ")), "{line}");
    }
}

#[cfg(unix)]
#[test]
fn non_utf8_argument_is_refused() {
    use std::os::unix::ffi::OsStrExt;

    let directory = TempDir::new().expect("a temporary directory");
    let mut command = command(&["--id"], &[], &directory);
    let output = command.arg(std::ffi::OsStr::from_bytes(b"\xff")).output().expect("run raftkv");
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(output.stderr, "raftkv: --id \"\u{fffd}\": is not UTF-8\n".as_bytes());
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

#[cfg(target_os = "linux")]
#[test]
fn help_to_full_disk_exits_1() {
    let directory = TempDir::new().expect("a temporary directory");
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").expect("open /dev/full");
    let output = command(&["--help"], &[], &directory).stdout(full).stderr(Stdio::piped()).output().expect("run");
    assert_eq!(output.status.code(), Some(1));
    assert!(output.stderr.starts_with(b"raftkv: write to stdout: "), "{output:?}");
}
