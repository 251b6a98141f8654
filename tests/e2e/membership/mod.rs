//! Adds and removes members with HTTP requests while writes continue. No write is lost or applied
//! twice, and every member catches up.

mod dead_voters;
mod earlier_backups;
pub mod healing;
mod joining;
mod rejections;
mod replaced;
mod small_clusters;
mod stale_dns;
pub mod startup;

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use crate::harness::{Cluster, Node, StopOnDrop, free_port, raftkv, request, wait_for, write_until};

/// The cluster goes from 3 to 5 to 1 to 3 members under load. Each removed member is the leader.
#[test]
#[ignore = "slow"]
fn membership_changes_under_load_lose_no_write() {
    let mut cluster = Cluster::start(3);
    let stop = AtomicBool::new(false);
    let ports = Mutex::new(cluster.nodes.iter().map(|node| node.port).collect::<Vec<_>>());
    let acknowledged = std::thread::scope(|scope| {
        let (stop, ports) = (&stop, &ports);
        let load = StopOnDrop(stop);
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let port = move |n: usize| {
                    let ports = ports.lock().unwrap();
                    ports[(writer + n) % ports.len()]
                };
                scope.spawn(move || write_until(stop, &writer.to_string(), port))
            })
            .collect();
        for id in [4, 5] {
            let at = cluster.add_member(0, id);
            ports.lock().unwrap().push(cluster.nodes[at].port);
        }
        for _ in 0..4 {
            let leader = cluster.leader();
            let id = cluster.nodes[leader].id;
            let port = cluster.nodes[leader].port;
            ports.lock().unwrap().retain(|other| *other != port);
            // The leader removes itself. It transfers leadership first.
            cluster.nodes[leader].must_remove(id);
            assert_eq!(cluster.nodes[leader].wait().code(), Some(0), "{}", cluster.nodes[leader].log());
        }
        let last = cluster.leader();
        for id in [6, 7] {
            let at = cluster.add_member(last, id);
            ports.lock().unwrap().push(cluster.nodes[at].port);
        }
        drop(load);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect::<BTreeMap<_, _>>()
    });
    assert!(acknowledged.len() > 20);
    cluster.must_agree();
    cluster.must_hold(&acknowledged);
}

/// The initial member leaves. The members that joined later elect a leader and add new members.
#[test]
fn cluster_continues_without_initial_members() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    for id in [2, 3, 4] {
        cluster.add_member(0, id);
    }
    cluster.nodes[1].must_remove(1);
    assert_eq!(cluster.nodes[0].wait().code(), Some(0));
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    let survivor = if leader == 3 { 2 } else { 3 };
    cluster.nodes[survivor].must_put("k", "w");
    cluster.nodes[leader].start();
    cluster.nodes[leader].wait_ready();
    cluster.add_member(survivor, 5);
    cluster.must_agree();
}

/// With `--join`, the node needs another member in `--cluster` to ask.
#[test]
fn join_without_other_members_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let url = format!("http://127.0.0.1:{}", free_port());
    let output = raftkv(&["--join", "--cluster", &url, "--port", &free_port().to_string(), "--data-dir"])
        .arg(root.path().join("data"))
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("at least one other member"));
}

/// An invalid change is rejected before it enters the log, where it could keep every member from
/// restarting.
#[test]
fn invalid_membership_change_is_rejected() {
    let mut cluster = Cluster::start(3);
    let follower = cluster.follower();
    let own = cluster.nodes[follower].url();
    let bad = [
        (400, 5, "http://127.0.0.1:45279/", "trailing slash"),
        (400, 5, "", "http://"),
        (400, 5, "ftp://127.0.0.1:45279", "http://"),
        (400, 5, "http://127.0.0.1", "no port"),
        (400, 5, "http://user@127.0.0.1:45279", "a user name"),
        (400, 0, "http://127.0.0.1:45279", "IDs start at 1"),
        (409, 5, own.as_str(), "is the address of member"),
    ];
    for (status, id, url, why) in bad {
        for node in &cluster.nodes {
            let response = node.add(id, url);
            assert_eq!(response.status, status, "POST /{id} {url:?}: {}", response.text());
            assert!(response.text().contains(why), "POST /{id} {url:?}: {}", response.text());
        }
    }
    let unknown = cluster.nodes[follower].remove(9);
    assert_eq!((unknown.status, unknown.text().contains("no member 9")), (409, true), "{}", unknown.text());
    // With one member down, another removal would leave one running member of two.
    let down = (follower + 1) % 3;
    let up = (follower + 2) % 3;
    cluster.nodes[down].kill();
    let removed = cluster.nodes[up].id;
    let rejected = wait_for("the leader notices that a member is down", || {
        let response = cluster.nodes[follower].remove(removed);
        (response.status != 503).then_some(response)
    });
    assert_eq!((rejected.status, rejected.text().contains("quorum")), (409, true), "{}", rejected.text());
    cluster.nodes[follower].must_put("k", "v");
    cluster.nodes[follower].kill();
    cluster.nodes[up].kill();
    cluster.start_all();
    cluster.must_agree();
}

