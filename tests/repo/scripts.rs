//! Checks that the scripts run on a Mac, and that users can see what a script builds.

use std::fs;

use raftkv_test_support::harness::{command, stdout_of};
use raftkv_test_support::pages::{pages, root};

/// Syntax and builtins that bash 3.2, the version in macOS, lacks.
const BASH_4_ONLY: [&str; 20] = [
    ";&",
    "|&",
    "&>>",
    ",,}",
    "^^}",
    ",}",
    "^}",
    "@Q}",
    "[-1]",
    "[[ -v ",
    "coproc ",
    "declare -A",
    "declare -g",
    "declare -n",
    "globstar",
    "local -A",
    "local -n",
    "mapfile ",
    "readarray ",
    "wait -n",
];

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the path and the text of each script.
fn scripts() -> Vec<(String, String)> {
    let paths = ["scripts", "scripts/steps", "scripts/suites"].into_iter().flat_map(|folder| {
        let entries = fs::read_dir(root().join(folder)).unwrap().map(Result::unwrap);
        let files = entries.filter(|entry| entry.path().is_file());
        files.map(move |entry| format!("{folder}/{}", entry.file_name().display()))
    });
    paths.map(|path| (path.clone(), read(&path))).collect()
}

fn code_lines(script: &str) -> impl Iterator<Item = &str> {
    script.lines().map(str::trim).filter(|line| !line.starts_with('#'))
}

/// A script is exempt if it stops on other systems with the message "scripts/NAME needs Linux".
#[test]
fn scripts_in_user_pages_need_only_bash_3() {
    let is_for_users = |page: &String| page == "README.md" || page.starts_with("docs/");
    let documentation: String = pages().into_iter().filter(is_for_users).map(|page| read(&page)).collect();
    let mut report = String::new();
    for (path, script) in scripts() {
        let command = path.replace("scripts/suites/", "scripts/test ");
        let is_exempt = !documentation.contains(&command) || script.contains(&format!("{command} needs Linux"));
        if is_exempt || !script.starts_with("#!/usr/bin/env bash") {
            continue;
        }
        for line in code_lines(&script) {
            if let Some(syntax) = BASH_4_ONLY.iter().find(|syntax| line.contains(**syntax)) {
                report += &format!("{path}: `{syntax}` needs bash 4: {line}\n");
            }
        }
        for name in unguarded_arrays(&script) {
            report += &format!("{path}: `{name}` may be empty; write ${{{name}[@]+\"${{{name}[@]}}\"}}\n");
        }
    }
    assert!(report.is_empty(), "{report}");
}

/// Returns the arrays that start empty, and that the script expands without ever testing for that.
///
/// Before bash 4.4, `set -u` makes the expansion of an empty array an error.
fn unguarded_arrays(script: &str) -> Vec<&str> {
    let names = script.split_whitespace().filter_map(|word| word.strip_suffix("=()"));
    let is_expanded = |name: &&str| script.contains(&format!("${{{name}[@]}}"));
    let is_guarded =
        |name: &&str| script.contains(&format!("${{#{name}[@]}}")) || script.contains(&format!("{name}[@]+"));
    names.filter(|name| is_expanded(name) && !is_guarded(name)).collect()
}

#[test]
fn empty_array_without_a_guard_is_reported() {
    assert_eq!(unguarded_arrays(r#"a=() b=(); ls "${a[@]}" ${b[@]+"${b[@]}"}"#), ["a"]);
}

#[test]
fn entry_point_lists_every_suite() {
    let list = stdout_of(&mut command(root().join("scripts/test").to_str().unwrap()));
    for (path, _) in scripts() {
        if let Some(suite) = path.strip_prefix("scripts/suites/") {
            assert!(list.contains(&format!("\n  {suite} ")), "scripts/test does not list {suite}");
        }
    }
}

/// A first build takes minutes, and looks hung without its progress.
#[test]
fn no_script_hides_the_progress_of_cargo() {
    for (path, script) in scripts().into_iter().chain([("Procfile".into(), read("Procfile"))]) {
        for line in code_lines(&script) {
            let Some((_, arguments)) = line.split_once("cargo ") else { continue };
            let mut own = arguments.split(' ').take_while(|word| !["--", "\"$@\""].contains(word));
            assert!(!own.any(|word| word == "--quiet" || word == "-q"), "{path}: {line}");
        }
    }
}

#[test]
fn first_steps_reuse_the_build_of_cargo_run() {
    for path in pages().iter().map(String::as_str).chain(["Procfile"]) {
        assert!(!read(path).contains("cargo run --release"), "{path} starts a second, optimized build");
    }
    assert!(read("scripts/cluster").contains("/debug/raftkv"), "scripts/cluster starts a second, optimized build");
}
