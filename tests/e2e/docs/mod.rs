//! Runs the commands of README.md and of the pages in `docs/`, and compares what they print. Also
//! tests `scripts/cluster` and the Procfile.

mod any_order;
mod claims;
mod examples;
mod first_run;
mod frozen_member;
mod leader_election;
mod local_copy;
pub mod packages;
mod rollout;

use raftkv_test_support::walkthrough::{
    CURL_UNTIL_READY, Checkout, Shell, blocks, require_shell_tools, run_page, try_run,
};

use crate::pages::{pages, read};
use crate::requirements::{require_program, require_python_module};

/// This page has its own test, because it needs Python and waits for a lease to expire.
const TUTORIAL: &str = "docs/tutorial.md";
/// These pages have their own tests, because they continue on the cluster of `docs/production.md`.
const ON_SECURED_CLUSTER: [&str; 7] =
    [BACKUP, MONITORING, OPERATIONS, RECOVERY, SECURITY, SMALL_CLUSTERS, TROUBLESHOOTING];
const BACKUP: &str = "docs/backup.md";
const MONITORING: &str = "docs/monitoring.md";
const OPERATIONS: &str = "docs/operations.md";
const RECOVERY: &str = "docs/recovery.md";
const SECURITY: &str = "docs/security.md";
const SMALL_CLUSTERS: &str = "docs/small-clusters.md";
const TROUBLESHOOTING: &str = "docs/troubleshooting.md";

#[test]
fn documented_commands_print_what_is_shown() {
    run_pages(Shell::Bash);
}

#[test]
#[ignore = "slow"]
fn documented_commands_work_in_zsh() {
    if require_program("zsh") {
        run_pages(Shell::Zsh);
    }
}

#[test]
fn tutorial_service_survives_failover_and_undo() {
    if packages::require_python() {
        run_alone(Shell::Bash, TUTORIAL, &["jq"]);
    }
}

#[test]
#[ignore = "slow"]
fn tutorial_works_in_zsh() {
    if packages::require_python() {
        run_alone(Shell::Zsh, TUTORIAL, &["zsh", "jq"]);
    }
}

#[test]
fn small_clusters_recover_and_move_between_sites() {
    run_on_secured_cluster(Shell::Bash, SMALL_CLUSTERS);
}

#[test]
fn secured_cluster_changes_its_members() {
    run_on_secured_cluster(Shell::Bash, OPERATIONS);
}

#[test]
fn secured_cluster_is_backed_up() {
    run_on_secured_cluster(Shell::Bash, BACKUP);
}

#[test]
fn secured_cluster_is_monitored_and_diagnosed() {
    run_on_secured_cluster(Shell::Bash, MONITORING);
    run_on_secured_cluster(Shell::Bash, TROUBLESHOOTING);
}

#[test]
fn secured_cluster_is_restored_and_recovered() {
    run_on_secured_cluster(Shell::Bash, RECOVERY);
}

#[test]
fn secured_cluster_gets_users_and_new_secrets() {
    run_on_secured_cluster(Shell::Bash, SECURITY);
}

#[test]
#[ignore = "slow"]
fn secured_cluster_pages_work_in_zsh() {
    if require_program("zsh") {
        for page in ON_SECURED_CLUSTER {
            run_on_secured_cluster(Shell::Zsh, page);
        }
    }
}

fn run_on_secured_cluster(shell: Shell, page: &str) {
    if !require_shell_tools() || !require_program("jq") {
        return;
    }
    let [mut steps, own_steps] = ["docs/production.md", page].map(|page| blocks(&read(page)));
    assert!(!own_steps.is_empty(), "{page} has no commands: are blocks found?");
    steps.extend(own_steps);
    run_page(shell, page, &steps);
}

fn run_pages(shell: Shell) {
    if !require_shell_tools() || !require_program("jq") {
        return;
    }
    let mut pages_with_commands = Vec::new();
    for page in pages() {
        let blocks = blocks(&read(&page));
        let has_own_test = [TUTORIAL, rollout::PAGE].iter().chain(&ON_SECURED_CLUSTER).any(|other| *other == page);
        if !blocks.is_empty() && !has_own_test {
            run_page(shell, &page, &blocks);
            pages_with_commands.push(page);
        }
    }
    for page in ["README.md", "docs/http-api.md", "docs/production.md"] {
        assert!(pages_with_commands.iter().any(|found| found == page), "{page} has no commands: are blocks found?");
    }
}

