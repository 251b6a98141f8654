//! Tests joining with `--join URL`, and the `member` and `leader` commands.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use serde_json::Value;

use crate::harness::*;
use crate::requirements::require;

/// Runs a client command against a member. Returns its exit code and output.
fn run(node: &Node, command: &str) -> (Option<i32>, String) {
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", node.port);
    let output = raftkv(&command.split(' ').chain([&*endpoint]).collect::<Vec<_>>()).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

fn must_run(node: &Node, command: &str) -> String {
    let (code, text) = run(node, command);
    assert_eq!(code, Some(0), "{command}: {text}\n{}", node.log());
    text
}

fn members(node: &Node) -> Vec<Value> {
    must_run(node, "member list -o json").lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn ids(node: &Node) -> Vec<u64> {
    members(node).iter().map(|member| member["id"].as_u64().unwrap()).collect()
}

/// A machine joins with the URL of any member. It needs neither an ID nor a member list, and a
/// restart needs no flags.
#[test]
fn machines_join_one_server_and_outlive_it() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    let machines = [cluster.new_machine(0), cluster.new_machine(0)];
    machines.iter().for_each(|at| cluster.nodes[*at].start());
    cluster.wait_joined(&machines);
    assert_eq!(machines.map(|at| cluster.nodes[at].id).into_iter().collect::<BTreeSet<_>>(), [2, 3].into());
    let third = cluster.new_machine(2);
    cluster.nodes[third].start();
    cluster.wait_joined(&[third]);
    assert_eq!(ids(&cluster.nodes[1]), [1, 2, 3, 4]);
    must_run(&cluster.nodes[1], "member remove 1");
    assert_eq!(cluster.nodes[0].wait().code(), Some(0));
    cluster.nodes[1].kill();
    cluster.nodes[1].set_flags(&[]);
    cluster.nodes[1].start();
    cluster.nodes[1].wait_ready();
    assert_eq!(cluster.nodes[1].must_get("k"), b"v");
    cluster.must_agree();
}

/// It keeps its data, and its operator must not believe that it has joined.
#[test]
fn machine_with_its_own_data_does_not_join() {
    let mut cluster = Cluster::start(1);
    let mut other = Cluster::start(1);
    other.nodes[0].must_put("k", "v");
    other.nodes[0].kill();
    other.nodes[0].set_cluster("");
    other.nodes[0].set_flags(&[&format!("--join=http://127.0.0.1:{}", cluster.nodes[0].port)]);
    other.nodes[0].start();
    assert_eq!(other.nodes[0].wait().code(), Some(2));
    other.nodes[0].wait_logged("so this member cannot join the cluster at", 1);
    other.nodes[0].wait_logged(". Add `--data-dir", 1);

    // If the cluster is down, the member notices it only later.
    cluster.nodes[0].kill();
    other.nodes[0].start();
    other.nodes[0].wait_ready();
    cluster.start_all();
    assert_eq!(other.nodes[0].wait_reported("belong to different clusters"), Some(1));
    assert_eq!(other.nodes[0].must_get("k"), b"v");
    assert_eq!(run(&cluster.nodes[0], "member update 7 http://127.0.0.1:7").0, Some(1), "there is no member 7");
    assert_eq!(ids(&cluster.nodes[0]), [1]);
    cluster.nodes[0].kill();
}

#[test]
fn joining_machine_killed_early_keeps_its_id() {
    check_kills_while_joining(true);
}

/// The operator has added member 4 with its client URL by mistake.
#[test]
fn member_whose_id_is_taken_warns() {
    let mut cluster = Cluster::start(3);
    let at = cluster.new_member(4);
    cluster.nodes[0].must_add(4, &cluster.nodes[at].endpoint());
    cluster.nodes[at].start();
    cluster.nodes[at].wait_logged("this member gets the ID 5, because 4 is already taken", 1);
}

/// Without `--advertise-peer`, a machine uses the default peer port if it is free.
#[test]
fn joining_machine_killed_early_finds_its_address() {
    let _lock = lock_port(9021);
    if require("port 9021", TcpStream::connect(("127.0.0.1", 9021)).is_err()) {
        check_kills_while_joining(false);
    }
}

/// Kills a machine at each step of joining. It must not leave orphaned members behind.
fn check_kills_while_joining(keeps_advertise_peer: bool) {
    let mut cluster = Cluster::start(1);
    let machine = cluster.new_machine(0);
    cluster.nodes[machine].add_flag("--log-level=debug");
    let steps = ["joining the cluster", "listening for peers", "first start", "data directory open", "started in"];
    for step in steps {
        let count = |node: &Node, text| node.log().matches(text).count();
        let before = count(&cluster.nodes[machine], step);
        cluster.nodes[machine].start();
        let node = &cluster.nodes[machine];
        // The process may have been faster than the last kill.
        wait_for(step, || (count(node, step) > before || count(node, "started in") > 0).then_some(()));
        cluster.nodes[machine].kill();
        if !keeps_advertise_peer {
            let flag = format!("--join=http://127.0.0.1:{}", cluster.nodes[0].port);
            cluster.nodes[machine].set_flags(&[&flag, "--log-level=debug"]);
        }
    }
    cluster.nodes[machine].start();
    cluster.wait_joined(&[machine]);
    assert_eq!((cluster.nodes[machine].id, ids(&cluster.nodes[0])), (2, vec![1, 2]));
}

/// The leader dies while a machine joins, and clients write.
#[test]
#[ignore = "slow"]
fn machine_joins_while_leaders_die() {
    let mut cluster = Cluster::start(3);
    let stop = AtomicBool::new(false);
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    let acknowledged = std::thread::scope(|scope| {
        let load = StopOnDrop(&stop);
        let writer = scope.spawn(|| write_until(&stop, "w", |n| ports[n % 3]));
        for _ in 0..3 {
            let leader = cluster.leader();
            let machine = cluster.new_machine((leader + 1) % 3);
            cluster.nodes[machine].add_flag("--log-level=debug");
            cluster.nodes[machine].start();
            cluster.nodes[machine].wait_logged("listening for peers", 1);
            cluster.nodes[leader].kill();
            // Its promotion may wait for the dead voter.
            cluster.nodes[machine].wait_logged("joined an existing cluster", 1);
            cluster.nodes[leader].start();
            cluster.nodes[leader].wait_ready();
            cluster.wait_joined(&[machine]);
        }
        drop(load);
        writer.join().unwrap()
    });
    assert_eq!(ids(&cluster.nodes[0]), [1, 2, 3, 4, 5, 6]);
    cluster.must_agree();
    cluster.must_hold(&acknowledged.into_iter().collect());
}

/// Each machine starts without waiting for the previous one to become a voter.
#[test]
#[ignore = "slow"]
fn ten_machines_join_one_after_another() {
    // With the default tick, eleven idle members take about half a core from the other tests.
    const SLOW_TICK: &str = "--tick=250ms";
    let mut cluster = Cluster::with_flags(1, &[SLOW_TICK]);
    cluster.start_all();
    let machines: Vec<usize> = (0..10).map(|through| cluster.new_machine(through)).collect();
    for at in &machines {
        cluster.nodes[*at].add_flag(SLOW_TICK);
        cluster.nodes[*at].start();
        cluster.nodes[*at].wait_started();
    }
    cluster.wait_joined(&machines);
    assert_eq!(ids(&cluster.nodes[10]), (1..=11).collect::<Vec<_>>());
    cluster.nodes[10].must_put("k", "v");
    cluster.must_agree();
}

/// An operator upgrades one machine after the other, while clients write.
#[test]
fn rolling_restart_serves_clients_throughout() {
    let mut cluster = Cluster::start(3);
    let (stop, written) = (AtomicBool::new(false), AtomicUsize::new(0));
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    let endpoints = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    std::thread::scope(|scope| {
        let _load = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                stdout_of(&mut raftkv(&["incr", "written", "--endpoints", &endpoints]));
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        for node in &mut cluster.nodes {
            assert_eq!(node.stop(), Some(0), "{}", node.log());
            let before = written.load(Ordering::Relaxed);
            wait_for("writes while a member is down", || (written.load(Ordering::Relaxed) > before + 1).then_some(()));
            node.start();
            node.wait_ready();
        }
    });
    let written = written.into_inner().to_string();
    assert_eq!(cluster.nodes[0].must_get("written"), written.as_bytes(), "each increment counts once");
}

/// A new machine replaces each initial member, and the cluster continues without them.
#[test]
fn all_initial_members_are_replaced_one_by_one() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "v");
    for initial_member in 0..3 {
        let through = initial_member + 1;
        let machine = cluster.new_machine(through);
        cluster.nodes[machine].start();
        cluster.wait_joined(&[machine]);
        must_run(&cluster.nodes[through], &format!("member remove {}", initial_member + 1));
        assert_eq!(cluster.nodes[initial_member].wait().code(), Some(0));
    }
    assert_eq!(ids(&cluster.nodes[3]), [4, 5, 6]);
    cluster.nodes[4].must_put("k", "w");
    cluster.must_agree();
}

