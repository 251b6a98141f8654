//! A running member finds its bad files, and replaces its log segments.

use std::path::Path;

use raftkv_cluster::{BOOTSTRAP, MemberId};

use super::*;
use crate::identity::DirectoryIdentity;
use crate::snapshot::{Meta, Snapshots};
use crate::{ScrubError, Scrubber};

const SNAPSHOT: LogPosition = position(4, 1);

/// An open data directory with a snapshot and three segments.
struct Running {
    disk: MemoryDisk,
    wal: Wal,
    snapshots: Snapshots,
    scrubber: Scrubber,
    model: Model,
    /// The offset of the last frame in the last segment.
    last_frame: u64,
}

fn running() -> Running {
    let (disk, data_dir) = (MemoryDisk::new(), Path::new("/data"));
    let identity = DirectoryIdentity::create(&disk, data_dir, 7, MemberId(1), None).unwrap();
    let mut wal = create(&disk).unwrap();
    identity.save(&disk, &options().dir).unwrap();
    let (mut model, mut index) = (Model::default(), 2);
    while wal.closed.len() < 2 {
        wal.append(&[append(1, index..index + 1)]).unwrap();
        model = model.with(&append(1, index..index + 1));
        index += 1;
    }
    // A new leader overwrites most entries, so that the log ends at entry 5.
    let last_frame = wal.active.tail_offset();
    wal.append(&[append(2, 5..6)]).unwrap();
    let snapshots = Snapshots::open(Arc::new(disk.clone()), data_dir).unwrap();
    write_snapshot(&snapshots, SNAPSHOT);
    let scrubber = Scrubber::new(&wal, identity);
    scrubber.verify(SNAPSHOT).unwrap();
    Running { disk, wal, snapshots, scrubber, model: model.with(&append(2, 5..6)), last_frame }
}

fn write_snapshot(snapshots: &Snapshots, LogPosition { index, term }: LogPosition) {
    let meta = Meta { index, term, ..Meta::bootstrap(&initial_members()) };
    snapshots.write(&meta, |out| out.write_all(&[7; 1000])).unwrap();
}

#[test]
fn scrubber_names_each_bad_or_missing_file() {
    let Running { snapshots, last_frame, .. } = running();
    for (path, offset) in [
        ("/data/identity".into(), 45),
        ("/data/wal/identity".into(), 45),
        (snapshots.path(position(4, 1)), 30),
        (snapshots.path(position(4, 1)), 900),
        (segment_path(1), 24),
        (segment_path(1), 512),
        (segment_path(2), HEADER_BYTES + 30),
        (segment_path(3), last_frame),
        (segment_path(3), last_frame + 30),
    ] {
        for fault in ["flipped", "truncated", "missing"] {
            let Running { disk, scrubber, .. } = running();
            match fault {
                "flipped" => disk.flip(&path, 8 * offset),
                "truncated" => disk.set_content(&path, disk.content(&path).unwrap()[..offset as usize].to_vec()),
                _ => disk.remove(&path).unwrap(),
            }
            let bad_content = disk.content(&path);
            let error = scrubber.verify(SNAPSHOT).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(path.to_str().unwrap()), "{path:?} {fault} at {offset}: {error}");
            assert_eq!(scrubber.verify(SNAPSHOT).is_ok(), path.ends_with("identity"), "only that file is rewritten");
            assert!(copies(&disk) == Vec::from_iter(bad_content), "{path:?} {fault} is set aside once");
        }
    }
}

#[test]
fn last_frame_is_lost_with_an_older_copy_of_its_segment() {
    let Running { disk, mut wal, scrubber, .. } = running();
    let path = segment_path(3);
    let older = disk.content(&path).unwrap();
    wal.append(&[append(2, 6..7)]).unwrap();
    assert!(wal.active.header.id == 3 && !scrubber.is_last_frame_lost());
    disk.set_content(&path, older);
    assert!(scrubber.is_last_frame_lost());
    disk.remove(&path).unwrap();
    assert!(scrubber.is_last_frame_lost());
}

