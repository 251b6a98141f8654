//! Runs the scripts in `scripts/` and compares their output with the recorded one. A script is one
//! scenario in a small simulated cluster, written to be read.
//!
//! A line that starts with `>` is a command; see `scripts/lab --help`. The lines below it are its
//! output: the result, the log lines of the nodes and the events of the simulation, with the time
//! since the start of the command. Lines that start with `#` are comments.
//!
//! The oracle checks every script. A recorded script must end with `agree`, which repairs all faults
//! and checks that all members agree.
//!
//! | Module | Content |
//! |---|---|
//! | [`commands`] | The commands of a script |
//! | [`event_log`] | The log lines and events that a command prints |
//! | [`log_table`] | The output of the command `log` |
//! | [`recording`] | The steps of an experiment, which the site plays |

pub mod commands;
pub mod event_log;
pub mod log_table;
pub mod recording;
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use raftkv_demo::language::{is_command, split_command};
use tracing::Dispatch;
use tracing::subscriber::NoSubscriber;
use tracing_subscriber::layer::SubscriberExt as _;

use self::commands::Cluster;
use self::event_log::EventLog;
use self::recording::Recording;
use crate::world::{lock, panics};

/// Environment variable that makes the test update the scripts.
const RECORD: &str = "RAFTKV_RECORD_SCRIPTS";

/// Runs the scripts whose names are selected. Panics with the differences, or records the new output
/// if [`RECORD`] is set. Does the same for their recordings, if those have a directory.
pub fn check_all(dir: &str, recordings_dir: Option<&Path>, is_selected: impl Fn(&str) -> bool) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
    let entries = fs::read_dir(&dir).expect("read the scripts directory");
    let names = entries.map(|entry| entry.expect("read the scripts directory").file_name());
    let names = names.map(|name| name.to_string_lossy().into_owned());
    let names = BTreeSet::from_iter(names.filter(|name| is_selected(name)));
    assert!(!names.is_empty(), "no scripts in {}", dir.display());
    let mut failures = Vec::new();
    for name in names {
        let file = dir.join(&name);
        let expected = fs::read_to_string(&file).expect("read a script");
        let mut recording = recordings_dir.map(|_| Recording::default());
        let (output, outcome) = run_and_record(&expected, recording.as_mut());
        if let Err(why) = outcome.and_then(|()| check_ending(&expected)) {
            failures.push(format!("{name}: {why}\n{output}"));
            continue;
        }
        failures.extend(check_file(&file, &output).err());
        if let Some((dir, recording)) = recordings_dir.zip(recording) {
            let name = name.trim_end_matches(".txt");
            let file = dir.join(name).with_extension("js");
            failures.extend(check_file(&file, &recording.into_javascript(name)).err());
        }
    }
    assert!(failures.is_empty(), "\n{}\n{RECORD}=1 records the new output.", failures.join("\n"));
}

/// Compares a file with the output of a run, or writes the output to it if [`RECORD`] is set.
fn check_file(file: &Path, output: &str) -> Result<(), String> {
    let name = file.display();
    if std::env::var_os(RECORD).is_some() {
        return fs::write(file, output).map_err(|error| format!("cannot write {name}: {error}"));
    }
    let expected = fs::read_to_string(file).map_err(|error| format!("cannot read {name}: {error}"))?;
    if output != expected {
        return Err(format!("{name} has a different output:\n{}", difference(&expected, output)));
    }
    Ok(())
}

fn check_ending(script: &str) -> Result<(), String> {
    match script.lines().rfind(|line| line.starts_with("> ")) {
        Some("> agree") => Ok(()),
        _ => Err("the last command must be: agree".to_owned()),
    }
}

/// Runs a script. Returns the script with its new output, up to the first failed command.
pub fn run_script(text: &str) -> (String, Result<(), String>) {
    run_and_record(text, None)
}

fn run_and_record(text: &str, recording: Option<&mut Recording>) -> (String, Result<(), String>) {
    raftkv_base::blocking::in_place();
    panics::keep();
    // If only one subscriber exists, `tracing` asks it once, on any thread, whether a log line is
    // wanted. A simulation on another thread would turn the line off for all threads.
    static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::default()));
    LazyLock::force(&SECOND);
    let event_log = EventLog::default();
    let subscriber = tracing_subscriber::registry().with(event_log.clone());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let result = tracing::subscriber::with_default(subscriber, || {
        runtime.expect("build a runtime").block_on(async { run_commands(text, &event_log, recording).await })
    });
    panics::print();
    result
}