#[test]
fn operator_lists_promotes_and_chooses_the_leader() {
    let mut cluster = Cluster::start(3);
    let node = &cluster.nodes[0];
    for member in members(node) {
        assert_eq!((&member["up"], member["behind"].is_u64()), (&true.into(), true), "{member}");
    }
    let leads = |id: u64| members(node).iter().any(|member| member["id"] == id && member["role"] == "leader");
    for id in [1, 3, 2] {
        must_run(node, &format!("leader transfer {id}"));
        assert!(leads(id), "{id}");
    }
    let next = must_run(node, "leader transfer -o json");
    assert!(leads(serde_json::from_str::<Value>(&next).unwrap()["leader"].as_u64().unwrap()), "{next}");

    // A learner gets the ID that the operator has reserved for it.
    let machine = cluster.new_machine(1);
    let url = cluster.nodes[machine].url();
    for _ in 0..2 {
        assert!(must_run(&cluster.nodes[0], &format!("member add --learner {url}")).starts_with("member 4 added"));
    }
    let rejected = run(&cluster.nodes[0], "leader transfer 4");
    assert!(rejected.0 == Some(3) && rejected.1.contains("only a voter can lead"), "{rejected:?}");
    cluster.nodes[machine].start();
    cluster.nodes[machine].wait_ready();
    wait_for("it can be promoted", || (run(&cluster.nodes[0], "member promote 4").0 == Some(0)).then_some(()));
    cluster.wait_joined(&[machine]);
    assert_eq!(cluster.nodes[machine].id, 4);
}

