//! Tests snapshots: they bound the log, bring lagging members up to date and lose no write.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::harness::{Cluster, Node, wait_for};
use crate::requirements::require_path;

pub const SMALL: &[&str] = &["--snapshot-count", "50", "--snapshot-log-bytes", "16KiB", "--snapshot-keep", "1"];

fn fill(cluster: &Cluster, at: usize, name: &str, count: usize, acknowledged: &mut BTreeMap<String, String>) {
    for n in 0..count {
        let (key, value) = (format!("{name}-{}", n % 40), format!("{name} value {n}"));
        cluster.nodes[at].must_put(&key, &value);
        acknowledged.insert(key, value);
    }
}

/// Writes until the leader has compacted all entries that it has now. A follower that is down then
/// needs a snapshot.
pub fn fill_until_compacted(cluster: &mut Cluster, at: usize, name: &str, acknowledged: &mut BTreeMap<String, String>) {
    let leader = cluster.leader();
    let last = wait_for("the status of the leader", || cluster.nodes[leader].status()?["applied"].as_u64());
    // The leader keeps the log for a follower that it heard from recently, so this takes about an
    // election timeout.
    wait_for("the leader compacts the entries that the follower needs", || {
        fill(cluster, at, name, 60, acknowledged);
        let leader = cluster.leader();
        (cluster.nodes[leader].status()?["snapshot"]["log_from"].as_u64()? > last + 1).then_some(())
    });
}

/// Flips one bit in the middle of a file.
fn flip_bit(bytes: &mut [u8]) {
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
}

fn snapshots(dir: &Path) -> usize {
    fs::read_dir(dir.join("snap")).unwrap().filter(|entry| entry.as_ref().unwrap().path().extension().is_some()).count()
}

/// The node has to start from its snapshot, because the log before it is gone.
#[test]
fn single_node_restarts_from_snapshot() {
    let mut cluster = Cluster::with_flags(1, SMALL);
    cluster.start_all();
    let mut acknowledged = BTreeMap::new();
    for start in 0..3 {
        fill(&cluster, 0, &format!("start-{start}"), 120, &mut acknowledged);
        let node = &cluster.nodes[0];
        wait_for("a snapshot", || {
            let status = node.status()?;
            (status["snapshot"]["index"].as_u64()? + 60 > status["applied"].as_u64()?).then_some(())
        });
        let before = node.status().unwrap();
        assert!(before["snapshot"]["log_from"].as_u64() > Some(50), "{before}");
        cluster.nodes[0].kill();
        cluster.nodes[0].start();
        cluster.nodes[0].wait_ready();
        let after = cluster.nodes[0].status().unwrap();
        assert_eq!((&before["state_hash"], &before["revision"]), (&after["state_hash"], &after["revision"]));
        cluster.must_hold(&acknowledged);
        assert!(snapshots(&cluster.nodes[0].dir) <= 2);
    }
}

/// The node takes the next snapshot of a large state only after the log has grown by four times its
/// size. Neither `--snapshot-count` nor a restart triggers it earlier.
#[test]
#[ignore = "slow"]
fn large_state_delays_the_next_snapshot() {
    const BY_COUNT: &[&str] = &["--snapshot-count", "50"];
    let mut cluster = Cluster::with_flags(1, BY_COUNT);
    cluster.start_all();
    let mut acknowledged = BTreeMap::new();
    for n in 0..3 {
        cluster.nodes[0].must_put(&format!("large-{n}"), vec![b'v'; 900_000]);
    }
    fill(&cluster, 0, "small", 60, &mut acknowledged);
    let index = |cluster: &Cluster| cluster.nodes[0].status()?["snapshot"]["index"].as_u64().filter(|index| *index > 0);
    let first = wait_for("the first snapshot, triggered by --snapshot-count", || index(&cluster));
    for _ in 0..2 {
        fill(&cluster, 0, "small", 150, &mut acknowledged);
        assert_eq!(index(&cluster), Some(first));
        cluster.nodes[0].kill();
        cluster.nodes[0].set_flags(&[BY_COUNT, &["--snapshot-log-bytes", "1MiB"]].concat());
        cluster.nodes[0].start();
        cluster.nodes[0].wait_ready();
    }
    // The snapshot also holds the history, which is as large as the state so far.
    for n in 0..20 {
        cluster.nodes[0].must_put(&format!("large-{}", n % 3), vec![b'w'; 900_000]);
    }
    fill(&cluster, 0, "small", 60, &mut acknowledged);
    assert_eq!(index(&cluster), Some(first), "the log has grown by less than four times the last snapshot");
    for n in 0..6 {
        cluster.nodes[0].must_put(&format!("large-{}", n % 3), vec![b'x'; 900_000]);
    }
    let next = wait_for("the next snapshot", || index(&cluster).filter(|index| *index > first));

    cluster.nodes[0].kill();
    cluster.nodes[0].set_flags(BY_COUNT);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    for n in 0..8 {
        cluster.nodes[0].must_put(&format!("large-{}", n % 3), vec![b'y'; 900_000]);
    }
    fill(&cluster, 0, "small", 150, &mut acknowledged);
    assert_eq!(index(&cluster), Some(next), "the log has grown by more than the state, but by less than 32 MiB");
    cluster.must_hold(&acknowledged);
}

