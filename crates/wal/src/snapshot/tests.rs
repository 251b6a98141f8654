//! A crash, an error or a full disk at any operation leaves complete snapshots only. Corrupt,
//! renamed and incomplete files are rejected.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_cluster::{LogPosition, Member, MemberId, PeerUrl, Process};

use super::format::{BLOCK_BYTES_MAX, SnapshotWriter};
use super::synced_appender::SyncedAppender;
use super::{Incoming, Meta, SnapshotReader, Snapshots, Trailer};
use crate::Error;
use crate::disk::{Disk, DiskError, DiskFile, RealDisk};
use crate::testing::MemoryDisk;
use crate::tests::position;

const DATA: &str = "/data";

fn open(disk: &MemoryDisk) -> Snapshots {
    Snapshots::open(Arc::new(disk.clone()), Path::new(DATA)).unwrap()
}

fn path(index: u64, term: u64) -> PathBuf {
    format!("{DATA}/snap/{term:016x}-{index:016x}.snap").into()
}

fn process(directory_id: u64) -> Process {
    Process { directory_id, ..Process::default() }
}

fn meta(index: u64, term: u64) -> Meta {
    let member = |id| Member { id, urls: vec![PeerUrl::parse(&format!("http://a:{id}")).unwrap()] };
    Meta {
        index,
        term,
        voters: vec![MemberId(1), MemberId(2)],
        learners: vec![MemberId(4)],
        members: vec![member(MemberId(1)), member(MemberId(2)), member(MemberId(4))],
        initial_members: vec![member(MemberId(1))],
        processes: [(MemberId(1), process(77)), (MemberId(2), process(u64::MAX))].into(),
        command_format: 3,
        removed: [MemberId(3)].into(),
        ..Meta::default()
    }
}

/// Returns snapshot data that contains its index.
fn data(index: u64) -> Vec<u8> {
    format!("state at {index} ").repeat(20).into_bytes()
}

fn write(snapshots: &Snapshots, index: u64, term: u64) -> Result<u64, Error> {
    snapshots.write(&meta(index, term), |out| out.write_all(&data(index)))
}

fn read(snapshots: &Snapshots, index: u64, term: u64) -> Result<Vec<u8>, String> {
    let (found, mut data) = snapshots.read(LogPosition { index, term }).map_err(|error| error.to_string())?;
    assert_eq!(found, meta(index, term));
    let mut bytes = Vec::new();
    data.read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    Ok(bytes)
}

/// A log sync may have to wait for a snapshot sync.
#[test]
fn large_snapshot_is_synced_incrementally() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    let before = disk.syncs();
    let megabyte = vec![7; 1 << 20];
    snapshots.write(&meta(5, 1), |out| (0..4).try_for_each(|_| out.write_all(&megabyte))).unwrap();
    assert_eq!(disk.syncs() - before, 5, "one for every MiB, and one for the rest");
}

fn receive(snapshots: &Snapshots, file: &[u8]) -> Result<Meta, Error> {
    let mut incoming = snapshots.receive()?;
    for chunk in file.chunks(100) {
        incoming.write(chunk)?;
    }
    incoming.finish()
}

fn unfinished(disk: &MemoryDisk) -> usize {
    disk.list(Path::new("/data/snap")).unwrap().iter().filter(|name| name.ends_with(".new")).count()
}

/// Returns the bytes of a snapshot file, as another member sends them.
fn file_of(index: u64, term: u64) -> Vec<u8> {
    let disk = MemoryDisk::new();
    write(&open(&disk), index, term).unwrap();
    disk.content(&path(index, term)).unwrap()
}

#[test]
fn snapshot_encoding_matches_golden_bytes() {
    let disk = MemoryDisk::new();
    let mut out = SyncedAppender::new(disk.create(Path::new("/file")).unwrap());
    let meta = Meta {
        voters: vec![MemberId(1)],
        processes: [(MemberId(1), process(7))].into(),
        ..Meta { index: 3, term: 2, ..Meta::default() }
    };
    let mut writer = SnapshotWriter::begin(&mut out, &meta, 0x5a17).unwrap();
    let result = writer.write_all(b"image");
    writer.end(result).unwrap();
    let bytes = disk.content(Path::new("/file")).unwrap();
    let text = bytes.escape_ascii().to_string();
    assert_eq!(text, GOLDEN, "the format changed: describe it in docs/design/formats.md");
}

