//! Rolls back a majority, as an operator does who restores two of three VMs from snapshots.

use std::fs;

use super::*;
use crate::disk::data_directory::Directory;

fn term(node: &Node) -> u64 {
    node.status().unwrap()["term"].as_u64().unwrap()
}

/// Returns a cluster in which `owner` is `alice`. Only the stopped third member has `bob`.
fn roll_back_majority() -> Cluster {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put_with_retries("owner", "alice");
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &cluster.nodes[..2] {
        copy_dir(&node.dir, &node.dir.with_extension("old"));
    }

    cluster.start_all();
    cluster.nodes[2].put_with_retries("owner", "bob");
    // A later append makes the commit index durable.
    cluster.nodes[2].put_with_retries("last", "lost");
    cluster.must_agree();
    let lost_term = term(&cluster.nodes[2]);
    assert_eq!(cluster.nodes[2].stop(), Some(0));

    let majority = &mut cluster.nodes[..2];
    majority.iter_mut().for_each(Node::wipe);
    for node in majority.iter_mut() {
        fs::rename(node.dir.with_extension("old"), &node.dir).unwrap();
        node.start();
    }
    majority.iter().for_each(Node::wait_ready);
    // With a newer log, the third member could win an election.
    wait_for("the lost term", || {
        if term(&majority[0]) >= lost_term {
            return Some(());
        }
        run_at(&majority[0], &["leader", "transfer"]);
        None
    });
    for _ in 0..10 {
        majority[0].put_with_retries("newer", "kept");
    }
    cluster
}

#[test]
fn diverged_member_stops_and_its_keys_come_back() {
    let mut cluster = roll_back_majority();
    let [sound, _, diverged] = &mut cluster.nodes[..] else { unreachable!() };
    // The second start must not heal.
    for _ in 0..2 {
        diverged.start();
        assert_eq!(diverged.wait().code(), Some(1), "{}", diverged.log());
        assert!(diverged.dir.join("mark.diverged").exists(), "{}", diverged.log());
    }
    let (code, _, stderr) = run_at(sound, &["status"]);
    assert!(code == Some(1) && stderr.contains("member 3: "), "{stderr}");
    assert_eq!(sound.must_get("owner"), b"alice");

    let files = Directory::read(&diverged.dir);
    let dir = diverged.dir.to_str().unwrap();
    assert_eq!(must_run(&["export", "--from", dir, "--output=plain"]), "last\tlost\nowner\tbob\n");
    assert_eq!(run(&["export", "--from", dir, "--at=2"]).0, Some(2));
    must_run(&["revert", "owner", "--from", dir, "--yes", "--endpoints", &sound.endpoint()]);
    assert!(Directory::read(&diverged.dir) == files, "the directory has changed");

    fs::remove_dir_all(&diverged.dir).unwrap();
    diverged.start();
    diverged.wait_ready();
    assert_eq!(diverged.must_get("owner"), b"bob");
    assert_eq!(diverged.must_get("newer"), b"kept");
    wait_exit_code(sound, "status", 0);
}
