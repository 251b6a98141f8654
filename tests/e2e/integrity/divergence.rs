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
    assert_eq!(sound.wait_reported("the integrity check of member 3 failed"), Some(1));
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

/// Neither side has the entries of the fork in memory, whichever has the longer log.
#[test]
fn old_fork_is_noticed_before_a_snapshot() {
    for is_survivor_ahead in [false, true] {
        let mut cluster = Cluster::with_flags(3, &["--snapshot-log-bytes=1MiB"]);
        let fill = |node: &Node| (0..30).for_each(|_| node.put_with_retries("filler", &"x".repeat(50_000)));
        cluster.start_all();
        cluster.must_agree();
        cluster.nodes.iter_mut().for_each(Node::kill);
        for node in &cluster.nodes[..2] {
            copy_dir(&node.dir, &node.dir.with_extension("old"));
        }

        cluster.start_all();
        cluster.nodes[2].put_with_retries("before", "the rollback");
        if is_survivor_ahead {
            // With a higher term, it can win an election.
            cluster.nodes.iter_mut().for_each(Node::kill);
            cluster.start_all();
            fill(&cluster.nodes[2]);
        }
        let [first, second, survivor] = &mut cluster.nodes[..] else { unreachable!() };
        assert_eq!(survivor.stop(), Some(0));

        [&mut *first, &mut *second].into_iter().for_each(Node::wipe);
        for node in [&mut *first, &mut *second] {
            fs::rename(node.dir.with_extension("old"), &node.dir).unwrap();
            node.start();
        }
        first.put_with_retries("after", "the rollback");
        if !is_survivor_ahead {
            fill(first);
        }
        // A running leader keeps more entries for a member that was recently up.
        for node in [&mut *first, second] {
            assert_eq!(node.stop(), Some(0));
        }
        cluster.nodes.iter_mut().for_each(Node::start);

        let [first, _, survivor] = &mut cluster.nodes[..] else { unreachable!() };
        assert_eq!(survivor.wait().code(), Some(1), "{}", survivor.log());
        assert!(survivor.dir.join("mark.diverged").exists(), "{}", survivor.log());
        let kept = must_run(&["export", "--from", survivor.dir.to_str().unwrap(), "--output=plain"]);
        assert!(kept.starts_with("before\tthe rollback\n"), "ahead: {is_survivor_ahead}");
        first.wait_ready();
        assert_eq!(first.must_get("after"), b"the rollback");
    }
}
