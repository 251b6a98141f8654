//! Runs the transcripts in this folder: commands with their complete output and exit codes.
//! `tests/README.md` describes the format.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use raftkv_test_support::walkthrough::{Shell, require_shell_tools};
use tempfile::TempDir;

use crate::harness::{Cluster, binary, free_port};
use crate::pages::root;

const RECORD: &str = "RAFTKV_RECORD_TRANSCRIPTS";
const NEW_MEMBER: &str = "% new member";

/// Defines a test for each file `NAME.txt`.
macro_rules! transcripts {
    ($($name:ident),*) => {
        const NAMES: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                check(stringify!($name));
            }
        )*
    };
}

transcripts!(arguments, configuration, empty_selections, help, hints, paths, values, variables);

#[test]
fn every_file_has_a_test() {
    for entry in folder().read_dir().unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        assert!(file.strip_suffix(".txt").is_none_or(|name| NAMES.contains(&name)), "add {file} to `transcripts!`");
    }
}

fn folder() -> PathBuf {
    root().join("tests/e2e/cli/transcripts")
}

fn check(name: &str) {
    if !require_shell_tools() {
        return;
    }
    let path = folder().join(format!("{name}.txt"));
    let recorded = fs::read_to_string(&path).unwrap();
    let actual = replay(&recorded);
    if std::env::var_os(RECORD).is_some_and(|value| value == "1") {
        fs::write(&path, actual).unwrap();
        return;
    }
    // Both texts have the same commands, so their parts correspond.
    let mut differences = String::new();
    for (recorded, actual) in recorded.split("\n$ ").zip(actual.split("\n$ ")) {
        if recorded != actual {
            differences += &format!("\nrecorded:\n$ {recorded}\n\nactual:\n$ {actual}\n");
        }
    }
    assert!(recorded == actual, "{name}.txt differs. If that is intended, set {RECORD}=1.\n{differences}");
}

/// Returns the transcript with the results that its commands have now.
fn replay(transcript: &str) -> String {
    let mut terminal = Terminal::new();
    let mut replayed = String::new();
    let mut lines = transcript.lines().peekable();
    while let Some(line) = lines.next() {
        if line.starts_with(['|', '!', '\\', '[']) {
            continue;
        }
        replayed += &format!("{line}\n");
        if let Some(first) = line.strip_prefix("$ ") {
            let mut command = first.to_owned();
            while let Some(next) = lines.next_if(|line| line.starts_with("> ")) {
                replayed += &format!("{next}\n");
                command += &format!("\n{}", &next[2..]);
            }
            replayed += &terminal.run(&command);
        } else if line == NEW_MEMBER {
            terminal.member = Some(Cluster::start(1));
        } else {
            assert!(line.is_empty() || line.starts_with('#'), "a transcript cannot have this line: {line}");
        }
    }
    replayed
}

/// A working directory, and the member to which its commands go.
struct Terminal {
    /// Has the program in `bin/`, and the working directory in `work/`.
    home: TempDir,
    member: Option<Cluster>,
    /// `$PORT`. It is also the endpoint without a member, so that no command uses the default one.
    port: u16,
    /// `$PEER_PORT`.
    peer_port: u16,
}

impl Terminal {
    fn new() -> Self {
        let home = TempDir::new().unwrap();
        fs::create_dir(home.path().join("work")).unwrap();
        fs::create_dir(home.path().join("bin")).unwrap();
        symlink(binary(), home.path().join("bin/raftkv")).unwrap();
        Terminal { home, member: None, port: free_port(), peer_port: free_port() }
    }

    /// Runs a command, and returns its result as lines of a transcript.
    fn run(&self, command: &str) -> String {
        let dir = self.home.path().join("work").canonicalize().unwrap();
        let path = format!("{}:{}", self.home.path().join("bin").display(), std::env::var("PATH").unwrap());
        let port = self.member.as_ref().map_or(self.port, |cluster| cluster.nodes[0].port);
        let endpoint = format!("http://127.0.0.1:{port}");
        let mut shell = Shell::Bash.command(command);
        for (name, _) in std::env::vars_os() {
            let is_read = ["ETCD", "COLUMNS", "CLICOLOR"].iter().any(|start| name.to_string_lossy().starts_with(start));
            if is_read {
                shell.env_remove(name);
            }
        }
        shell.current_dir(&dir).env("PATH", path).env("LC_ALL", "C").env("no_proxy", "*");
        shell.env("RAFTKV_ENDPOINTS", &endpoint).env_remove("RAFTKV_WORKER_THREADS");
        shell.env("PORT", self.port.to_string()).env("PEER_PORT", self.peer_port.to_string());
        let output = shell.output().unwrap();

        let mut result = String::new();
        for (mark, bytes) in [('|', output.stdout), ('!', output.stderr)] {
            let text = String::from_utf8(bytes).unwrap().replace(dir.to_str().unwrap(), "<directory>");
            let text = text.replace(&endpoint, "<endpoint>").replace(env!("CARGO_PKG_VERSION"), "<version>");
            result += &mark_lines(mark, &hide_times(&text));
        }
        match output.status.code().unwrap_or_else(|| panic!("{command}: {}\n{result}", output.status)) {
            0 => result,
            code => format!("{result}[exit {code}]\n"),
        }
    }
}

/// Starts each line with the mark of its stream, and makes control characters visible.
fn mark_lines(mark: char, text: &str) -> String {
    let mut marked = String::new();
    for line in text.split_terminator('\n') {
        marked.push(mark);
        if !line.is_empty() {
            marked.push(' ');
        }
        for c in line.chars() {
            if (c.is_control() || c.is_whitespace()) && !matches!(c, ' ' | '\t') {
                marked += &format!("<U+{:04X}>", u32::from(c));
            } else {
                marked.push(c);
            }
        }
        marked.push('\n');
    }
    if !text.is_empty() && !text.ends_with('\n') {
        marked += "\\ no newline\n";
    }
    marked
}

/// Replaces each time like `2027-01-02T04:03:43.306Z`.
fn hide_times(text: &str) -> String {
    let mut hidden = String::new();
    for word in text.split_inclusive('Z') {
        let before = word.trim_end_matches(|c: char| c.is_ascii_digit() || "-T:.Z".contains(c));
        let shape = word[before.len()..].replace(|c: char| c.is_ascii_digit(), "0");
        if shape.starts_with("0000-00-00T00:00:00") && shape.ends_with('Z') {
            hidden += &format!("{before}<time>");
        } else {
            hidden += word;
        }
    }
    hidden
}