const GOLDEN: &str = concat!(
    r"raftkvS\n\x06\x00\x00\x00\x17Z\x00\x00\x00\x00\x00\x00l\x01\x00\x00a\x03m\x89",
    r#"{\"index\":3,\"term\":2,\"log_hash\":0,"#,
    r#"\"cluster_id\":null,\"voters\":[1],\"voters_outgoing\":[],\"learners\":[],"#,
    r#"\"learners_next\":[],\"auto_leave\":false,\"members\":[],\"initial_members\":[],"#,
    r#"\"processes\":{\"1\":{\"directory_id\":7,\"boot\":0,\"name\":\"\",\"client_urls\":[],\"command_format\":0}},"#,
    r#"\"command_format\":0,\"learner_reasons\":{},\"removed\":[],\"replaced\":[],\"term_hashes\":[],"#,
    r#"\"is_local\":false}"#,
    r"\x05\x00\x00\x00L\xb5\\\xecimage",
    r#"\x00\x00\x00\x00\x0cU\x1d\"\x05\x00\x00\x00\x00\x00\x00\x00\xbe\xfc\xfb\x95"#,
);

#[test]
fn snapshot_of_any_size_is_read_back() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    for size in [
        0,
        1,
        BLOCK_BYTES_MAX.get() - 1,
        BLOCK_BYTES_MAX.get(),
        BLOCK_BYTES_MAX.get() + 1,
        3 * BLOCK_BYTES_MAX.get() + 7,
    ] {
        let bytes: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
        let written =
            snapshots.write(&meta(5, 1), |out| bytes.chunks(70_001).try_for_each(|chunk| out.write_all(chunk)));
        assert_eq!(disk.size(&path(5, 1)).unwrap(), Some(written.unwrap()));
        assert_eq!(
            snapshots.read(LogPosition { index: 5, term: 1 }).unwrap().1.size_bytes(),
            disk.size(&path(5, 1)).unwrap().unwrap()
        );
        assert!(read(&snapshots, 5, 1).unwrap() == bytes, "{size} bytes");
        let received = receive(&open(&MemoryDisk::new()), &disk.content(&path(5, 1)).unwrap()).unwrap();
        assert_eq!(received, meta(5, 1));
    }
    assert_eq!(snapshots.list().unwrap(), [position(5, 1)], "each snapshot replaced the earlier one");
}

#[test]
fn corrupt_snapshot_is_rejected_by_read_and_receive() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    let whole = file_of(5, 1);
    let assert_rejected = |bytes: Vec<u8>, case: &str| {
        let error = receive(&snapshots, &bytes).unwrap_err();
        assert!(matches!(error, Error::IncomingCorrupt { .. }), "{case}: {error}");
        assert_eq!(unfinished(&disk), 0, "{case}");
        disk.set_content(&path(5, 1), bytes);
        let error = read(&snapshots, 5, 1).unwrap_err();
        assert!(error.contains(".snap is corrupt at byte "), "{case}: {error}");
        disk.remove(&path(5, 1)).unwrap();
    };
    for at in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[at] ^= 1 << (at % 8);
        assert_rejected(flipped, &format!("flipped at {at}"));
        assert_rejected(whole[..at].to_vec(), &format!("cut at {at}"));
    }
    assert_rejected([&whole[..], &[0]].concat(), "one byte appended");
    receive(&snapshots, &whole).unwrap();
    assert_eq!(read(&snapshots, 5, 1).unwrap(), data(5));
}

fn assert_corrupt_at(file: &[u8], at: usize, reason: &str) {
    match receive(&open(&MemoryDisk::new()), file) {
        Err(Error::IncomingCorrupt { offset, why }) => assert_eq!((offset, why.as_str()), (at as u64, reason)),
        result => panic!("{reason}: {result:?}"),
    }
}