#[test]
fn start_leaves_a_copy_on_write_segment() {
    let Running { disk, model, .. } = running();
    disk.set_copy_on_write();
    for (capacity_bytes, active) in [(Some(disk.used_bytes()), 3), (None, 4), (None, 5)] {
        disk.crash(&mut || false);
        disk.set_capacity(capacity_bytes);
        let (wal, recovered) = open(&disk).unwrap();
        assert_eq!((wal.active.header.id, &Model::from(&recovered)), (active, &model));
    }
}

/// Returns the content of the bad files that were set aside.
fn copies(disk: &MemoryDisk) -> Vec<Vec<u8>> {
    let dir = Path::new("/data/set-aside-corrupt");
    disk.list(dir).unwrap().iter().map(|name| disk.content(&dir.join(name)).unwrap()).collect()
}

#[test]
fn scrubber_sets_all_bad_files_aside_durably() {
    let Running { disk, snapshots, scrubber, last_frame, .. } = running();
    let faults = [
        ("/data/identity".into(), 45),
        (snapshots.path(position(4, 1)), 900),
        (segment_path(2), HEADER_BYTES + 30),
        (segment_path(3), last_frame + 30),
    ];
    let mut bad_contents = Vec::new();
    for (path, offset) in &faults {
        disk.flip(path, 8 * offset);
        bad_contents.push(disk.content(path).unwrap());
    }
    assert!(matches!(scrubber.verify(SNAPSHOT), Err(ScrubError::Repairable(_))));
    disk.crash(&mut || false);
    assert_eq!(copies(&disk).len(), faults.len());
    assert!(bad_contents.iter().all(|content| copies(&disk).contains(content)));
}

#[test]
fn bad_file_without_room_for_a_copy_is_kept() {
    let Running { disk, scrubber, .. } = running();
    let identity = Path::new("/data/identity");
    disk.flip(identity, 8 * 45);
    let bad_content = disk.content(identity);
    disk.set_capacity(Some(disk.used_bytes() + 200));
    assert!(matches!(scrubber.verify(SNAPSHOT), Err(ScrubError::NotSetAside { .. })));
    assert_eq!(disk.content(identity), bad_content);
    disk.set_capacity(None);
    assert!(matches!(scrubber.verify(SNAPSHOT), Err(ScrubError::Repairable(_))));
}

#[test]
fn copy_needs_no_room_for_zeros() {
    let (disk, path) = (MemoryDisk::new(), Path::new("/data/mostly-zeros"));
    disk.set_content(path, [vec![7; 100], vec![0; 1 << 20]].concat());
    // The memory disk has no sparse files, so the copy itself takes the full size.
    disk.set_capacity(Some(disk.used_bytes() + (3 << 19)));
    let copy = crate::set_aside::keep_copy(&disk, "/data".as_ref(), path).unwrap().unwrap();
    assert!(disk.content(&copy) == disk.content(path));
}

#[test]
fn scrubber_leaves_a_foreign_identity_alone() {
    for dir in [Path::new("/data"), &options().dir] {
        let Running { disk, scrubber, .. } = running();
        let foreign = DirectoryIdentity { directory_id: 99, ..DirectoryIdentity::default() };
        foreign.save(&disk, dir).unwrap();
        assert!(matches!(scrubber.verify(SNAPSHOT), Err(ScrubError::Inconclusive(Error::ForeignFiles { .. }))));
        assert_eq!(DirectoryIdentity::load(&disk, dir).unwrap(), Some(foreign));
    }
}

#[test]
fn scrubber_ignores_released_files_and_old_frames() {
    let Running { mut wal, snapshots, scrubber, .. } = running();
    write_snapshot(&snapshots, position(5, 2));
    snapshots.remove(&[SNAPSHOT]).unwrap();
    for index in 6..50 {
        wal.append(&[append(2, index..index + 1)]).unwrap();
        wal.compact(position(index, 2)).unwrap();
        scrubber.verify(SNAPSHOT).unwrap();
    }
}

#[test]
fn crash_while_retiring_segments_loses_nothing() {
    for step in 0.. {
        for seed in 0..8 {
            let Running { disk, mut wal, model, .. } = running();
            disk.stop_at(disk.operations() + step);
            let result = wal.retire_segments().and_then(|()| wal.compact(position(5, 2)));
            let mut random = Random::new(seed);
            disk.heal();
            disk.crash(&mut || random.below(7) < seed);
            let (_, recovered) = open(&disk).unwrap_or_else(|error| panic!("step {step}, seed {seed}: {error}"));
            let base = recovered.compacted.unwrap_or(BOOTSTRAP);
            assert_eq!(Model::from(&recovered), model.above(base.index), "step {step}, seed {seed}");
            if result.is_ok() {
                assert_eq!((base.index, recovered.segments), (5, 1));
                return;
            }
        }
    }
}

