//! Files and file names are durable before anything relies on them, even if the previous process
//! was killed before it could sync them.

use std::path::Path;

use super::*;
use crate::set_aside;
use crate::snapshot::{Meta, Snapshots};

/// Returns whether `operation` syncs the directory `dir`.
///
/// The memory disk creates directories durably, so a missing sync cannot lose one. This function
/// therefore watches an unsynced file in `dir` instead.
fn syncs_dir(disk: &MemoryDisk, dir: &str, operation: impl FnOnce()) -> bool {
    let witness = Path::new(dir).join("witness");
    disk.create(&witness).unwrap();
    operation();
    disk.crash(&mut || false);
    disk.content(&witness).is_some()
}

#[test]
fn new_directories_survive_power_loss() {
    let disk = MemoryDisk::new();
    assert!(syncs_dir(&disk, "/data", || drop(create(&disk).unwrap())));
    let disk = MemoryDisk::new();
    assert!(syncs_dir(&disk, "/data", || drop(Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap())));
}

#[test]
fn removed_log_stays_removed_after_power_loss() {
    let Sample { disk, .. } = sample();
    Wal::remove(&disk, &options().dir).unwrap();
    disk.crash(&mut || false);
    assert!(!Wal::exists(&disk, &options().dir).unwrap());
}

#[test]
fn log_stays_set_aside_after_power_loss() {
    let Sample { disk, .. } = sample();
    let target = "/data/set-aside";
    assert!(syncs_dir(&disk, target, || set_aside::move_files(&disk, "/data".as_ref(), target.as_ref()).unwrap()));
    assert!(!Wal::exists(&disk, &options().dir).unwrap());
    assert!(Wal::exists(&disk, &Path::new(target).join("wal")).unwrap());
}

/// The first attempt fails at any operation. A repair replaces the original after the second one.
#[test]
fn repeated_copy_survives_power_loss() {
    let path = Path::new("/data/identity");
    for step in 0.. {
        let disk = MemoryDisk::new();
        disk.set_content(path, vec![7; 100]);
        disk.fail_at(step);
        let is_complete = set_aside::keep_copy(&disk, "/data".as_ref(), path).is_ok();
        disk.heal();
        let copy = set_aside::keep_copy(&disk, "/data".as_ref(), path).unwrap().unwrap();
        disk.crash(&mut || false);
        assert_eq!(disk.content(&copy), disk.content(path), "step {step}");
        if is_complete {
            return;
        }
    }
}

/// Another program fills the disk while the member is down, so the spare is the only space left.
#[test]
fn spare_survives_power_loss() {
    let disk = MemoryDisk::new();
    create(&disk).unwrap().prepare_spare().unwrap();
    disk.crash(&mut || false);
    disk.set_capacity(Some(disk.used_bytes()));
    assert!(open(&disk).unwrap().0.spare.available_bytes() > 0);
}

/// The process is killed between writing and syncing a frame, and the power fails during the next
/// start. A new frame behind the torn one would look like corruption.
#[test]
fn start_syncs_the_last_frame_before_it_appends() {
    let killed = MemoryDisk::new();
    let mut wal = create(&killed).unwrap();
    let mut frame = Vec::new();
    record::begin_frame(&mut frame);
    record::put_entry(&mut frame, &entry(1, 2, vec![7; 600]));
    wal.active.write(&mut frame).unwrap();

    for step in 0.. {
        let mut is_complete = false;
        for seed in 0..16 {
            let disk = killed.fork();
            disk.stop_at(disk.operations() + step);
            is_complete = open(&disk).is_ok();
            let mut random = Random::new(seed);
            disk.crash(&mut || random.below(2) == 0);
            open(&disk).unwrap_or_else(|error| panic!("step {step}, seed {seed}: {error}"));
        }
        if is_complete {
            return;
        }
    }
}

/// Undoes the directory sync of a file, as if its writer was killed right after the rename.
pub(super) fn unsync_name(disk: &MemoryDisk, path: &Path) {
    let unfinished = path.with_file_name("0.new");
    disk.rename(path, &unfinished).unwrap();
    disk.sync_dir(path.parent().unwrap()).unwrap();
    disk.rename(&unfinished, path).unwrap();
}

/// The member may compact its log up to any snapshot that it finds at startup.
#[test]
fn snapshot_found_at_start_survives_power_loss() {
    let disk = MemoryDisk::new();
    let start = || Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap();
    let meta = Meta { index: 5, ..Meta::bootstrap(&initial_members()) };
    let snapshots = start();
    snapshots.write(&meta, |_| Ok(())).unwrap();
    unsync_name(&disk, &snapshots.path(meta.position()));

    assert_eq!(start().list().unwrap(), [meta.position()]);
    disk.crash(&mut || false);
    assert_eq!(start().list().unwrap(), [meta.position()]);
}