#[test]
fn length_above_its_limit_is_rejected_unread() {
    let whole = file_of(5, 1);
    let block_at = whole.len() - 20 - data(5).len() - 8;
    for (at, max, reason) in
        [(20, 4u32 << 20, "the metadata is too long"), (block_at, 256 << 10, "a block is too long")]
    {
        let mut file = whole.clone();
        file[at..at + 4].copy_from_slice(&max.to_le_bytes());
        assert_corrupt_at(&file, file.len(), "the file is truncated");
        file[at..at + 4].copy_from_slice(&(max + 1).to_le_bytes());
        assert_corrupt_at(&file, at, reason);
    }
}

#[test]
fn metadata_is_written_up_to_4_mib() {
    let name_bytes_max = (4 << 20) - serde_json::to_vec(&meta(5, 1)).unwrap().len();
    let send = |name_bytes: usize| {
        let mut large = meta(5, 1);
        large.processes.get_mut(&MemberId(1)).unwrap().profile.name = "n".repeat(name_bytes);
        super::send(&large, 7, &mut std::io::sink(), |_| Ok(()))
    };
    send(name_bytes_max).unwrap();
    let error = send(name_bytes_max + 1).unwrap_err().to_string();
    assert!(error.ends_with("has 4194305 bytes, but the limit is 4194304"), "{error}");
}

#[test]
fn only_the_expected_trailer_may_follow_the_end() {
    let mut file = file_of(5, 1);
    let end = file.len();
    let trailer = Trailer::Optional(|snapshot_bytes| snapshot_bytes / 2);
    for trailing_bytes in [0, 1, end / 2 - 1, end / 2, end / 2 + 1, end] {
        file.resize(end + trailing_bytes, 0);
        let opened = SnapshotReader::open_stream(std::io::Cursor::new(file.clone()), file.len() as u64, trailer);
        let verified = opened.and_then(|(_, reader)| reader.verify());
        assert_eq!(verified.is_ok(), [0, end / 2].contains(&trailing_bytes), "{trailing_bytes}: {verified:?}");
        if trailing_bytes > 0 {
            // A peer sends no trailer.
            assert_corrupt_at(&file, end, "the file has missing or extra bytes after its end block");
        }
    }
}

/// Both files have the same salt, so each block's own checksum is valid.
#[test]
fn end_block_of_other_data_is_rejected() {
    let file = |bytes: &[u8]| {
        let mut file: Vec<u8> = Vec::new();
        super::send(&meta(5, 1), 7, &mut file, |out| out.write_all(bytes)).unwrap();
        file
    };
    let (mut mixed, other) = (file(b"one"), file(b"two"));
    let end_at = mixed.len() - 20;
    mixed[end_at..].copy_from_slice(&other[end_at..]);
    assert_corrupt_at(&mixed, end_at, "the end block does not match the data before it");
}

#[test]
fn ignored_disk_error_still_fails_the_snapshot() {
    let disk = MemoryDisk::new();
    let written = open(&disk).write(&meta(5, 1), |out| {
        disk.fail_at(disk.operations());
        let error = out.write_all(&vec![7; BLOCK_BYTES_MAX.get()]).unwrap_err();
        assert_eq!(error.to_string(), "cannot write /data/snap/0.new: input/output error (injected)");
        let error = out.write_all(b"more").unwrap_err();
        assert_eq!(error.to_string(), "an earlier write to the snapshot failed");
        out.flush()
    });
    assert!(matches!(written, Err(Error::Disk(_))), "{written:?}");
}

#[test]
fn remove_is_durable_and_ignores_missing_files() {
    let disk = before();
    open(&disk).remove(&[position(5, 2), position(20, 2)]).unwrap();
    disk.crash(&mut || false);
    assert_eq!(open(&disk).list().unwrap(), [position(10, 2)]);
}