/// The members that know of the removal are gone. The removed member must not serve stale data.
#[test]
fn removed_member_remembers_its_removal() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "v");
    cluster.nodes[0].must_remove(3);
    assert_eq!(cluster.nodes[2].wait().code(), Some(0), "{}", cluster.nodes[2].log());
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.nodes[2].start();
    assert_eq!(cluster.nodes[2].wait().code(), Some(0), "{}", cluster.nodes[2].log());
    cluster.nodes[2].wait_logged("(mark.removed): this member was removed from the cluster", 1);
}

/// The member joins by itself, and the operator's late request changes nothing.
#[test]
fn member_started_before_it_is_added_joins() {
    let mut cluster = Cluster::start(1);
    let early = cluster.new_member(2);
    cluster.nodes[early].start();
    cluster.nodes[early].wait_ready();
    cluster.nodes[0].must_add(2, &cluster.nodes[early].url());
    cluster.wait_voter(2);
}

/// The log holds the addresses of the members. Members restart with outdated `--cluster` lists, and
/// a member can move to another address.
#[test]
fn member_addresses_survive_restart_and_move() {
    let mut cluster = Cluster::with_flags(3, &["--snapshot-count", "20", "--snapshot-log-bytes", "8KiB"]);
    cluster.start_all();
    let fourth = cluster.add_member(0, 4);
    for n in 0..60 {
        cluster.nodes[0].must_put(&format!("k{n}"), "v");
    }
    // The lists of the first three members lack the fourth.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.start_all();
    cluster.must_agree();

    let moved = free_port();
    let url = format!("http://127.0.0.1:{moved}");
    cluster.nodes[fourth].kill();
    cluster.nodes[0].must_move(4, &url);
    cluster.nodes[fourth].listen_for_peers_at(moved);
    cluster.nodes[fourth].start();
    cluster.nodes[fourth].wait_ready();
    cluster.nodes[fourth].must_put("moved", "x");
    cluster.must_agree();
}

/// Member 1 moves while member 3 is down, so the log of member 3 has only the old address. Then
/// member 2 fails, and members 1 and 3 must find each other.
#[test]
fn member_that_knows_an_old_address_catches_up() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    let moved = free_port();
    cluster.nodes[0].must_move(1, &format!("http://127.0.0.1:{moved}"));
    cluster.nodes[0].kill();
    // Its flags have the old address, too. The log overrides them.
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    TcpStream::connect(("127.0.0.1", moved)).expect("member 1 listens at its new address");
    cluster.nodes[1].kill();
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    cluster.nodes[2].must_put("k", "v");
    cluster.must_agree();
}

/// All machines move to new addresses together, and later back to the old ones.
#[test]
fn whole_cluster_moves_and_returns() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "v");
    let first: Vec<String> = cluster.nodes.iter().map(Node::url).collect();
    let second: Vec<String> = (0..3).map(|_| format!("http://127.0.0.1:{}", free_port())).collect();
    for (from, to) in [(&first, &second), (&second, &first)] {
        cluster.nodes.iter_mut().for_each(Node::kill);
        cluster.nodes.iter_mut().for_each(|node| node.set_cluster(&to.join(",")));
        let flag = format!("--moved-from={}", from.join(","));
        // The initial member list always identifies this cluster, so only the first move is
        // rejected without the flag.
        if *from == first {
            cluster.nodes[1].start();
            assert_eq!(cluster.nodes[1].wait().code(), Some(2));
            cluster.nodes[1].wait_logged(&format!("add --moved-from {}", from.join(",")), 1);
        }
        cluster.nodes.iter_mut().for_each(|node| node.set_flags(&[&flag]));
        cluster.start_all();
        wait_for("all members list the new addresses", || {
            let listed = |node: &Node| {
                let members = node.status()?["members"].as_array()?.clone();
                members.iter().map(|member| Some(member["urls"][0].as_str()?.to_owned())).collect::<Option<Vec<_>>>()
            };
            cluster.nodes.iter().all(|node| listed(node).as_ref() == Some(to)).then_some(())
        });
        // The flag has no effect anymore, so the operator may keep or remove it.
        cluster.nodes[0].set_flags(&[]);
        cluster.nodes[2].set_flags(&[]);
        cluster.nodes.iter_mut().for_each(Node::kill);
        cluster.start_all();
        assert_eq!(cluster.nodes[2].must_get("k"), b"v");
    }
    // With an empty directory, the flag must not bootstrap a new cluster.
    cluster.nodes[1].wipe();
    cluster.nodes[1].start();
    cluster.nodes[1].wait_ready();
    assert_eq!(cluster.nodes[1].must_get("k"), b"v");
}

