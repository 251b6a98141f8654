//! Erases a deleted value from the data directories.

use std::fs;
use std::path::PathBuf;

use crate::harness::{Cluster, Node, agent, request, run, wait_for};

const SECRET: &str = "5ecre7-0f-the-te5t";

/// Returns the snapshots and the log files of a member that have the secret.
fn holders(node: &Node) -> Vec<PathBuf> {
    let entries = ["wal", "snap"].into_iter().flat_map(|name| fs::read_dir(node.dir.join(name)).unwrap());
    let files = entries.map(|entry| entry.unwrap().path());
    // A file may be renamed meanwhile.
    files.filter(|file| fs::read(file).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(SECRET))).collect()
}

/// The checksum of a sector may split one copy.
fn put_secret(node: &Node) {
    node.put_with_retries("password", &SECRET.repeat(3));
}

/// Deletes the secret and compacts the history. No result is stored.
fn delete_secret(node: &Node) {
    assert_eq!(request("DELETE", node.port, "/v1/kv/password", b"").unwrap().status, 204);
    let compact = format!("/v1/compact?revision={}", node.status().unwrap()["revision"]);
    assert_eq!(request("POST", node.port, &compact, b"").unwrap().status, 204);
}

fn defragment(node: &Node) {
    let response = request("POST", node.port, "/v3/maintenance/defragment", b"{}").unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
}

#[test]
fn erased_value_reaches_no_new_member() {
    let mut cluster = Cluster::start(3);
    put_secret(&cluster.nodes[0]);
    cluster.must_agree();
    // This puts the secret into a snapshot, too.
    defragment(&cluster.nodes[1]);
    delete_secret(&cluster.nodes[0]);
    for node in &cluster.nodes {
        assert!(!holders(node).is_empty());
        wait_for("the erasure", || {
            let response =
                request("POST", node.port, "/v1/erase", b"").ok().filter(|response| response.status == 200)?;
            response.json()["remaining"].as_array()?.is_empty().then_some(())
        });
        assert_eq!(holders(node), [] as [PathBuf; 0]);
    }

    let new = cluster.add_member(0, 4);
    cluster.wait_voter(4);
    assert_eq!(holders(&cluster.nodes[new]), [] as [PathBuf; 0]);
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.must_agree();
}

#[test]
fn defragment_without_quorum_adds_one_segment() {
    let mut cluster = Cluster::with_flags(2, &["--request-timeout=2s"]);
    cluster.start_all();
    let leader = cluster.leader();
    cluster.nodes[leader].put_with_retries("kept", "value");
    cluster.nodes[1 - leader].kill();
    let node = &cluster.nodes[leader];
    assert_ne!(node.put("uncommitted", "value").unwrap().status, 204);
    for _ in 0..3 {
        defragment(node);
    }
    assert!(node.status().unwrap()["wal"]["segments"].as_u64() <= Some(2));
}

/// It takes a minute, until the stored result expires.
#[test]
#[ignore = "slow"]
fn erase_command_fails_while_anything_remains() {
    let mut cluster = Cluster::start(3);
    put_secret(&cluster.nodes[0]);
    let get = br#"{"then":[{"get":{"key":"password"}},{"delete":{"key":"password"}}]}"#;
    let txn = agent().post(cluster.nodes[0].endpoint() + "/v1/txn").header("idempotency-key", "a");
    assert_eq!(txn.send(&get[..]).unwrap().status(), 200);
    cluster.must_agree();
    let set_aside = cluster.nodes[1].dir.join("set-aside");
    fs::create_dir(&set_aside).unwrap();
    fs::write(set_aside.join("file"), SECRET).unwrap();
    cluster.nodes[2].kill();

    let endpoint = cluster.nodes[0].endpoint();
    wait_for("the verdict", || {
        run(&["status", "--endpoints", &endpoint]).1.contains("MemberUnreachable").then_some(())
    });
    let erase = || run(&["compact", "0s", "--erase", "--endpoints", &endpoint]);
    let (code, _, stderr) = erase();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(!stderr.contains("member 1 is not erased") && stderr.contains("member 3 is not erased"), "{stderr}");
    assert!(stderr.lines().next().unwrap().contains("may make the erasure fail: member 3"), "{stderr}");
    assert!(stderr.contains(&format!("delete {}", set_aside.display())), "{stderr}");
    assert!(holders(&cluster.nodes[0]).is_empty() && holders(&cluster.nodes[1]).is_empty());

    // The third member has missed the compaction, and must catch up first.
    fs::remove_dir_all(set_aside).unwrap();
    assert!(!holders(&cluster.nodes[2]).is_empty());
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    let (code, _, stderr) = erase();
    assert_eq!(code, Some(0), "{stderr}");
    assert!(cluster.nodes.iter().all(|node| holders(node).is_empty()));
}