#[test]
fn moved_or_foreign_blocks_are_rejected() {
    let bytes: Vec<u8> = (0..2 * BLOCK_BYTES_MAX.get()).map(|at| (at % 253) as u8).collect();
    let file = |seed| {
        let disk = MemoryDisk::seeded(seed);
        open(&disk).write(&meta(5, 1), |out| out.write_all(&bytes)).unwrap();
        disk.content(&path(5, 1)).unwrap()
    };
    let (whole, other) = (file(1), file(2));
    // The end block is 20 bytes long. Both data blocks have an 8-byte header.
    let block = 8 + BLOCK_BYTES_MAX.get();
    let start = whole.len() - 20 - 2 * block;
    let (front, first, second, end) = (
        &whole[..start],
        &whole[start..start + block],
        &whole[start + block..start + 2 * block],
        &whole[start + 2 * block..],
    );
    let disk = MemoryDisk::new();
    receive(&open(&disk), &[front, first, second, end].concat()).unwrap();
    for moved in [
        [front, second, first, end].concat(),
        [front, first, first, end].concat(),
        [front, first, end].concat(),
        [front, &other[start..]].concat(),
        [front, first, &other[start + block..]].concat(),
    ] {
        receive(&open(&disk), &moved).unwrap_err();
    }
}

#[test]
fn other_format_and_invalid_meta_are_rejected() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    let mut other = file_of(5, 1);
    set_version(&mut other, 9);
    disk.set_content(&path(5, 1), other);
    assert!(matches!(snapshots.newest(position(1, 1), 9, |_| Some(1)), Err(Error::OtherFormat { version: 9, .. })));

    for wrong in [
        Meta { index: 0, ..meta(5, 1) },
        Meta { term: 0, ..meta(5, 1) },
        Meta { voters_outgoing: vec![MemberId(4)], ..meta(5, 1) },
        Meta { voters: vec![], ..meta(5, 1) },
        Meta { voters: vec![MemberId(0)], ..meta(5, 1) },
        Meta { learners: vec![MemberId(2)], ..meta(5, 1) },
        Meta { learners_next: vec![MemberId(9)], ..meta(5, 1) },
    ] {
        let error = snapshots.write(&wrong, |_| Ok(())).unwrap_err().to_string();
        assert!(error.contains("snapshot"), "{error}");
    }
    disk.set_content(&path(6, 1), file_of(5, 1));
    assert!(read(&snapshots, 6, 1).unwrap_err().contains("renamed"));
}

fn set_version(file: &mut [u8], version: u8) {
    file[8] = version;
    let end = 28 + u32::from_le_bytes(file[20..24].try_into().unwrap()) as usize;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&file[..24]), &file[28..end]);
    file[24..28].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn failed_data_writer_leaves_no_snapshot() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    let error = snapshots.write(&meta(5, 1), |_| Err(std::io::Error::other("no"))).unwrap_err().to_string();
    assert_eq!(error, "no");
    drop(snapshots.receive().unwrap());
    assert_eq!((unfinished(&disk), snapshots.list().unwrap()), (0, vec![]));
}

/// The caller deletes the previous snapshot as soon as the write has succeeded.
#[test]
fn snapshot_corrupted_by_the_disk_is_not_kept() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    let written = snapshots.write(&meta(5, 1), |out| {
        disk.flip(Path::new("/data/snap/0.new"), 8 * 50);
        out.write_all(&data(5))
    });
    assert!(matches!(written, Err(Error::Corrupt { .. })), "{written:?}");
    assert_eq!((snapshots.list().unwrap(), unfinished(&disk)), (Vec::new(), 0));
}

/// The header and the first blocks are intact, so only a read of the whole file finds the damage.
#[test]
fn snapshot_with_a_corrupt_late_block_is_not_kept() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    write(&snapshots, 5, 1).unwrap();
    let written = snapshots.write(&meta(9, 1), |out| {
        out.write_all(&vec![7; 4 * BLOCK_BYTES_MAX.get()])?;
        let file = Path::new("/data/snap/1.new");
        disk.flip(file, 8 * (disk.size(file).unwrap().unwrap() - 1));
        Ok(())
    });
    let is_late = |offset| offset > 2 * BLOCK_BYTES_MAX.get() as u64;
    assert!(matches!(written, Err(Error::Corrupt { offset, .. }) if is_late(offset)), "{written:?}");
    assert_eq!((snapshots.list().unwrap(), unfinished(&disk)), (vec![position(5, 1)], 0));
}

