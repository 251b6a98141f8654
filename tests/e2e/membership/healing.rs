//! Tests members whose data directories are corrupt or were rolled back. Each restart stands for a
//! supervisor, which starts the member again with the same flags.

use std::fs;

use crate::harness::*;
use crate::membership::startup::{ids, must_have_data, must_wait, start_with_data};

/// Starts a member, and checks that it exits with this message.
pub fn must_exit(node: &mut Node, message: &str) {
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    assert!(node.log().lines().last().unwrap().contains(message), "{}", node.log());
}

/// Flips a bit in the first frame of a member's log, and lets the member notice it.
pub fn corrupt(node: &mut Node) {
    node.kill();
    let segment = node.dir.join("wal/0000000000000001.wal");
    let mut bytes = fs::read(&segment).unwrap();
    bytes[4096 + 30] ^= 1;
    fs::write(segment, bytes).unwrap();
    must_exit(node, "is corrupt");
}

/// Removes a member, even if it was the leader a moment ago.
pub fn remove(through: &Node, id: &str) {
    through.put_with_retries("leader", "elected");
    must_run(&["member", "remove", id, "--endpoints", &through.endpoint()]);
}

pub fn has_set_aside(node: &Node) -> bool {
    node.dir.join("set-aside/identity").exists()
}

/// Only the rolled-back member and the leader have acknowledged the write. Together with the third
/// member, the first could elect a leader that lacks it.
#[test]
fn rolled_back_member_never_votes_again() {
    // Only this leader knows what the member has acknowledged, so it must not step down while alone.
    let mut cluster = Cluster::with_flags(3, &["--election-ticks", "600"]);
    cluster.start_all();
    let (leader, earlier) = (cluster.leader(), cluster.root.path().join("earlier"));
    cluster.nodes.rotate_left(leader);
    let [leader, rolled_back, behind] = &mut cluster.nodes[..] else { unreachable!() };
    rolled_back.kill();
    copy_dir(&rolled_back.dir, &earlier);
    rolled_back.start();
    rolled_back.wait_ready();
    behind.kill();
    (0..10).for_each(|_| rolled_back.put_with_retries("k", "v"));
    rolled_back.wipe();
    copy_dir(&earlier, &rolled_back.dir);
    must_exit(rolled_back, "its disk lost data");
    leader.kill();

    for node in [&mut *leader, rolled_back, behind] {
        node.set_flags(&[]);
    }
    behind.start();
    rolled_back.start();
    rolled_back.wait_logged("The other members have no quorum", 1);
    assert!(!has_set_aside(rolled_back), "a disaster recovery may need the files");
    leader.start();
    must_have_data(&cluster);
    assert!(ids(&cluster)[1] == 4 && has_set_aside(&cluster.nodes[1]));
}

/// The member elects itself, and would never hear from the real leader.
#[test]
fn member_rolled_back_to_a_single_node_heals() {
    let mut cluster = Cluster::start(1);
    let earlier = cluster.root.path().join("earlier");
    cluster.nodes[0].kill();
    copy_dir(&cluster.nodes[0].dir, &earlier);
    let machines = [cluster.new_machine(0), cluster.new_machine(0)];
    start_with_data(&mut cluster);
    cluster.wait_joined(&machines);
    let node = &mut cluster.nodes[0];
    node.wipe();
    copy_dir(&earlier, &node.dir);
    must_exit(node, "its disk lost data");
    node.start();
    must_have_data(&cluster);
}

#[test]
fn corrupt_member_heals_once_without_an_operator() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    corrupt(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    must_have_data(&cluster);
    assert_eq!(ids(&cluster), [1, 2, 4]);
    cluster.nodes[0].wait_logged("member 3 has lost its data", 1);
    assert!(cluster.nodes[0].get("metrics").unwrap().text().contains("\nraftkv_member_replacements_total 1\n"));

    let node = &mut cluster.nodes[2];
    corrupt(node);
    node.start();
    node.wait_logged("files from an earlier repair", 1);
    // A recursive deletion would race with the member, which refills the directory once it is empty.
    fs::rename(node.dir.join("set-aside"), cluster.root.path().join("first-fault")).unwrap();
    must_have_data(&cluster);
    assert_eq!(ids(&cluster), [1, 2, 5]);
}