/// All members apply the same entries. Without an offset they would all take a snapshot at the same
/// index and slow down the same writes.
#[test]
#[ignore = "slow"]
fn members_take_large_snapshots_in_turn() {
    let mut cluster = Cluster::with_flags(3, &[SMALL, &["--snapshot-log-bytes", "4MiB"]].concat());
    cluster.start_all();
    for n in 0..3 {
        cluster.nodes[0].must_put(&format!("large-{n}"), vec![b'v'; 900_000]);
    }
    fill(&cluster, 0, "small", 60, &mut BTreeMap::new());
    let indexes = |above: u64| {
        let index = |node: &Node| node.status()?["snapshot"]["index"].as_u64().filter(|index| *index > above);
        cluster.nodes.iter().map(index).collect::<Option<Vec<u64>>>()
    };
    let first = wait_for("the first snapshot of each member, triggered by --snapshot-count", || indexes(0));
    let second = wait_for("the next snapshot of each member", || {
        cluster.nodes[0].must_put("large-0", vec![b'w'; 100_000]);
        indexes(*first.iter().max()?)
    });
    assert!(second.is_sorted_by(|one, next| one < next), "{second:?}");
}

/// A follower is down until the leader has compacted the entries that it needs. The leader sends a
/// snapshot while writes continue. The follower is killed during the installation, twice.
#[test]
fn lagging_follower_catches_up_by_snapshot() {
    check_catch_up_by_snapshot(SMALL);
}

/// The follower keeps taking its own snapshots, even while it installs the leader's.
#[test]
#[ignore = "slow"]
fn follower_installs_snapshot_while_taking_its_own() {
    check_catch_up_by_snapshot(&[SMALL, &["--snapshot-count", "1"]].concat());
}

fn check_catch_up_by_snapshot(flags: &[&str]) {
    let mut cluster = Cluster::with_flags(3, flags);
    cluster.start_all();
    let mut acknowledged = BTreeMap::new();
    fill(&cluster, 0, "before", 10, &mut acknowledged);
    let lagging = cluster.follower();
    let running = (lagging + 1) % 3;
    for round in 0..3 {
        cluster.nodes[lagging].kill();
        fill_until_compacted(&mut cluster, running, &format!("round-{round}"), &mut acknowledged);
        cluster.nodes[lagging].start();
        if round < 2 {
            // The next round kills it, whatever it does by then.
            cluster.nodes[lagging].wait_started();
            fill(&cluster, running, "meanwhile", 20, &mut acknowledged);
        } else {
            cluster.nodes[lagging].wait_ready();
        }
    }
    cluster.nodes[lagging].wait_logged("snapshot installed", 1);
    cluster.must_agree();
    cluster.must_hold(&acknowledged);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.start_all();
    cluster.must_agree();
    cluster.must_hold(&acknowledged);
}