#[test]
fn newest_returns_the_newest_snapshot_in_the_log() {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    let terms = |index: u64| (index <= 40).then_some(1 + index / 20);
    assert_eq!(snapshots.newest(position(1, 1), 40, terms).unwrap(), None, "the log contains the whole state");
    for (index, term) in [(10, 1), (20, 2), (30, 2), (31, 9), (50, 3)] {
        write(&snapshots, index, term).unwrap();
    }
    let newest = |base, last| snapshots.newest(base, last, terms).map(|found| found.map(|meta| meta.index));
    // Snapshot 50 is after the end of the log. Snapshot 31 has a term that this log does not have.
    assert_eq!(newest(position(1, 1), 40).unwrap(), Some(30));
    assert_eq!(newest(position(25, 2), 29).unwrap_err().to_string().split(" holds no").next(), Some("/data/snap"));
    assert_eq!(newest(position(30, 2), 30).unwrap(), Some(30), "the snapshot at the base of the log");
    assert!(newest(position(30, 1), 30).is_err());

    disk.flip(&path(30, 2), 8 * 400);
    assert_eq!(newest(position(1, 1), 40).unwrap(), Some(20), "the next older snapshot");
    assert_eq!(newest(position(20, 2), 40).unwrap(), Some(20));
    let error = newest(position(21, 2), 40).unwrap_err().to_string();
    assert!(error.starts_with(path(30, 2).to_str().unwrap()) && error.contains("is corrupt"), "{error}");
    disk.flip(&path(20, 2), 8 * 400);
    disk.flip(&path(10, 1), 8 * 400);
    assert_eq!(newest(position(1, 1), 40).unwrap(), None, "the log still contains the whole state");
}

#[test]
fn local_snapshot_reveals_lost_entries() {
    let snapshots = open(&MemoryDisk::new());
    snapshots.write(&Meta { is_local: true, ..meta(30, 2) }, |_| Ok(())).unwrap();
    write(&snapshots, 50, 3).unwrap();
    for (last, term) in [(29, 2), (40, 1)] {
        let found = snapshots.newest(position(1, 1), last, |index| (index <= last).then_some(term));
        assert!(matches!(found, Err(Error::LogBehindSnapshot { index: 30, .. })), "{found:?}");
    }
    assert_eq!(snapshots.newest(position(1, 1), 30, |_| Some(2)).unwrap().unwrap().index, 30);
    assert_eq!(snapshots.newest(position(50, 3), 50, |_| None).unwrap().unwrap().index, 50);
}

#[test]
fn purge_keeps_the_snapshot_that_the_log_needs() {
    for (keep, needed_from, left) in [
        (1, 30, &[30, 50][..]),
        (2, 30, &[20, 30, 50]),
        (0, 50, &[50]),
        (1, 35, &[30, 50]),
        (9, 50, &[10, 20, 30, 50]),
        (1, 5, &[10, 20, 30, 50]),
        (1, u64::MAX, &[50]),
    ] {
        let disk = MemoryDisk::new();
        let snapshots = open(&disk);
        for index in [10, 20, 30, 50] {
            write(&snapshots, index, 1).unwrap();
        }
        snapshots.purge(keep, needed_from).unwrap();
        disk.crash(&mut || false);
        let indexes: Vec<u64> = open(&disk).list().unwrap().iter().map(|snapshot| snapshot.index).collect();
        assert_eq!(indexes, left, "keep {keep}, needed from {needed_from}");
    }
}

/// A disk on which another purge runs just before each removal.
struct RacingDisk(MemoryDisk);