#[test]
fn without_auto_rejoin_an_operator_admits_a_member() {
    let mut cluster = Cluster::with_flags(3, &["--auto-rejoin=false", "--request-timeout=2s"]);
    start_with_data(&mut cluster);
    cluster.nodes[2].wipe();
    cluster.nodes[2].start();
    must_wait(&cluster.nodes[2], "remove member 3");
    remove(&cluster.nodes[0], "3");
    must_have_data(&cluster);

    corrupt(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    cluster.nodes[2].wait_logged("remove member 4", 1);
    assert!(!has_set_aside(&cluster.nodes[2]));
    cluster.nodes[2].kill();
    remove(&cluster.nodes[0], "4");
    cluster.nodes[2].start();
    must_have_data(&cluster);
}

#[test]
fn repaired_single_node_starts_after_unmark() {
    let mut cluster = Cluster::new(1);
    start_with_data(&mut cluster);
    let (intact, node) = (cluster.root.path().join("intact"), &mut cluster.nodes[0]);
    copy_dir(&node.dir, &intact);
    corrupt(node);
    copy_dir(&intact, &node.dir);
    must_exit(node, "raftkv unmark");
    let dir = node.dir.to_str().unwrap();
    let report = run(&["inspect", dir]).1;
    assert!(report.contains("mark.corrupt") && report.contains("only the mark keeps the member"), "{report}");
    assert_eq!(run(&["unmark", "--data-dir", dir]).0, Some(2), "it needs a confirmation");
    node.unmark();
    node.start();
    must_have_data(&cluster);
}

/// The other members lose their disks right after this one has set its files aside.
#[test]
fn recover_reads_files_that_were_set_aside() {
    let mut cluster = Cluster::with_flags(3, &["--request-timeout=500ms"]);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[1..].iter().for_each(|node| fs::remove_dir_all(&node.dir).unwrap());
    let dir = cluster.nodes[0].dir.clone();
    // The next start completes the move.
    fs::write(dir.join("mark.unfinished-set-aside"), "").unwrap();
    cluster.nodes[0].start();
    must_wait(&cluster.nodes[0], "these members had a cluster");
    cluster.nodes[0].kill();
    for identity in ["identity", "set-aside/identity"] {
        fs::write(dir.join(identity), "corrupt").unwrap();
    }

    must_run(&["recover", "--yes", "--data-dir", dir.to_str().unwrap()]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    must_have_data(&cluster);
}

#[test]
fn recover_without_identity_keeps_the_member_id() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster.nodes.iter_mut().for_each(Node::kill);
    let node = &mut cluster.nodes[1];
    // The second recovery reads the files of the first.
    for _ in 0..2 {
        fs::remove_file(node.dir.join("identity")).unwrap();
        must_run(&["recover", "--yes", "--data-dir", node.dir.to_str().unwrap()]);
        node.start();
        node.wait_ready();
        assert_eq!(node.status().unwrap()["id"], 2);
        assert_eq!(node.must_get("k"), b"v");
        node.kill();
    }
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs fallocate to punch holes")]
#[test]
fn files_set_aside_are_small_and_listed() {
    let mut cluster = Cluster::start(3);
    let node = &mut cluster.nodes[0];
    node.put_with_retries("k", "v");
    node.kill();
    fs::write(node.dir.join("mark.corrupt"), "").unwrap();
    let segment = fs::read(node.dir.join("wal/0000000000000001.wal")).unwrap();
    node.start();
    node.wait_ready();

    let kept = node.dir.join("set-aside");
    assert!(fs::read(kept.join("wal/0000000000000001.wal")).unwrap() == segment);
    assert!(disk_bytes(&kept) < 1 << 20, "{} bytes", disk_bytes(&kept));
    node.wait_reported(&format!("has moved its previous data to {};", kept.display()));
}

/// The machine that `--join` names is gone. The second mark stands for a crash while healing.
#[test]
fn healing_member_asks_the_members_in_its_log() {
    for mark in ["mark.corrupt", "mark.unfinished-set-aside"] {
        let mut cluster = Cluster::new(3);
        start_with_data(&mut cluster);
        cluster.must_agree();
        let node = &mut cluster.nodes[2];
        node.stop();
        fs::write(node.dir.join(mark), "").unwrap();
        let join = format!("--join=http://127.0.0.1:{}", free_port());
        *node = Node::at(0, "", &node.dir, &[&format!("--advertise-peer={}", node.url()), &join]);
        node.start();
        must_have_data(&cluster);
        assert_eq!(ids(&cluster), [1, 2, 4]);
    }
}
