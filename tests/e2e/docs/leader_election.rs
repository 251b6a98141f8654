//! Runs the leader election of `docs/recipes.md`.

use std::fs::{self, File};
use std::path::PathBuf;

use raftkv_cluster::MemberId;
use rustix::process::{Pid, Signal, kill_process};

use super::packages::{interpreter, require_python};
use crate::harness::{Cluster, KillOnDrop, Node, block_on, must_run, wait_for, wait_for_or};
use crate::pages::root;
use crate::requirements::require_program;

const LOCK_PATH: &str = "v1/locks/leaders/report";

/// One instance of a recipe.
struct Instance {
    name: &'static str,
    process: KillOnDrop,
    log: PathBuf,
}

impl Instance {
    fn start(cluster: &Cluster, [program, file]: [&str; 2], name: &'static str) -> Self {
        let log = cluster.root.path().join(name);
        let output = File::create(&log).unwrap();
        let mut command = interpreter(program);
        let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
        command.arg(root().join("examples").join(file)).arg(name).env("RAFTKV_ENDPOINTS", endpoints);
        let process = KillOnDrop(command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap());
        Instance { name, process, log }
    }

    fn printed(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Waits until this instance has written the report, and returns its fencing token.
    fn wait_working(&self, node: &Node) -> u64 {
        let start = format!("by {} with token ", self.name);
        let what = || format!("{} works: {}", self.name, self.printed());
        wait_for_or(what, || node.get("report").ok()?.text().strip_prefix(&start)?.parse().ok())
    }

    fn wait_stepped_down(&self, times: usize) {
        let what = || format!("{} steps down: {}", self.name, self.printed());
        wait_for_or(what, || (self.printed().matches("no longer leads").count() == times).then_some(()));
    }
}

fn one_instance_leads_through_faults(recipe: [&str; 2]) {
    let mut cluster = Cluster::start(3);
    let node = &cluster.nodes[2];
    let cli = |args: &[&str]| must_run(&[args, &["--endpoints", &node.endpoint()]].concat());
    // The failure of raftkv's own leader would extend all leases.
    wait_for("member 3 leads", || block_on(node.client().transfer_leadership(MemberId(3))).ok());
    let ann = Instance::start(&cluster, recipe, "ann");
    let first_token = ann.wait_working(node);
    let mut bob = Instance::start(&cluster, recipe, "bob");
    wait_for("bob is in the queue", || cli(&["list", "leaders/"]).contains("bob").then_some(()));

    // Ann keeps leading for longer than her TTL, although the member that she uses is frozen.
    let revision = || wait_for("the revision", || node.get("v1/history").ok()?.json()["revision"].as_u64());
    let before = revision();
    cluster.nodes[0].signal(Signal::STOP);
    cli(&["put", "timer", "running", "--ttl", "16s"]);
    wait_for("the TTL has passed", || (node.get("timer").ok()?.status == 404).then_some(()));
    cluster.nodes[0].signal(Signal::CONT);
    let holder = wait_for("the holder", || node.get(LOCK_PATH).ok().filter(|got| got.status < 500)).json();
    assert_eq!(holder["token"], first_token, "{}", ann.printed());
    assert!(!bob.printed().contains("leads"), "{}", bob.printed());
    assert!(revision() - before <= 3, "only the timer, its expiry and Bob's move to another member are changes");

    // She loses the lock while her lease stays valid, so only the token can stop her writes.
    cli(&["del", holder["key"].as_str().unwrap()]);
    ann.wait_stepped_down(1);
    let second_token = bob.wait_working(node);
    assert!(second_token > first_token);

    // Bob releases the lock before he exits.
    kill_process(Pid::from_child(&bob.process.0), Signal::TERM).unwrap();
    assert!(wait_for("bob exits", || bob.process.0.try_wait().unwrap()).success(), "{}", bob.printed());
    assert!(!cli(&["list", "leaders/"]).contains("bob"), "{}", bob.printed());
    assert!(ann.wait_working(node) > second_token);

    // No member is left to tell Ann, so she has to notice her deadline herself.
    cluster.nodes.iter_mut().for_each(Node::kill);
    ann.wait_stepped_down(2);
}

#[test]
fn python_recipe_has_one_leader_through_faults() {
    if require_python() {
        one_instance_leads_through_faults(["python3", "leader_election.py"]);
    }
}

#[test]
fn javascript_recipe_has_one_leader_through_faults() {
    if require_program("node") {
        one_instance_leads_through_faults(["node", "leader_election.js"]);
    }
}
