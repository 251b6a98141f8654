//! Runs the commands of the README and of raftexample's walkthrough.

use raftkv_test_support::walkthrough::{Shell, blocks, prints, require_shell_tools, run_page};

use crate::pages::read;

#[test]
fn readme_commands_print_what_is_shown() {
    if !require_shell_tools() {
        return;
    }
    run_page(Shell::Bash, "README.md", &blocks(&read("README.md")));
}

#[test]
fn raftexample_walkthrough_can_start_over() {
    if !require_shell_tools() {
        return;
    }
    let page = "docs/raftexample.md";
    run_page(Shell::Bash, page, &blocks(&read(page).repeat(2)));
}

/// raftexample's walkthrough runs `goreman run stop raftexample2`.
#[test]
fn procfile_has_the_process_names_of_raftexample() {
    let procfile = read("Procfile");
    let names: Vec<_> = procfile.lines().filter_map(|line| line.split(':').next()).collect();
    assert_eq!(names, ["raftexample1", "raftexample2", "raftexample3"]);
}

#[test]
fn markdown_is_split_into_commands_and_output() {
    let blocks = blocks("x\n```sh\na\nb\n```\n\n```text\nc\n```\n```sh\nd\n```\ny\n```text\ne\n```\n");
    let seen: Vec<_> = blocks.iter().map(|block| (block.commands.as_str(), block.output.as_deref())).collect();
    assert_eq!(seen, [("a\nb\n", Some("c\n")), ("d\n", None)]);
}

#[test]
fn output_matches_only_the_shown_lines() {
    assert!(prints("ab 12 c", "ab … c\n") && prints("a\r\nb", "a\nb\n") && prints("[1]", "[…]"));
    assert!(!prints("ab 12 d", "ab … c") && !prints("a\nb", "a") && !prints("", "…x") && !prints("hello!", "hello"));
}
