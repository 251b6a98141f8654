//! Flips a bit of a value in a member's memory, as faulty RAM does.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use rustix::process::Signal;

use super::*;
use crate::requirements::require;

const VALUE: &str = "balance-of-ann-is-1000";
const CHUNK_BYTES: usize = 64 << 10;
/// The allocator reserves large mappings, and uses only their start.
const MAPPING_BYTES_MAX: u64 = 256 << 20;

fn write_value(cluster: &mut Cluster) {
    cluster.nodes[0].put_with_retries("account", VALUE);
    // The value must leave the buffers of the log, so that the flip cannot reach a disk.
    cluster.nodes[0].put_with_retries("filler", &"x".repeat(10_000));
    cluster.must_agree();
}

/// Flips a bit in each copy of the value. Returns false if the system does not permit that.
fn flip_value(node: &Node) -> bool {
    let process = format!("/proc/{}", node.pid().as_raw_nonzero());
    let memory = File::options().read(true).write(true).open(format!("{process}/mem"));
    if !require("write access to /proc/PID/mem", memory.is_ok()) {
        return false;
    }
    let memory = memory.unwrap();
    // A running process could reuse a freed copy between the read and the write.
    node.signal(Signal::STOP);
    let maps = fs::read_to_string(format!("{process}/maps")).unwrap();
    for mapping in maps.lines().filter(|line| line.contains(" rw-p ")) {
        let mut bounds = mapping.split(['-', ' ']).map(|hex| u64::from_str_radix(hex, 16).unwrap());
        let (start, end) = (bounds.next().unwrap(), bounds.next().unwrap());
        flip_in_range(&memory, start, end.min(start + MAPPING_BYTES_MAX));
    }
    node.signal(Signal::CONT);
    true
}

fn flip_in_range(memory: &File, start: u64, end: u64) {
    let zeros = vec![0; CHUNK_BYTES];
    let mut buffer = zeros.clone();
    // The chunks overlap, so that each copy is whole in one of them.
    for address in (start..end).step_by(CHUNK_BYTES - VALUE.len()) {
        let chunk = &mut buffer[..CHUNK_BYTES.min((end - address) as usize)];
        // Guard pages are unreadable.
        if memory.read_exact_at(chunk, address).is_err() || zeros.starts_with(chunk) {
            continue;
        }
        for (offset, bytes) in chunk.windows(VALUE.len()).enumerate() {
            if bytes == VALUE.as_bytes() {
                memory.write_all_at(&[bytes[0] ^ 1], address + offset as u64).unwrap();
            }
        }
    }
}

#[test]
fn flipped_value_is_reloaded_by_a_restart() {
    let mut cluster = Cluster::start(3);
    write_value(&mut cluster);
    let backup = cluster.root.path().join("backup");
    let [faulty, peer, _] = &mut cluster.nodes[..] else { unreachable!() };
    if !flip_value(faulty) {
        return;
    }
    faulty.wait_ready();
    assert_ne!(faulty.must_get("account"), VALUE.as_bytes());
    let (code, _, stderr) = run_at(faulty, &["backup", backup.to_str().unwrap()]);
    assert!(code == Some(3) && !backup.exists(), "{stderr}");
    assert_eq!(faulty.wait().code(), Some(1), "{}", faulty.log());
    assert_eq!(peer.status().unwrap()["findings"][0]["kind"], "memory");

    must_start_without_healing(faulty);
    assert_eq!(faulty.must_get("account"), VALUE.as_bytes());
    wait_exit_code(peer, "verify", 0);
}

/// A single node never exits for a finding, so each backup reaches the end of its stream.
#[test]
fn flipped_value_fails_every_kind_of_backup() {
    let backups = tempfile::tempdir().unwrap();
    let target = backups.path().to_str().unwrap();
    let mut cluster = Cluster::with_flags(1, &["--backup-to", target, "--backup-interval=2s"]);
    cluster.start_all();
    wait_for("a backup", || (run(&["inspect", target]).0 == Some(0)).then_some(()));
    write_value(&mut cluster);
    let node = &cluster.nodes[0];
    if !flip_value(node) {
        return;
    }
    // The schedule skips a store that has not changed.
    node.put_with_retries("filler", "changed");
    node.wait_logged("scheduled backup failed", 1);
    for file in fs::read_dir(target).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "backup") {
            must_run(&["inspect", path.to_str().unwrap()]);
        }
    }

    let piped = raftkv(&["backup", "-", "--endpoints", &node.endpoint()]).output().unwrap();
    assert_eq!(piped.status.code(), Some(3));
    let snapshot = request("POST", node.port, "/v3/maintenance/snapshot", b"{}").unwrap().text();
    assert!(snapshot.lines().last().unwrap().contains("\"error\""), "{snapshot}");
    assert_eq!(node.wait_reported("the integrity check of member 1 failed"), Some(1));
}
