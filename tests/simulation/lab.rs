//! Tests the experiments in `lab/`, their recordings in `docs/lab/` and their text in `docs/lab.md`.
//! Also runs a script for `scripts/lab`.

use std::path::{Path, PathBuf};
use std::{env, fs};

use serde::Deserialize;

use crate::script_runner;

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Returns the file name of each script that the page links, and the text up to the next link.
fn experiments() -> Vec<(String, String)> {
    let page = fs::read_to_string(repository_path("docs/lab.md")).unwrap();
    let mut experiments = Vec::new();
    for section in page.split("](../tests/simulation/lab/").skip(1) {
        let (name, text) = section.split_once(')').unwrap();
        experiments.push((name.to_owned(), text.to_owned()));
    }
    let scripts = fs::read_dir(repository_path("tests/simulation/lab")).unwrap();
    assert_eq!(experiments.len(), scripts.count(), "one link for each script");
    experiments
}

#[test]
fn lab_scripts_print_recorded_output() {
    script_runner::check_all("lab", Some(&repository_path("docs/lab/recordings")), |_| true);
}

/// Each `text` block must be whole, consecutive lines of the script that the page has linked last.
/// The page leaves out comments and empty lines.
#[test]
fn page_quotes_recorded_output() {
    for (name, text) in experiments() {
        let script = fs::read_to_string(repository_path("tests/simulation/lab").join(&name)).unwrap();
        let recorded = Vec::from_iter(script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')));
        assert!(text.contains("```text\n"), "docs/lab.md does not quote {name}");
        for block in text.split("```text\n").skip(1) {
            let excerpt = Vec::from_iter(block.lines().take_while(|line| *line != "```"));
            let is_recorded = recorded.windows(excerpt.len()).any(|lines| lines == excerpt);
            assert!(is_recorded, "docs/lab.md quotes lines that {name} does not have:\n{}", excerpt.join("\n"));
        }
    }
}

#[derive(Deserialize)]
struct Line {
    step: Option<Step>,
}

#[derive(Deserialize)]
struct Step {
    number: usize,
    title: String,
    answer: bool,
}

/// A comment such as `<!-- step 4: PreVote -->` begins the text that the player shows at that step.
#[test]
fn page_marks_recorded_steps() {
    for (name, text) in experiments() {
        let file = repository_path("docs/lab/recordings").join(&name).with_extension("js");
        let recording = fs::read_to_string(file).unwrap();
        let lines = recording.lines().filter_map(|line| line.strip_suffix(','));
        let steps = lines.filter_map(|line| serde_json::from_str::<Line>(line).unwrap().step);
        let (answer_steps, earlier_steps): (Vec<_>, Vec<_>) = steps.partition(|step| step.answer);
        let (earlier_text, answer_text) = text.split_once("**Question:**").expect("each experiment has a question");
        check_marks(&name, earlier_text, &earlier_steps);
        check_marks(&name, answer_text, &answer_steps);
    }
}

/// Checks that a text marks the first of these steps, and then only later ones, in order.
fn check_marks(name: &str, text: &str, steps: &[Step]) {
    let valid = Vec::from_iter(steps.iter().map(|step| format!("<!-- step {}: {} -->", step.number, step.title)));
    assert!(text.contains(&valid[0]), "docs/lab.md lacks {} for {name}", valid[0]);
    let mut remaining = valid.iter();
    for mark in text.lines().filter(|line| line.starts_with("<!-- step")) {
        let is_recorded = remaining.any(|step| step == mark);
        assert!(is_recorded, "docs/lab.md has {mark}, but the steps of {name} are:\n{}", valid.join("\n"));
    }
}

/// Prints to stderr, because the test harness prints its own lines to stdout.
#[test]
#[ignore = "run by scripts/lab"]
fn run() {
    let script = env::var("LAB_SCRIPT").expect("LAB_SCRIPT has the text of a script");
    let (output, outcome) = script_runner::run_script(&script);
    eprint!("{output}");
    if let Err(why) = outcome {
        eprintln!("FAILED: {why}");
        std::process::exit(1);
    }
}
