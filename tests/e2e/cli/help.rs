//! Runs the examples of `raftkv --help`.

use std::fs::{self, File};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{KillOnDrop, free_port, must_run, raftkv, wait_for, wait_for_or};

enum Ends {
    ByItself,
    WithSignal,
}

/// Each example, with a part of what it must print.
const EXAMPLES: [(&str, &str, Ends); 9] = [
    ("raftkv", "started in", Ends::WithSignal),
    ("raftkv put user/1 Ann", "", Ends::ByItself),
    ("raftkv get user/1", "Ann", Ends::ByItself),
    ("raftkv history user/1", "put\tuser/1\tAnn", Ends::ByItself),
    ("raftkv watch user/ --prefix --initial", "Ann", Ends::WithSignal),
    ("raftkv status", "The cluster is healthy", Ends::ByItself),
    ("raftkv backup first.backup", "revision 2", Ends::ByItself),
    ("raftkv --temporary", "http://127.0.0.1:", Ends::WithSignal),
    ("raftkv demo", "http://127.0.0.1:", Ends::WithSignal),
];

/// Returns the commands that a help text lists before its options, apart from `help`.
pub fn listed_commands(help: &str) -> Vec<&str> {
    let lists = help.split_once("\nOptions:\n").map_or("", |(lists, _)| lists);
    let first_words = lists.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    first_words.filter(|word| word.starts_with(char::is_lowercase) && *word != "help").collect()
}

#[test]
fn examples_in_the_help_work_in_order() {
    let help = must_run(&["--help"]);
    let (_, section) = help.split_once("\nExamples:\n").unwrap();
    let shown = Vec::from_iter(section.lines().filter_map(|line| line.strip_prefix("    ")));
    assert_eq!(shown, EXAMPLES.map(|(line, ..)| line));

    let _demo_ports = super::demo::PORTS.lock();
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut running = Vec::new();
    for (number, (line, expected, ends)) in EXAMPLES.into_iter().enumerate() {
        let mut command = raftkv(&Vec::from_iter(line.split(' ').skip(1)));
        // Another member may be using the default ports.
        command.env("RAFTKV_ENDPOINTS", format!("127.0.0.1:{port}"));
        if line == "raftkv" {
            command.env("RAFTKV_PORT", port.to_string());
            command.env("RAFTKV_CLUSTER", format!("http://127.0.0.1:{}", free_port()));
        }
        let path = dir.path().join(format!("{number}.log"));
        let output = File::create(&path).unwrap();
        command.current_dir(&dir).stdin(Stdio::piped()).stdout(output.try_clone().unwrap()).stderr(output);
        let mut process = KillOnDrop(command.spawn().unwrap());

        let printed = || fs::read_to_string(&path).unwrap();
        let what = || format!("`{line}` prints {expected:?}: {}", printed());
        wait_for_or(what, || printed().contains(expected).then_some(()));
        match ends {
            Ends::ByItself => assert!(process.0.wait().unwrap().success(), "{line}: {}", printed()),
            Ends::WithSignal => running.push((line, process)),
        }
    }

    for (line, mut process) in running.into_iter().rev() {
        assert_eq!(process.0.try_wait().unwrap(), None, "{line}");
        // If the tests run as a background job, their children inherit an ignored SIGINT.
        kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
        wait_for(&format!("`{line}` ends"), || process.0.try_wait().unwrap());
    }
}
