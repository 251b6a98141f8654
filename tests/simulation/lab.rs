//! Tests the experiments in `lab/` and their excerpts in `docs/lab.md`, and runs a script for
//! `scripts/lab`.

use std::path::Path;
use std::{env, fs};

use crate::script_runner;

#[test]
fn lab_scripts_print_recorded_output() {
    script_runner::check_all("lab", |_| true);
}

/// Each `text` block must be whole, consecutive lines of the script that the page has linked last.
/// The page leaves out comments and empty lines.
#[test]
fn page_quotes_recorded_output() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(package.join("../../docs/lab.md")).unwrap();
    let experiments = Vec::from_iter(page.split("](../tests/simulation/lab/").skip(1));
    assert_eq!(experiments.len(), fs::read_dir(package.join("lab")).unwrap().count(), "one link for each script");
    for experiment in experiments {
        let (name, text) = experiment.split_once(')').unwrap();
        let script = fs::read_to_string(package.join("lab").join(name)).unwrap();
        let recorded = Vec::from_iter(script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')));
        assert!(text.contains("```text\n"), "docs/lab.md does not quote {name}");
        for block in text.split("```text\n").skip(1) {
            let excerpt = Vec::from_iter(block.lines().take_while(|line| *line != "```"));
            let is_recorded = recorded.windows(excerpt.len()).any(|lines| lines == excerpt);
            assert!(is_recorded, "docs/lab.md quotes lines that {name} does not have:\n{}", excerpt.join("\n"));
        }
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