/// Runs a page that has its own test, and needs these programs.
fn run_alone(shell: Shell, page: &str, programs: &[&str]) {
    if !require_shell_tools() || !programs.iter().copied().all(require_program) {
        return;
    }
    let blocks = blocks(&read(page));
    assert!(!blocks.is_empty(), "{page} has no commands: are blocks found?");
    run_page(shell, page, &blocks);
}

#[test]
fn cluster_script_starts_kills_and_restarts_nodes() {
    if !require_shell_tools() {
        return;
    }
    let checkout = Checkout::new(Shell::Bash);
    let run = |commands: &str| checkout.must_run(commands);
    let started = run("scripts/cluster start 2");
    assert!(started.contains("member 2 started") && started.contains("waiting for a second member"), "{started}");
    let started = run("scripts/cluster start");
    assert!(started.contains("member 1 started") && started.contains("member 2 is already running"), "{started}");
    let export = &started[started.find("export ").expect(&started)..];
    run(&format!("{export}raftkv health"));
    let status = run("scripts/cluster status");
    assert_eq!((status.matches(" leader ").count(), status.matches(" follower ").count()), (2, 2), "{status}");

    run("curl -sSf http://127.0.0.1:12380/my-key -XPUT -d foo");
    assert_eq!(run("scripts/cluster kill 2"), "member 2 killed\n");
    run("curl -sSf http://127.0.0.1:12380/my-key -XPUT -d bar");
    assert_eq!(run("curl -sSf http://127.0.0.1:32380/my-key"), "bar");
    let status = run("scripts/cluster status");
    assert!(status.lines().any(|line| line.starts_with("2 ") && line.contains(" down ")), "{status}");
    run("scripts/cluster start 2");
    assert_eq!(run("curl -sSf http://127.0.0.1:22380/my-key"), "bar");

    let stopped = run("scripts/cluster stop");
    assert_eq!(stopped.matches(" stopped\n").count(), 3, "{stopped}");
    assert!(run("scripts/cluster logs 1").contains("stopped"));
    run("scripts/cluster start");
    assert_eq!(run("curl -sSf http://127.0.0.1:12380/my-key"), "bar");
    run("scripts/cluster clean");
    assert!(!checkout.path("raftkv-cluster").exists());
    let usage = checkout.run("scripts/cluster kill");
    assert_eq!(usage.status.code(), Some(2), "{usage:?}");
}

#[test]
fn procfile_after_single_node_starts_new_cluster() {
    if !require_shell_tools() || !require_python_module("honcho") {
        return;
    }
    let checkout = Checkout::new(Shell::Bash);
    // The data of a single node must not become the data of the cluster's first node.
    let single = checkout.serve("cargo run");
    checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:9121/single -XPUT -d single"));
    single.interrupt();

    let runner = checkout.serve("exec python3 -m honcho start");
    for (port, value) in [(12380, "one"), (22380, "two"), (32380, "three")] {
        checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:{port}/my-key -XPUT -d {value}"));
        for reader in [12380, 22380, 32380] {
            let read = checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:{reader}/my-key"));
            assert_eq!(read, value, "written at {port}, read at {reader}");
        }
    }
    runner.interrupt();
}

#[test]
fn zsh_rejects_what_works_only_in_bash() {
    if !require_program("zsh") {
        return;
    }
    for mistake in ["# a comment", "echo /kv?prefix=a", "echo \"a!b\"", "say='echo a'; $say", "status=1"] {
        let commands = format!("{mistake}\ntrue");
        try_run(&mut Shell::Bash.command(&commands)).unwrap();
        try_run(&mut Shell::Zsh.command(&commands)).expect_err(mistake);
    }
    assert_eq!(try_run(&mut Shell::Zsh.command("echo a\necho b")).unwrap(), "a\nb\n");
}