/// The member misses more than memory holds, but less than the store. The others restart meanwhile.
#[test]
#[ignore = "slow"]
fn returning_member_needs_no_snapshot() {
    let mut cluster = Cluster::with_flags(3, &["--snapshot-log-bytes", "4MiB", "--history-bytes", "32MiB"]);
    cluster.start_all();
    for n in 0..40 {
        cluster.nodes[0].must_put(&format!("k{n}"), vec![b'v'; 1 << 20]);
    }
    cluster.must_agree();
    cluster.nodes[2].kill();
    cluster.leader();
    for n in 0..10 {
        cluster.nodes[0].must_put(&format!("k{n}"), vec![b'w'; 1 << 20]);
    }
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill());

    cluster.start_all();
    cluster.must_agree();
    assert_eq!(cluster.nodes[2].must_get("k9"), vec![b'w'; 1 << 20]);
    let log = cluster.nodes[2].log();
    assert!(!log.contains("snapshot installed"), "{log}");
}

/// The leader's snapshot files are corrupt when a follower needs a snapshot. The leader sends the
/// state from its memory.
#[test]
fn follower_catches_up_despite_corrupt_snapshots() {
    let mut cluster = Cluster::with_flags(2, SMALL);
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.nodes[0].wait_ready();
    cluster.add_member(0, 3);
    let lagging = cluster.follower();
    let leader = cluster.leader();
    cluster.nodes[lagging].kill();
    let mut acknowledged = BTreeMap::new();
    fill_until_compacted(&mut cluster, leader, "k", &mut acknowledged);
    wait_for("the leader has no snapshot due", || {
        let status = cluster.nodes[leader].status()?;
        (status["snapshot"]["index"].as_u64()? + 50 > status["applied"].as_u64()?).then_some(())
    });
    for file in fs::read_dir(cluster.nodes[leader].dir.join("snap")).unwrap().map(|entry| entry.unwrap().path()) {
        let mut bytes = fs::read(&file).unwrap();
        flip_bit(&mut bytes);
        fs::write(&file, bytes).unwrap();
    }
    cluster.nodes[lagging].start_with_snapshot();
    cluster.nodes[lagging].wait_ready();
    cluster.must_agree();
    cluster.must_hold(&acknowledged);
}

/// The cluster has compacted its first entries, so the new member needs a snapshot.
#[test]
fn new_member_joins_after_compaction() {
    let mut cluster = Cluster::with_flags(1, SMALL);
    cluster.start_all();
    let mut acknowledged = BTreeMap::new();
    fill_until_compacted(&mut cluster, 0, "before", &mut acknowledged);
    let second = cluster.add_member(0, 2);
    cluster.nodes[second].wait_logged("snapshot installed", 1);
    fill(&cluster, second, "after", 100, &mut acknowledged);
    cluster.must_agree();
    cluster.must_hold(&acknowledged);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.start_all();
    cluster.must_hold(&acknowledged);
    cluster.must_agree();
}

/// A node can start from the previous snapshot if the log still reaches back to it. Here the log
/// does not: the node refuses to start, names the file and serves nothing.
#[test]
fn node_with_corrupt_snapshot_refuses_to_start() {
    let mut cluster = Cluster::with_flags(1, SMALL);
    cluster.start_all();
    let mut acknowledged = BTreeMap::new();
    fill(&cluster, 0, "k", 200, &mut acknowledged);
    // Before this point the log still reaches back to the previous snapshot.
    wait_for("the newest snapshot and the compaction after it", || {
        let status = cluster.nodes[0].status()?;
        (status["snapshot"]["index"].as_u64()? + 50 > status["applied"].as_u64()?).then_some(())
    });
    assert_eq!(cluster.nodes[0].stop(), Some(0));
    let newest =
        fs::read_dir(cluster.nodes[0].dir.join("snap")).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let intact = fs::read(&newest).unwrap();
    let mut corrupt = intact.clone();
    flip_bit(&mut corrupt);
    fs::write(&newest, corrupt).unwrap();
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait().code(), Some(1));
    let log = cluster.nodes[0].log();
    assert!(log.lines().last().unwrap().contains(".snap"), "{log}");
    fs::write(&newest, intact).unwrap();
    cluster.nodes[0].unmark();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    cluster.must_hold(&acknowledged);
}