/// A single server that other machines cannot reach moves to a new address and keeps its data.
#[test]
fn server_with_data_moves_by_flag() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    cluster.nodes[0].kill();
    let url = format!("http://127.0.0.1:{}", free_port());
    cluster.nodes[0].set_flags(&[&format!("--advertise-peer={url}")]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    wait_for("the log has the new address", || (members(&cluster.nodes[0])[0]["urls"][0] == url).then_some(()));
    let machine = cluster.new_machine(0);
    cluster.nodes[machine].start();
    cluster.wait_joined(&[machine]);
    assert_eq!(cluster.nodes[machine].must_get("k"), b"v");
}

/// The first server is unreachable, because it listens on loopback or has not started yet.
#[test]
fn joining_member_explains_unreachable_server() {
    let mut cluster = Cluster::new(1);
    let machine = cluster.new_machine(0);
    cluster.nodes[machine].start();
    cluster.nodes[machine].wait_logged("must advertise a peer URL other than loopback", 1);
    cluster.nodes[0].start();
    cluster.wait_joined(&[machine]);
}

#[test]
fn joining_machine_gets_the_id_it_asks_for() {
    let mut cluster = Cluster::start(1);
    let (machine, join) = (cluster.new_member(7), format!("--join={}", cluster.nodes[0].url()));
    cluster.nodes[machine].set_flags(&[&join]);
    cluster.nodes[machine].start();
    cluster.wait_joined(&[machine]);
    assert_eq!(ids(&cluster.nodes[0]), [1, 7]);
}
