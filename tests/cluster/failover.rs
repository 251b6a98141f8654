//! Kills, stops and pauses members of clusters of three and five. No acknowledged write is lost,
//! and all members agree in the end.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::harness::{Cluster, StopOnDrop, request, wait_for, write_until};

#[test]
fn write_at_one_member_is_read_at_all() {
    let mut cluster = Cluster::start(3);
    for writer in 0..3 {
        let (key, value) = (format!("from-{writer}"), format!("value {writer}"));
        cluster.nodes[writer].must_put(&key, &value);
        for reader in &cluster.nodes {
            assert_eq!(reader.must_get(&key), value.as_bytes(), "written at {writer}, read at {}", reader.id);
        }
    }
    cluster.must_agree();
}

/// Clients write to every member while members are killed: leaders and followers in turn, then all
/// together.
#[test]
fn acknowledged_writes_survive_killed_members() {
    let mut cluster = Cluster::start(3);
    let mut acknowledged = BTreeMap::new();
    for round in 0..4 {
        let killed = match round {
            0 | 2 => cluster.leader(),
            _ => cluster.follower(),
        };
        let stop = AtomicBool::new(false);
        let ports: Vec<_> = cluster.nodes.iter().map(|node| node.port).collect();
        let written: Vec<_> = std::thread::scope(|scope| {
            let (stop, ports) = (&stop, &ports);
            let load = StopOnDrop(stop);
            let writers: Vec<_> = (0..3)
                .map(|writer| scope.spawn(move || write_until(stop, &format!("{round}-{writer}"), |_| ports[writer])))
                .collect();
            wait_for("writes before the kill", || applied(&cluster, 20 * (round + 1)));
            cluster.nodes[killed].kill();
            let survivor = &cluster.nodes[(killed + 1) % 3];
            survivor.must_put(&format!("after-kill-{round}"), "x");
            cluster.nodes[killed].start();
            cluster.nodes[killed].wait_ready();
            drop(load);
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
        });
        assert!(!written.is_empty());
        acknowledged.extend(written);
    }
    cluster.must_hold(&acknowledged);
    cluster.must_agree();

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.start_all();
    cluster.must_hold(&acknowledged);
    cluster.must_agree();
}

/// When the leader's process is gone, its host refuses connections. The followers then start an
/// election without waiting for the election timeout, here 30 s.
#[test]
fn killed_leader_is_replaced_before_timeout() {
    let mut cluster = Cluster::with_flags(3, &["--tick", "1s", "--election-ticks", "30"]);
    cluster.start_all();
    let leader = cluster.leader();
    let start = Instant::now();
    cluster.nodes[leader].kill();
    cluster.nodes[(leader + 1) % 3].put_with_retries("key", "value");
    assert!(start.elapsed() < Duration::from_secs(30), "the election took {:?}", start.elapsed());
}

fn applied(cluster: &Cluster, at_least: u64) -> Option<()> {
    let applied = cluster.nodes.iter().filter_map(|node| node.status()?["applied"].as_u64()).max()?;
    (applied >= at_least).then_some(())
}

#[test]
fn five_members_continue_with_three() {
    let mut cluster = Cluster::start(5);
    let mut acknowledged = BTreeMap::new();
    let mut put = |cluster: &Cluster, at: usize, key: &str| {
        cluster.nodes[at].must_put(key, "value");
        acknowledged.insert(key.to_owned(), "value".to_owned());
    };
    put(&cluster, 0, "all-five");
    let leader = cluster.leader();
    let other = (leader + 1) % 5;
    cluster.nodes[leader].kill();
    cluster.nodes[other].kill();
    let survivor = (leader + 2) % 5;
    put(&cluster, survivor, "three-of-five");
    cluster.nodes[leader].start();
    cluster.nodes[other].start();
    cluster.nodes[leader].wait_started();
    put(&cluster, leader, "five-again");
    cluster.nodes[other].wait_ready();
    cluster.must_hold(&acknowledged);
    cluster.must_agree();
}