/// A workload that only overwrites does not fill the disk: the node reuses log segments and deletes
/// old snapshots.
#[test]
#[ignore = "slow"]
fn overwrites_keep_disk_use_bounded() {
    let mut cluster = Cluster::with_flags(1, &["--snapshot-log-bytes", "4MiB", "--history-bytes", "32MiB"]);
    cluster.start_all();
    let value = vec![7; 1 << 20];
    // One file is the copy of the identity.
    let segments = |node: &Node| fs::read_dir(node.dir.join("wal")).unwrap().count() - 1;
    let mut most = 0;
    for n in 0..320 {
        cluster.nodes[0].must_put(&format!("k{}", n % 3), &value);
        most = most.max(segments(&cluster.nodes[0]));
        if n % 80 == 79 {
            cluster.nodes[0].kill();
            cluster.nodes[0].start();
            cluster.nodes[0].wait_ready();
        }
    }
    // The test wrote 320 MiB through segments of 16 MiB. A snapshot has 35 MiB, most of it history.
    assert!(most <= 12, "{most} files in the log's directory");
    assert!(snapshots(&cluster.nodes[0].dir) <= 3);
}

/// Sender and receiver stream a snapshot of 256 MiB between files. Neither holds it in memory in
/// addition to the state.
#[test]
#[ignore = "slow"]
fn large_snapshot_transfer_needs_little_memory() {
    const VALUES: u64 = 256;
    if !require_path("/proc/self/status") {
        return;
    }
    let flags = ["--snapshot-log-bytes", "32MiB", "--snapshot-keep", "1", "--history-bytes", "32MiB"];
    let mut cluster = Cluster::with_flags(1, &flags);
    cluster.start_all();
    let value: Vec<u8> = (0..1 << 20).map(|n: u32| (n % 253) as u8).collect();
    for n in 0..VALUES {
        cluster.nodes[0].must_put(&format!("k{n}"), &value);
    }
    wait_for("the log is compacted", || {
        cluster.nodes[0].must_put("k0", &value);
        (cluster.nodes[0].status()?["snapshot"]["log_from"].as_u64() > Some(200)).then_some(())
    });
    let before = cluster.nodes[0].peak_memory_bytes();
    let second = cluster.add_member(0, 2);
    cluster.must_agree();
    let sender = cluster.nodes[0].peak_memory_bytes();
    let receiver = cluster.nodes[second].peak_memory_bytes();
    cluster.nodes[second].wait_logged("snapshot installed", 1);
    assert!(sender < before + (64 << 20), "the sender grew from {before} to {sender} bytes");
    assert!(receiver < (VALUES << 20) + (128 << 20), "the receiver took {receiver} bytes");
    assert_eq!(cluster.nodes[second].must_get("k255"), value);
}

/// The log has 160 MiB, the state 3 MiB. A start reads the whole log but does not keep it in
/// memory.
#[test]
#[ignore = "slow"]
fn start_with_long_log_needs_little_memory() {
    if !require_path("/proc/self/status") {
        return;
    }
    let flags =
        ["--snapshot-count=100000", "--snapshot-log-bytes=168MiB", "--history-bytes=32MiB", "--memory-bytes=2GiB"];
    let mut cluster = Cluster::with_flags(1, &flags);
    cluster.start_all();
    let value = vec![7; 1 << 20];
    for n in 0..160 {
        cluster.nodes[0].must_put(&format!("k{}", n % 3), &value);
    }
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let status = cluster.nodes[0].status().unwrap();
    assert_eq!((status["revision"].as_u64(), status["snapshot"]["index"].as_u64()), (Some(161), Some(0)));
    // The resident code of a debug build is about 50 MiB, and varies with the page cache.
    let peak = cluster.nodes[0].peak_memory_bytes() - cluster.nodes[0].code_bytes();
    // The store's history uses 32 MiB of this.
    assert!(peak < 64 << 20, "startup used {peak} bytes");
    assert_eq!(cluster.nodes[0].must_get("k2"), value);
}