/// A restart with new flags changes the name and the client URLs, even on a follower.
#[test]
fn members_publish_names_and_client_urls() {
    let mut cluster = Cluster::start(3);
    let published = |node: &Node| {
        let members = request("GET", node.port, "/v1/members", b"").ok()?.json()["members"].as_array()?.clone();
        let published = |member: &serde_json::Value| format!("{} at {}", member["name"], member["client_urls"]);
        Some(members.iter().map(published).collect::<Vec<_>>())
    };
    let mut expected: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| format!("\"member-{}\" at [\"http://127.0.0.1:{}\"]", node.id, node.port))
        .collect();
    let follower = cluster.follower();
    for is_renamed in [false, true] {
        if is_renamed {
            let node = &mut cluster.nodes[follower];
            assert_eq!(node.stop(), Some(0));
            node.set_flags(&["--name=Zürich 2", "--advertise-client=https://kv.example:443,http://10.0.0.2:80"]);
            node.start();
            expected[follower] = "\"Zürich 2\" at [\"https://kv.example:443\",\"http://10.0.0.2:80\"]".to_owned();
        }
        wait_for("all members know it", || {
            cluster.nodes.iter().all(|node| published(node).as_ref() == Some(&expected)).then_some(())
        });
    }
}

/// One of three members dies, and an operator immediately removes another. The remaining cluster of
/// two would need the dead member for every write.
#[test]
fn removal_right_after_a_crash_keeps_the_quorum() {
    let mut cluster = Cluster::start(3);
    let dead = cluster.leader();
    let (at, removed) = ((dead + 1) % 3, (dead + 2) % 3);
    let [dead_id, removed_id] = [dead, removed].map(|at| cluster.nodes[at].id);
    cluster.nodes[dead].kill();
    let rejected = wait_for("a new leader", || {
        let response = cluster.nodes[at].remove(removed_id);
        (response.status != 503).then_some(response)
    });
    assert_eq!(rejected.status, 409, "{}", rejected.text());
    assert!(rejected.text().contains(&format!("member {dead_id} does not respond")), "{}", rejected.text());
    cluster.nodes[at].must_put("k", "v");
    cluster.nodes[at].must_remove(dead_id);
    cluster.nodes[at].must_put("k", "w");
}

/// A member of an old cluster is still running when a new cluster is bootstrapped at the same
/// addresses. The new members cannot know whether they were wiped, so they wait and log the remedy.
/// Stopping the old member is not enough, because it might only be restarting.
#[test]
fn forgotten_member_delays_new_cluster() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "old");
    let forgotten = cluster.add_member(0, 4);
    let address = cluster.nodes[forgotten].peer_address();
    cluster.nodes[..3].iter_mut().for_each(|node| node.kill());
    // One at a time: two members that have not seen the old one yet would bootstrap the cluster.
    for node in &mut cluster.nodes[..3] {
        fs::remove_dir_all(&node.dir).unwrap();
        node.start();
        node.wait_logged(&format!("{address} belongs to an existing cluster"), 1);
    }
    for node in &cluster.nodes[..3] {
        assert_eq!(node.get("k").unwrap().status, 503, "{}", node.log());
    }
    assert_eq!(cluster.nodes[forgotten].stop(), Some(0));
    for node in &mut cluster.nodes[..3] {
        assert_eq!(node.get("k").unwrap().status, 503, "{}", node.log());
        assert_eq!(node.stop(), Some(0));
        // This directory has seen the old cluster, and never bootstraps.
        fs::remove_dir_all(&node.dir).unwrap();
    }
    cluster.nodes[..3].iter_mut().for_each(|node| node.start());
    cluster.nodes[..3].iter().for_each(|node| node.wait_ready());
    assert_eq!(cluster.nodes[0].get("k").unwrap().status, 404, "the new cluster is empty");
    // The new cluster now has a cluster ID and rejects the old member.
    cluster.nodes[forgotten].start();
    cluster.nodes[forgotten].wait_logged("the members have different cluster IDs", 1);
    cluster.nodes[1].must_put("k", "new");
    assert_eq!(cluster.nodes[forgotten].must_get("k?consistency=stale"), b"old");
    assert!(cluster.nodes.iter_mut().all(|node| node.is_running()));
}

/// An operator wipes the machines one by one. The first new member connects to the last old one,
/// and bootstraps only after the operator has wiped it again.
#[test]
fn starting_over_needs_new_directories() {
    let mut cluster = Cluster::start(2);
    cluster.nodes[0].must_put("k", "old");
    cluster.nodes[0].wipe();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_logged("has data, but its cluster has no leader", 1);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    fs::remove_dir_all(&cluster.nodes[1].dir).unwrap();
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.nodes.iter().for_each(|node| node.wait_logged("To start over with an empty store", 1));
    cluster.nodes.iter_mut().for_each(|node| node.wipe());
    cluster.start_all();
    assert_eq!(cluster.nodes[1].get("k").unwrap().status, 404, "the new cluster is empty");
}