/// Follows step 4 of the raftexample walkthrough without a pause between the steps. The stopped
/// member is the leader.
#[test]
fn stopped_member_catches_up_after_restart() {
    let mut cluster = Cluster::start(3);
    let stopped = cluster.leader();
    let (a, b) = ((stopped + 1) % 3, (stopped + 2) % 3);
    cluster.nodes[a].must_put("my-key", "foo");
    assert_eq!(cluster.nodes[stopped].stop(), Some(0), "{}", cluster.nodes[stopped].log());
    let log = cluster.nodes[stopped].log();
    assert!(!log.contains("URLs have changed"), "it loses its connections because it stops: {log}");
    cluster.nodes[a].must_put("my-key", "bar");
    assert_eq!(cluster.nodes[b].must_get("my-key"), b"bar");
    cluster.nodes[stopped].start();
    cluster.nodes[stopped].wait_started();
    assert_eq!(cluster.nodes[stopped].must_get("my-key"), b"bar");
}

/// A leader transfers leadership on graceful shutdown, so the next write does not wait for the
/// election timeout.
#[test]
fn stopping_leader_transfers_leadership() {
    let mut cluster = Cluster::with_flags(3, &["--election-ticks", "600"]);
    cluster.start_all();
    for _ in 0..2 {
        let leader = cluster.leader();
        let next = (leader + 1) % 3;
        assert_eq!(cluster.nodes[leader].stop(), Some(0), "{}", cluster.nodes[leader].log());
        // The election timeout is a minute. Only a transfer lets this write finish within the
        // request timeout of 5 s.
        cluster.nodes[next].must_put("after-stop", "x");
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_ready();
    }
}

/// A paused leader still believes that it leads when it resumes. Its reads need a majority, so it
/// cannot return an old value.
#[test]
fn resumed_leader_serves_no_stale_read() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "old");
    let paused = cluster.leader();
    let other = &cluster.nodes[(paused + 1) % 3];
    cluster.nodes[paused].signal(Signal::STOP);
    other.must_put("k", "new");
    std::thread::scope(|scope| {
        let node = &cluster.nodes[paused];
        // The requests arrive while the leader is paused. It handles them first when it resumes.
        let reads: Vec<_> = (0..8).map(|_| scope.spawn(|| node.get("k"))).collect();
        node.signal(Signal::CONT);
        for read in reads {
            let response = read.join().unwrap().unwrap();
            match response.status {
                200 => assert_eq!(response.text(), "new"),
                status => assert_eq!(status, 503, "{}", response.text()),
            }
        }
    });
    cluster.must_agree();
}

/// Writes continue while a follower is paused. It catches up when it resumes.
#[test]
fn paused_follower_does_not_block_writes() {
    let mut cluster = Cluster::start(3);
    let paused = cluster.follower();
    cluster.nodes[paused].signal(Signal::STOP);
    for n in 0..50 {
        cluster.nodes[(paused + 1) % 3].must_put(&format!("k{n}"), "v");
    }
    cluster.nodes[paused].signal(Signal::CONT);
    cluster.nodes[paused].wait_ready();
    cluster.must_agree();
}

/// The write cannot commit, because the other members are down. Its client still gets a response.
#[test]
fn stopping_member_responds_to_requests_in_flight() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    cluster.nodes[(leader + 1) % 3].kill();
    cluster.nodes[(leader + 2) % 3].kill();
    let port = cluster.nodes[leader].port;
    let writing = std::thread::spawn(move || request("PUT", port, "/k", b"v"));
    wait_for("the write is in flight", || {
        (cluster.nodes[leader].status()?["queues"]["proposals"].as_u64()? > 0).then_some(())
    });
    assert_eq!(cluster.nodes[leader].stop(), Some(0), "{}", cluster.nodes[leader].log());
    let response = writing.join().unwrap().expect("the write gets a response");
    assert_eq!(response.status, 504, "{}", response.text());
}
