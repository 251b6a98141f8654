//! Tests recovery from an interrupted first start.

use std::path::Path;

use raftkv_cluster::MemberId;
use raftkv_wal::disk::Disk;

use super::*;

/// The log may go missing later, for example if its volume is not mounted. The member must not
/// start with an empty state then.
#[test]
fn missing_log_is_noticed_after_interrupted_start() {
    for stop_at in 0.. {
        let disk = MemoryDisk::new();
        let data_dir = data_dir(&disk, SnapshotPolicy::default(), &Arc::default());
        let create = || data_dir.create::<Counter>(7, MemberId(1), None, &[member(1)], 1);
        disk.stop_at(stop_at);
        let is_complete = create().is_ok() && !disk.has_stopped();
        disk.crash(&mut || true);
        if data_dir.identity().unwrap().is_none() {
            create().unwrap();
        }
        let log = Path::new("/data/wal");
        disk.list(log).unwrap().iter().for_each(|file| disk.remove(&log.join(file)).unwrap());
        assert!(data_dir.identity().is_err(), "the power was cut at operation {stop_at}");
        if is_complete {
            return;
        }
    }
}

/// A disk error ends the first start, and the second one finds files that are not durable yet.
#[test]
fn power_cut_after_failed_start_loses_no_recorded_log() {
    for fail_at in 0.. {
        let disk = MemoryDisk::new();
        let data_dir = data_dir(&disk, SnapshotPolicy::default(), &Arc::default());
        disk.fail_at(fail_at);
        if data_dir.create::<Counter>(7, MemberId(1), None, &[member(1)], 1).is_ok() && disk.has_pending_fault() {
            return;
        }
        data_dir.identity().unwrap();
        disk.crash(&mut || false);
        assert!(data_dir.identity().is_ok(), "operation {fail_at} has failed");
    }
}

/// The second start may already have sent the directory ID in a join request.
#[test]
fn power_cut_after_failed_start_keeps_the_directory_id() {
    for fail_at in 0.. {
        let disk = MemoryDisk::new();
        let data_dir = data_dir(&disk, SnapshotPolicy::default(), &Arc::default());
        disk.fail_at(fail_at);
        if data_dir.provisional_identity(None).is_ok() {
            return;
        }
        let sent = data_dir.provisional_identity(None).unwrap().directory_id;
        disk.crash(&mut || false);
        assert_eq!(data_dir.provisional_identity(None).unwrap().directory_id, sent, "operation {fail_at} has failed");
    }
}