impl Disk for RacingDisk {
    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        Snapshots::open_read_only(Arc::new(self.0.clone()), Path::new(DATA)).purge(1, 20).unwrap();
        self.0.remove(path)
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, DiskError> {
        self.0.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError> {
        self.0.sync_dir(dir)
    }

    fn create_dir(&self, dir: &Path) -> Result<(), DiskError> {
        self.0.create_dir(dir)
    }

    fn open(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        self.0.open(path)
    }

    fn create(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        self.0.create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        self.0.rename(from, to)
    }

    fn size(&self, path: &Path) -> Result<Option<u64>, DiskError> {
        self.0.size(path)
    }

    fn free_bytes(&self, dir: &Path) -> Result<u64, DiskError> {
        self.0.free_bytes(dir)
    }

    fn random(&self) -> Result<u64, getrandom::Error> {
        self.0.random()
    }
}

/// The node purges after taking a snapshot and when space is short, and both can happen at once. An
/// error would make the node treat its new snapshot as failed.
#[test]
fn purge_succeeds_during_another_purge() {
    let snapshots = Snapshots::open(Arc::new(RacingDisk(before())), Path::new(DATA)).unwrap();
    snapshots.purge(1, 20).unwrap();
    assert_eq!(snapshots.list().unwrap(), [position(20, 2)]);
}

type Operation = fn(&Snapshots) -> Result<(), Error>;

/// Operations on a directory with the snapshots 10 and 20.
const OPERATIONS: [(&str, Operation); 4] = [
    ("write", |snapshots| write(snapshots, 30, 2).map(drop)),
    ("write again", |snapshots| write(snapshots, 20, 2).map(drop)),
    ("receive", |snapshots| receive(snapshots, &file_of(30, 2)).map(drop)),
    ("purge", |snapshots| snapshots.purge(1, 20)),
];

/// Returns a disk with the snapshots 10 and 20.
fn before() -> MemoryDisk {
    let disk = MemoryDisk::new();
    let snapshots = open(&disk);
    write(&snapshots, 10, 2).unwrap();
    write(&snapshots, 20, 2).unwrap();
    disk
}

/// Checks that the directory has the snapshots from before or after the operation, and that all are
/// complete.
fn check(disk: &MemoryDisk, done: bool, operation: &str, case: &str) {
    let snapshots = Snapshots::open(Arc::new(disk.clone()), Path::new(DATA)).unwrap();
    assert_eq!(unfinished(disk), 0, "{case}");
    let found: Vec<u64> = snapshots.list().unwrap().iter().map(|snapshot| snapshot.index).collect();
    let (old, new): (&[u64], &[u64]) = match operation {
        "purge" => (&[10, 20], &[20]),
        "write again" => (&[10, 20], &[10, 20]),
        _ => (&[10, 20], &[10, 20, 30]),
    };
    assert!(found == new || (!done && found == old), "{case}: {found:?}");
    for index in found {
        assert_eq!(read(&snapshots, index, 2), Ok(data(index)), "{case}");
    }
    write(&snapshots, 40, 2).unwrap_or_else(|error| panic!("{case}, next snapshot: {error}"));
}

#[test]
fn power_failure_leaves_only_complete_snapshots() {
    for (name, operation) in OPERATIONS {
        for stop in 0.. {
            let mut done = false;
            for seed in 0..6u64 {
                let disk = before();
                let snapshots = open(&disk);
                disk.stop_at(disk.operations() + stop);
                done = operation(&snapshots).is_ok();
                let mut random = stop * 7 + seed;
                disk.crash(&mut || match seed {
                    0 => false,
                    1 => true,
                    _ => {
                        random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
                        random >> 63 == 0
                    }
                });
                check(&disk, done, name, &format!("{name}, stopped at operation {stop}, seed {seed}"));
            }
            if done {
                assert!(stop > 2, "{name} has {stop} operations");
                break;
            }
        }
    }
}

#[test]
fn disk_error_leaves_only_complete_snapshots() {
    for (name, operation) in OPERATIONS {
        for fail in 0.. {
            let disk = before();
            let snapshots = open(&disk);
            disk.fail_at(disk.operations() + fail);
            let result = operation(&snapshots);
            let done = result.is_ok();
            assert!(done || matches!(result, Err(Error::Disk(_))), "{name}: {result:?}");
            assert!(done || fail == 0 || unfinished(&disk) == 0, "{name}, failed at operation {fail}");
            disk.fail_at(u64::MAX);
            check(&disk, done, name, &format!("{name}, failed at operation {fail}"));
            if done {
                break;
            }
        }
    }
}

/// After a failed sync, the data is still readable from the page cache, so verification would prove
/// nothing.
#[test]
fn incoming_snapshot_with_failed_write_is_rejected() {
    let disk = MemoryDisk::new();
    let mut incoming = open(&disk).receive().unwrap();
    disk.fail_at(disk.operations());
    incoming.write(&file_of(5, 1)).unwrap_err();
    disk.fail_at(u64::MAX);
    assert!(matches!(incoming.finish(), Err(Error::IncomingCorrupt { .. })));
    assert_eq!((unfinished(&disk), disk.list(Path::new("/data/snap")).unwrap().len()), (0, 0));
}

#[test]
fn full_disk_leaves_no_unfinished_snapshot() {
    let used = 2 * file_of(10, 2).len() as u64;
    for (name, operation) in &OPERATIONS[..3] {
        for free_space in (0..used / 2).step_by(50) {
            let disk = before();
            let snapshots = open(&disk);
            disk.set_capacity(Some(used + free_space));
            let error = operation(&snapshots).unwrap_err();
            assert!(error.is_disk_full(), "{name}: {error}");
            assert_eq!(unfinished(&disk), 0, "{name}");
            disk.set_capacity(None);
            check(&disk, false, name, &format!("{name}, with {free_space} bytes left"));
        }
    }
}

#[test]
fn stream_to_full_disk_counts_each_byte_once() {
    struct Full;
    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(std::io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    match super::send(&meta(20, 3), 1, &mut Full, |out| out.write_all(&data(20))).unwrap_err() {
        Error::SnapshotTooLarge { needed_bytes, missing_bytes, .. } => assert_eq!(needed_bytes, missing_bytes),
        error => panic!("{error}"),
    }
}

#[test]
fn snapshot_on_full_disk_reports_missing_bytes() {
    let disk = before();
    disk.set_capacity(Some(disk.used_bytes() + (600 << 10)));
    let write = |out: &mut dyn Write| (0..1000).try_for_each(|_| out.write_all(&[7; 1 << 10]));
    match open(&disk).write(&meta(20, 3), write).unwrap_err() {
        Error::SnapshotTooLarge { needed_bytes, missing_bytes, .. } => {
            assert_eq!((needed_bytes >> 10, missing_bytes >> 18), (1000, 1), "two blocks of 256 KiB fit");
        }
        error => panic!("{error}"),
    }
}

#[test]
fn snapshots_on_real_disk_are_purged_and_sent() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
    let snapshots = open();
    let bytes = vec![7; 9 << 20];
    for index in [5, 6, 7] {
        snapshots.write(&meta(index, 3), |out| out.write_all(&bytes)).unwrap();
    }
    std::fs::write(dir.path().join("snap/0.new"), "half").unwrap();
    snapshots.purge(2, 7).unwrap();
    let snapshots = open();
    assert_eq!(snapshots.list().unwrap(), [position(6, 3), position(7, 3)]);
    snapshots.purge(1, 9).unwrap();
    let mut incoming = snapshots.receive().unwrap();
    snapshots.send(&meta(7, 3), &mut ToIncoming(&mut incoming), |out| out.write_all(&bytes)).unwrap();
    assert_eq!(incoming.finish().unwrap(), meta(7, 3));
    assert_eq!(read(&snapshots, 7, 3).unwrap(), bytes);
    assert_eq!(snapshots.newest(position(7, 3), 7, |_| None).unwrap(), Some(meta(7, 3)));
}

struct ToIncoming<'a>(&'a mut Incoming);

impl Write for ToIncoming<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.write(bytes).map_err(std::io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