async fn run_commands(
    text: &str,
    event_log: &EventLog,
    mut recording: Option<&mut Recording>,
) -> (String, Result<(), String>) {
    if !text.lines().any(|line| command_on(line).is_some()) {
        return (String::new(), Err("the script has no command; write `> ` before each, as in `> lab 3`".to_owned()));
    }
    let mut cluster = Cluster::new(event_log.clone());
    let mut output = String::new();
    let mut outcome = Ok(());
    for line in text.lines() {
        let command = command_on(line);
        if command.is_none() && !line.is_empty() && !line.starts_with('#') {
            if lacks_prompt(line, &output) {
                outcome = Err(format!("{line}: write `> ` before a command, or `# ` before a comment"));
                break;
            }
            continue;
        }
        output += &format!("{line}\n");
        if let Some(recording) = &mut recording {
            match command {
                Some(command) => recording.before_command(command, &mut lock(&cluster.world)),
                None => recording.on_comment(line, &lock(&cluster.world)),
            }
        }
        let Some(command) = command else { continue };
        event_log.begin_command();
        outcome = cluster.execute(command).await.map_err(|why| format!("{command}: {why}"));
        event_log.take().iter().for_each(|line| output += &format!("{line}\n"));
        outcome = outcome.and_then(|()| cluster.check_oracle());
        if outcome.is_err() || cluster.has_quit {
            break;
        }
        if let Some(recording) = &mut recording {
            recording.after_command(command, &mut lock(&cluster.world));
        }
    }
    (output, outcome)
}

fn command_on(line: &str) -> Option<&str> {
    line.trim_start().strip_prefix('>').map(str::trim)
}

/// Returns whether a line is a command without its `>`, which would be skipped as recorded output.
/// A result such as `lease 7` also begins with a command's name, but the last command has printed it.
fn lacks_prompt(line: &str, output: &str) -> bool {
    let (name, _) = split_command(line);
    let mut last_output = output.lines().rev().take_while(|line| command_on(line).is_none());
    is_command(name) && !last_output.any(|line| line.trim_start().starts_with(name))
}

/// Returns the lines of both texts, with `-` before removed and `+` before added ones.
fn difference(before: &str, after: &str) -> String {
    let [before, after]: [Vec<&str>; 2] = [before, after].map(|text| text.lines().collect());
    // common[i][j] is the length of the longest common subsequence of before[i..] and after[j..].
    let mut common = vec![vec![0; after.len() + 1]; before.len() + 1];
    for (i, one) in before.iter().enumerate().rev() {
        for (j, other) in after.iter().enumerate().rev() {
            let longer = common[i + 1][j].max(common[i][j + 1]);
            common[i][j] = if one == other { 1 + common[i + 1][j + 1] } else { longer };
        }
    }
    let (mut i, mut j) = (0, 0);
    let mut lines = Vec::new();
    while i < before.len() || j < after.len() {
        if i < before.len() && j < after.len() && before[i] == after[j] {
            lines.push(format!("  {}", before[i]));
            (i, j) = (i + 1, j + 1);
        } else if j == after.len() || i < before.len() && common[i + 1][j] >= common[i][j + 1] {
            lines.push(format!("- {}", before[i]));
            i += 1;
        } else {
            lines.push(format!("+ {}", after[j]));
            j += 1;
        }
    }
    lines.join("\n")
}

#[test]
fn wrong_output_and_commands_are_reported() {
    let (output, outcome) = run_script("# Why.\n> cluster 1\nnode 1 leads in term 9\n> put a one\n> agree\n");
    assert_eq!(outcome, Ok(()));
    let expected =
        "# Why.\n> cluster 1\nnode 1 leads in term 2\n> put a one\ndone\n> agree\nmembers 1 agree, a is one\n";
    assert_eq!(output, expected);
    let changed = difference("> a\none\n> b\nfour\n", "> a\ntwo\nthree\n> b\nfour\n");
    assert_eq!(changed, "  > a\n- one\n+ two\n+ three\n  > b\n  four");

    let error = |script: &str| run_script(script).1.expect_err(script);
    assert!(check_ending("> agree\n> put a one\n").unwrap_err().contains("the last command must be: agree"));
    assert!(error("> cluster 1\n> teleport 1\n> agree\n").contains("unknown command"));
    assert!(error("> lab 1\n> rewind\n").contains("no mark"));
    assert!(error("> lab 1\n> campaign 1\n").contains("hold-elections on"));
}