#[test]
fn retiring_on_a_full_disk_keeps_the_log_running() {
    let Running { disk, mut wal, model, .. } = running();
    wal.prepare_spare().unwrap();
    let files = disk.list(&options().dir).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    wal.retire_segments().unwrap();
    assert_eq!(disk.list(&options().dir).unwrap(), files);
    wal.append(&[append(2, 6..7)]).unwrap();
    assert_eq!(Model::from(&open(&disk).unwrap().1), model.with(&append(2, 6..7)));
}

#[test]
fn retiring_and_compacting_repairs_a_lost_segment() {
    for missing in 1..=3 {
        let Running { disk, mut wal, scrubber, model, .. } = running();
        disk.remove(&segment_path(missing)).unwrap();
        wal.retire_segments().unwrap();
        wal.append(&[append(2, 6..7)]).unwrap();
        wal.compact(position(5, 2)).unwrap();
        scrubber.verify(SNAPSHOT).unwrap();
        assert_eq!(segment::ids(&disk, &options().dir).unwrap(), [4]);
        assert_eq!(disk.size(&options().dir.join("spare")).unwrap(), None, "no retired file is recycled");
        assert_eq!(Model::from(&open(&disk).unwrap().1), model.with(&append(2, 6..7)).above(5));
    }
}

#[test]
fn retiring_replaces_a_recycled_spare() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    let has_entry = || disk.files().values().any(|bytes| bytes.windows(6).any(|text| text == b"2/22/2"));
    (2..30).for_each(|index| wal.append(&[append(2, index..index + 1)]).unwrap());
    wal.compact(position(29, 2)).unwrap();
    assert!(has_entry(), "the spare has the old entries");

    wal.retire_segments().unwrap();
    assert!(!has_entry() && !wal.has_retired_files());
    disk.set_capacity(Some(disk.used_bytes()));
    wal.retire_segments().unwrap();
    assert!(wal.has_retired_files(), "there is no space for new files");
}

#[test]
fn retired_segments_remain_until_a_compaction() {
    let Running { mut wal, .. } = running();
    wal.retire_segments().unwrap();
    assert!(wal.has_retired_files());
    wal.compact(position(5, 2)).unwrap();
    assert!(!wal.has_retired_files());
}

/// A disk error prevents the new spare, but not the new segment.
#[test]
fn old_spare_counts_as_a_retired_file() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    (2..30).for_each(|index| wal.append(&[append(2, index..index + 1)]).unwrap());
    wal.compact(position(29, 2)).unwrap();

    disk.fail_at(disk.operations());
    wal.retire_segments().unwrap();
    assert!(wal.closed.is_empty() && wal.has_retired_files());
    wal.retire_segments().unwrap();
    assert!(!wal.has_retired_files());
}

/// The only checkpoint is in a closed segment whose entries are all compacted or overwritten. On a
/// full disk, no new segment can take over that checkpoint.
#[test]
fn retiring_on_a_full_disk_keeps_the_checkpoint() {
    let Running { disk, mut wal, model, .. } = running();
    wal.compact(position(5, 2)).unwrap();
    let checkpoint_segment = wal.active.header.id;
    while wal.active.header.id == checkpoint_segment {
        wal.append(&[Append { hard_state: Some(model.hard_state.clone()), ..Append::default() }]).unwrap();
    }
    disk.set_capacity(Some(disk.used_bytes()));
    wal.retire_segments().unwrap();
    assert_eq!(Model::from(&open(&disk).unwrap().1), model.above(5));
}

#[test]
fn log_continues_after_its_spare_is_lost() {
    let Running { disk, mut wal, .. } = running();
    wal.prepare_spare().unwrap();
    disk.remove(&options().dir.join("spare")).unwrap();
    (6..20).for_each(|index| wal.append(&[append(2, index..index + 1)]).unwrap());
    assert_eq!(open(&disk).unwrap().1.entries.last(), Some(19));
}
