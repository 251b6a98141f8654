//! Runs the commands that a member suggests to a new user, in its log and in its errors.

use raftkv_test_support::walkthrough::{Shell, require_shell_tools};

use crate::harness::{Cluster, Node, request, run, stdout_of};

/// Runs the curl command at the end of each line that has one, and returns what they print.
fn run_suggestions(text: &str) -> Vec<String> {
    let arguments = text.lines().filter_map(|line| Some(line.split_once(" curl ")?.1));
    arguments.map(|arguments| stdout_of(&mut Shell::Bash.command(&format!("curl -sSf {arguments}")))).collect()
}

fn log_until_ready(node: &Node) -> String {
    node.wait_logged("ready to serve", 1);
    node.log()
}

#[test]
fn first_start_ends_with_a_command_that_works() {
    if !require_shell_tools() {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let log = log_until_ready(node);
    // A small or busy machine may add warnings.
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains(" INFO ")));
    assert!(lines.len() <= 6 && !log.contains("::"), "{log}");
    run_suggestions(lines.last().unwrap());
    assert_eq!(node.must_get("my-key"), b"hello");

    let secured = Cluster::start_secured(1, &[]);
    assert_eq!(run_suggestions(&log_until_ready(&secured.nodes[0])).len(), 1);
}

#[test]
fn common_mistakes_get_a_command_that_works() {
    if !require_shell_tools() {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let follow_advice = |method, port, path| run_suggestions(&request(method, port, path, b"").unwrap().text());

    assert_eq!(follow_advice("GET", node.port, "/")[..2], ["", "hello"]);
    assert_eq!(node.get("my-key").unwrap().status, 404, "the third command deletes the key");

    follow_advice("POST", node.port, "/my-key");
    assert_eq!(follow_advice("GET", node.peer_port, "/my-key"), ["VALUE"]);
    follow_advice("DELETE", node.port, "/my-key");
    assert_eq!(node.get("my-key").unwrap().status, 404);

    let (code, _, second_start) = run(&["--data-dir", node.dir.to_str().unwrap()]);
    assert_eq!(code, Some(1));
    assert!(second_start.contains("stop that process") && second_start.contains("--temporary"), "{second_start}");
}
