//! Startup drops corrupt or missing segments only if a snapshot covers their entries.

use super::durability::unsync_name;
use super::*;
use crate::snapshot::{Meta, Snapshots};

const LAST_INDEX: u64 = 29;

/// Returns a log of several segments that was never compacted, and a snapshot of entry `index`.
/// The log's only checkpoint is written after the entry `checkpoint_after`.
fn log_with_snapshot(index: u64, is_local: bool, checkpoint_after: u64) -> (MemoryDisk, Model) {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    let mut model = Model::default();
    for next in 2..=LAST_INDEX {
        let mut append = append(2, next..next + 1);
        // The vote and this peer's directory ID are only in the first segment, and in a checkpoint.
        append.hard_state.take_if(|_| next > 2);
        append.directory_ids.extend((next == 2).then_some((MemberId(3), 7)));
        model = model.with(&append);
        wal.append(&[append]).unwrap();
        if next == checkpoint_after {
            wal.compact(raftkv_cluster::BOOTSTRAP).unwrap();
        }
    }
    write_snapshot(&disk, position(index, 2), is_local);
    (disk, model)
}

/// Writes a snapshot, and returns its path.
fn write_snapshot(disk: &MemoryDisk, LogPosition { index, term }: LogPosition, is_local: bool) -> PathBuf {
    let meta = Meta { index, term, is_local, ..Meta::bootstrap(&initial_members()) };
    let snapshots = Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap();
    snapshots.write(&meta, |out| out.write_all(&[7; 100])).unwrap();
    snapshots.path(meta.position())
}

fn flip(disk: &MemoryDisk, id: u64) {
    disk.flip(&segment_path(id), 8 * (HEADER_BYTES + 40));
}

/// Returns the index of the last entry in each segment.
fn last_indexes(disk: &MemoryDisk) -> Vec<u64> {
    let (wal, _) = open(&disk.fork()).unwrap();
    wal.closed.iter().map(|closed| closed.last_index).chain([LAST_INDEX]).collect()
}

#[test]
fn bad_segment_is_dropped_only_if_covered() {
    let delete = |disk: &MemoryDisk, id| disk.remove(&segment_path(id)).unwrap();
    for index in 2..=LAST_INDEX + 1 {
        let (intact, model) = log_with_snapshot(index, true, LAST_INDEX);
        let last_indexes = last_indexes(&intact);
        assert!(last_indexes.len() > 3, "{last_indexes:?}");
        for (id, last_index) in (1..).zip(&last_indexes) {
            for damage in [flip, delete] {
                let disk = intact.fork();
                damage(&disk, id);
                let files = disk.files();
                let is_covered = id < last_indexes.len() as u64 && (*last_index..=LAST_INDEX).contains(&index);
                assert_eq!(open(&disk).is_ok(), is_covered, "segment {id}, snapshot {index}");
                if !is_covered {
                    assert!(disk.files() == files, "a refused start changes nothing");
                    continue;
                }
                // The repaired log is intact, so even a version that cannot skip segments can read
                // it.
                let (recovered, corruption) = Recovered::read(Arc::new(disk.clone()), &options().dir).unwrap();
                assert!(corruption.is_none(), "{corruption:?}");
                assert_eq!(Model::from(&recovered), model.clone().above(index));
            }
        }
    }
}

#[test]
fn segment_with_the_only_vote_is_needed() {
    let (disk, _) = log_with_snapshot(20, true, 2);
    flip(&disk, 1);
    assert!(matches!(open(&disk), Err(Error::Corrupt { file, .. }) if file == segment_path(1)));
}

#[test]
fn corrupt_or_uninstalled_snapshot_covers_nothing() {
    for is_local in [false, true] {
        let (disk, _) = log_with_snapshot(20, is_local, LAST_INDEX);
        if is_local {
            let snapshots = Snapshots::open_read_only(Arc::new(disk.clone()), "/data".as_ref());
            disk.flip(&snapshots.path(position(20, 2)), 8 * 50);
        }
        flip(&disk, 1);
        assert!(matches!(open(&disk), Err(Error::Corrupt { file, .. }) if file == segment_path(1)));
    }
}

#[test]
fn snapshot_with_corrupt_data_covers_nothing() {
    let (disk, _) = log_with_snapshot(2, true, LAST_INDEX);
    let path = write_snapshot(&disk, position(20, 2), true);
    let size_bytes = disk.size(&path).unwrap().unwrap();
    disk.flip(&path, 8 * (size_bytes - 50));
    flip(&disk, 1);
    assert!(matches!(open(&disk), Err(Error::Corrupt { file, .. }) if file == segment_path(1)));
}

/// The newest snapshot proves that the log has lost entries, or belongs to another history. The
/// start must then delete nothing, although an older snapshot covers the corrupt segment.
#[test]
fn log_that_contradicts_a_snapshot_is_kept() {
    for newest in [position(LAST_INDEX + 1, 2), position(25, 3)] {
        let (disk, _) = log_with_snapshot(20, true, LAST_INDEX);
        write_snapshot(&disk, newest, true);
        flip(&disk, 1);
        assert!(matches!(open(&disk), Err(Error::Corrupt { file, .. }) if file == segment_path(1)), "{newest:?}");
    }
}

#[test]
fn covering_snapshot_survives_power_loss() {
    let (disk, _) = log_with_snapshot(2, true, LAST_INDEX);
    let path = write_snapshot(&disk, position(20, 2), true);
    unsync_name(&disk, &path);
    flip(&disk, 1);
    open(&disk).unwrap();
    disk.crash(&mut || false);
    assert!(disk.content(&segment_path(1)).is_none() && disk.content(&path).is_some());
}

#[test]
fn crash_while_dropping_segments_loses_nothing() {
    let (intact, model) = log_with_snapshot(LAST_INDEX - 1, true, LAST_INDEX);
    for step in 0.. {
        for seed in 0..8 {
            let disk = intact.fork();
            flip(&disk, 2);
            disk.stop_at(disk.operations() + step);
            let is_complete = open(&disk).is_ok();
            let mut random = Random::new(seed);
            disk.heal();
            disk.crash(&mut || random.below(7) < seed);
            let (_, recovered) = open(&disk).unwrap_or_else(|error| panic!("step {step}, seed {seed}: {error}"));
            assert_eq!(Model::from(&recovered), model.clone().above(LAST_INDEX - 1), "step {step}, seed {seed}");
            if is_complete {
                return;
            }
        }
    }
}
