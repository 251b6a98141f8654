//! Corrupts every byte of a small data directory and starts from it. Startup either recovers
//! exactly what was written, or fails with an error that names the file and the offset.
//!
//! The directory has three segments, two snapshots and an identity. Each file is truncated at every
//! byte, flipped at every byte, zeroed at every sector, removed, and replaced by an older version.
//!
//! Zeros at the end of the log, and an older version of its last segment, look like writes that
//! never happened. Recovery then keeps all earlier frames.

use std::io::Read;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftkv_cluster::MemberId;

use super::*;
use crate::identity::DirectoryIdentity;
use crate::snapshot::{Meta, Snapshots};

const DATA: &str = "/data";
const SECTOR_BYTES: usize = 512;
/// The short tests try one in this many truncations and bit flips. The sampled flips still reach
/// every four-byte field, and each of the eight bit positions in turn.
const SAMPLE_STEP: usize = 31;
/// The two snapshots. The log is compacted up to the first one.
const OLDER: LogPosition = position(4, 1);
const NEWER: LogPosition = position(10, 2);

/// A way to corrupt a file.
#[derive(Debug, Clone)]
enum Corruption {
    /// The file ends at this offset.
    Truncate(usize),
    /// A bit of this byte is flipped.
    Flip(usize, u8),
    /// A sector contains only zeros.
    Zero(Range<usize>),
    /// The file is missing.
    Remove,
    /// The file is replaced with an older version or with another file.
    Replace(&'static str),
}

impl Corruption {
    /// Returns the corrupt range of a file with `len` bytes, or `None` if the whole file is
    /// corrupt.
    fn range(&self, len: usize) -> Option<Range<usize>> {
        match self {
            Corruption::Truncate(at) => Some(*at..len),
            Corruption::Flip(at, _) => Some(*at..at + 1),
            Corruption::Zero(range) => Some(range.clone()),
            Corruption::Remove | Corruption::Replace(..) => None,
        }
    }
}

/// A frame of the log, and the content of the log before it.
struct Frame {
    segment: u64,
    range: Range<usize>,
    before: Model,
}

/// An intact data directory and its expected content.
struct Directory {
    disk: MemoryDisk,
    identity: DirectoryIdentity,
    frames: Vec<Frame>,
    model: Model,
    /// Contents that can replace a file.
    replacements: Vec<Replacement>,
}

/// Replacement content for a file: an older version of it, or the content of another file.
struct Replacement {
    path: PathBuf,
    what: &'static str,
    bytes: Vec<u8>,
    /// The content of the log, if this is a complete older version. Only the other members could
    /// notice that it is too old.
    log: Option<Model>,
}

impl Replacement {
    /// Replaces the file `path` with the current content of the file `from`.
    fn new(path: PathBuf, what: &'static str, disk: &MemoryDisk, from: &Path) -> Replacement {
        Replacement { path, what, bytes: disk.content(from).unwrap(), log: None }
    }
}

fn identity_path() -> PathBuf {
    Path::new(DATA).join("identity")
}

fn snapshot_path(LogPosition { index, term }: LogPosition) -> PathBuf {
    format!("{DATA}/snap/{term:016x}-{index:016x}.snap").into()
}

fn meta(LogPosition { index, term }: LogPosition) -> Meta {
    Meta { index, term, removed: [MemberId(9)].into(), ..Meta::bootstrap(&initial_members()) }
}

fn data(LogPosition { index, term }: LogPosition) -> Vec<u8> {
    format!("state at {index}, term {term} ").repeat(8).into_bytes()
}

fn snapshots(disk: &MemoryDisk) -> Result<Snapshots, Error> {
    Snapshots::open(Arc::new(disk.clone()), Path::new(DATA))
}

/// Creates the data directory. Its log contains all kinds of records, entries that replace others
/// in the same and in an earlier segment, a restart, and a compaction that keeps all segments.
fn directory() -> Directory {
    let disk = MemoryDisk::new();
    let identity = DirectoryIdentity::create(&disk, Path::new(DATA), 0xc1, MemberId(1), None).unwrap();
    let mut replacements =
        vec![Replacement::new(identity_path(), "before the log was created", &disk, &identity_path())];
    let mut wal = create(&disk).unwrap();
    let identity = identity.record_log(&disk, Path::new(DATA)).unwrap();
    let snapshots = snapshots(&disk).unwrap();
    let first = HEADER_BYTES as usize..wal.active.tail_offset() as usize;
    let mut frames = vec![Frame { segment: 1, range: first, before: Model::default() }];
    let mut model = Model::default();
    let appends = [
        append(1, 2..5),
        append(1, 5..8),
        append(2, 6..9),
        append(2, 9..12),
        append(3, 11..14),
        append(3, 14..16),
        append(4, 15..18),
        append(4, 18..21),
        append(5, 20..23),
        append(5, 23..24),
    ];
    for (nth, append) in appends.iter().enumerate() {
        let mut add_frame = |wal: &Wal, before: &Model| {
            let (segment, end) = (wal.active.header.id, wal.active.tail_offset() as usize);
            let previous = frames.last().filter(|frame| frame.segment == segment);
            let start = previous.map_or(HEADER_BYTES as usize, |frame| frame.range.end);
            frames.push(Frame { segment, range: start..end, before: before.clone() });
        };
        wal.append(std::slice::from_ref(append)).unwrap();
        add_frame(&wal, &model);
        model = model.with(append);
        if nth == 4 {
            snapshots.write(&meta(OLDER), |out| out.write_all(&data(OLDER))).unwrap();
            wal.compact(OLDER).unwrap();
            model = model.above(OLDER.index);
            add_frame(&wal, &model);
        }
        if nth == 6 {
            drop(wal);
            wal = open(&disk).unwrap().0;
            add_frame(&wal, &model);
        }
        if nth == 8 {
            let log = Some(model.clone());
            replacements.push(Replacement {
                log,
                ..Replacement::new(segment_path(3), "one frame earlier", &disk, &segment_path(3))
            });
        }
        if nth == 4 {
            replacements.push(Replacement::new(segment_path(2), "before it was full", &disk, &segment_path(2)));
        }
    }
    snapshots.write(&meta(NEWER), |out| out.write_all(&data(NEWER))).unwrap();
    replacements.push(Replacement::new(snapshot_path(NEWER), "the older snapshot", &disk, &snapshot_path(OLDER)));
    replacements.push(Replacement::new(segment_path(3), "the previous segment", &disk, &segment_path(2)));
    replacements.push(Replacement::new(segment_path(2), "the next segment", &disk, &segment_path(3)));
    assert_eq!((wal.closed.len(), wal.active.header.id), (2, 3), "three segments");
    assert!(frames.iter().filter(|frame| frame.segment == 3).count() >= 3, "several frames in the last");
    Directory { disk, identity, frames, model, replacements }
}

impl Directory {
    fn files(&self) -> Vec<PathBuf> {
        let segments = (1..=3).map(segment_path);
        segments.chain([identity_path(), snapshot_path(OLDER), snapshot_path(NEWER)]).collect()
    }

    fn replacement(&self, path: &Path, what: &str) -> &Replacement {
        self.replacements.iter().find(|replacement| replacement.path == path && replacement.what == what).unwrap()
    }

    /// Returns a copy of the disk with this corruption.
    fn corrupt(&self, path: &Path, corruption: &Corruption) -> MemoryDisk {
        let disk = self.disk.fork();
        let mut bytes = disk.content(path).unwrap();
        match corruption {
            Corruption::Truncate(at) => bytes.truncate(*at),
            Corruption::Flip(at, bit) => bytes[*at] ^= 1 << bit,
            Corruption::Zero(range) => bytes[range.clone()].fill(0),
            Corruption::Replace(what) => bytes.clone_from(&self.replacement(path, what).bytes),
            Corruption::Remove => {
                disk.remove(path).unwrap();
                return disk;
            }
        }
        disk.set_content(path, bytes);
        disk
    }

    fn segment_of(&self, path: &Path) -> Option<u64> {
        (1..=3).find(|id| segment_path(*id) == path)
    }

    fn frames_of(&self, segment: u64) -> impl Iterator<Item = &Frame> {
        self.frames.iter().filter(move |frame| frame.segment == segment)
    }

    /// Returns the content that a start may recover if the corruption looks like a torn write. This
    /// is possible if no frame follows the corruption. The content then ends before the first
    /// corrupt frame.
    fn content_if_torn(&self, path: &Path, corruption: &Corruption) -> Option<&Model> {
        let corrupt = match corruption {
            Corruption::Replace(what) => return self.replacement(path, what).log.as_ref(),
            Corruption::Truncate(_) | Corruption::Remove | Corruption::Flip(..) => return None,
            Corruption::Zero(range) => range,
        };
        let last = self.segment_of(path) == Some(3) && self.frames_of(3).all(|frame| frame.range.start < corrupt.end);
        self.frames_of(3).find(|frame| last && corrupt.start < frame.range.end).map(|frame| &frame.before)
    }

    /// Returns the offsets that an error may name, from the start of the corrupt frame to the end
    /// of the sector. A snapshot with a corrupt length looks truncated, so its error may name the
    /// end of the file.
    fn offsets(&self, path: &Path, corruption: &Corruption) -> Range<u64> {
        let len = self.disk.content(path).unwrap().len();
        let corrupt = corruption.range(len).expect("the corruption has a range");
        let Some(segment) = self.segment_of(path) else { return 0..len as u64 + 1 };
        let starts = self.frames_of(segment).map(|frame| frame.range.start).filter(|start| *start <= corrupt.start);
        starts.max().unwrap_or(0) as u64..corrupt.end.max(corrupt.start + 1).next_multiple_of(SECTOR_BYTES) as u64
    }

    /// Starts from a copy with this corruption and checks the result. Returns true if startup
    /// failed.
    fn is_rejected(&self, path: &Path, corruption: &Corruption) -> bool {
        let disk = self.corrupt(path, corruption);
        let case = || format!("{} with {corruption:?}", path.display());
        let started = catch_unwind(AssertUnwindSafe(|| start(&disk))).unwrap_or_else(|_| panic!("{}", case()));
        let (mut wal, started) = match started {
            Ok(started) => started,
            Err(error) => {
                self.check_error(path, corruption, &error, &case());
                return true;
            }
        };
        let is_torn = self.content_if_torn(path, corruption).is_some_and(|content| *content == started.log);
        assert!(started.log == self.model || is_torn, "{}: {:?}", case(), started.log);
        assert_eq!((started.identity, started.compacted), (self.identity.clone(), Some(OLDER)), "{}", case());
        assert_eq!(started.initial_members, initial_members(), "{}", case());
        let newest = if path == snapshot_path(NEWER) { [OLDER, NEWER] } else { [NEWER, NEWER] };
        let restored = started.meta.position();
        assert!(newest.contains(&restored), "{}: {:?}", case(), started.meta);
        assert_eq!((started.meta, started.data), (meta(restored), data(restored)), "{}", case());
        if is_torn {
            // The torn bytes are overwritten, even if the first frame of this start is shorter.
            drop(wal);
            let again = start(&disk).unwrap_or_else(|error| panic!("{}, second start: {error}", case()));
            wal = again.0;
            assert_eq!((&again.1.log, again.1.cut_bytes), (&started.log, 0), "{}, second start", case());
        }
        // The log accepts more appends.
        let last = *started.log.entries.keys().last().unwrap();
        let more = append(9, last + 1..last + 3);
        wal.append(std::slice::from_ref(&more)).unwrap_or_else(|error| panic!("{}, next append: {error}", case()));
        drop(wal);
        let again = start(&disk).unwrap_or_else(|error| panic!("{}, last start: {error}", case())).1;
        assert_eq!((again.log, again.cut_bytes), (started.log.with(&more), 0), "{}, last start", case());
        false
    }

    /// Checks that the error names the file and the offset of the corruption.
    fn check_error(&self, path: &Path, corruption: &Corruption, error: &Error, case: &str) {
        let text = error.to_string();
        assert!(error.mark() == Some(crate::mark::Mark::Corrupt) && !text.contains('\n'), "{case}: {text}");
        match (corruption, error) {
            // The log does not know the file name of a missing snapshot.
            (Corruption::Remove, Error::SnapshotMissing { dir, .. }) => assert_eq!(Some(dir.as_path()), path.parent()),
            (Corruption::Remove, _) => assert!(text.starts_with(path.to_str().unwrap()), "{case}: {text}"),
            (Corruption::Replace(_), _) => {
                assert!(text.contains(path.parent().unwrap().to_str().unwrap()), "{case}: {text}");
            }
            (_, Error::Corrupt { file, offset, .. }) => {
                assert_eq!(file, path, "{case}: {text}");
                let offsets = self.offsets(path, corruption);
                assert!(offsets.contains(offset), "{case}: {text}, not within {offsets:?}");
            }
            _ => panic!("{case}: {text}"),
        }
    }

    /// Returns all kinds of corruption to test on a file, with one in `step` truncations and flips.
    fn corruptions(&self, path: &Path, step: usize) -> Vec<Corruption> {
        let bytes = self.disk.content(path).unwrap();
        let mut corruptions = vec![Corruption::Remove];
        corruptions.extend((0..bytes.len()).step_by(step).map(Corruption::Truncate));
        let sectors = (0..bytes.len()).step_by(SECTOR_BYTES);
        corruptions.extend(sectors.map(|at| Corruption::Zero(at..(at + SECTOR_BYTES).min(bytes.len()))));
        let mut flips = Vec::new();
        for at in 0..bytes.len() {
            // Flip every bit of meaningful bytes, and one bit of each padding byte.
            let padding = self.segment_of(path).is_some() && (64..HEADER_BYTES as usize).contains(&at);
            let bits = if padding && at % SECTOR_BYTES > 63 { at as u8 % 8..at as u8 % 8 + 1 } else { 0..8 };
            flips.extend(bits.map(|bit| Corruption::Flip(at, bit)));
        }
        corruptions.extend(flips.into_iter().step_by(step));
        let replacements = self.replacements.iter().filter(|replacement| replacement.path == path);
        corruptions.extend(replacements.map(|replacement| Corruption::Replace(replacement.what)));
        corruptions
    }
}

/// The data read at startup.
struct Started {
    identity: DirectoryIdentity,
    log: Model,
    initial_members: Vec<Member>,
    compacted: Option<LogPosition>,
    cut_bytes: u64,
    meta: Meta,
    data: Vec<u8>,
}

/// Reads a data directory in the same order as the server.
fn start(disk: &MemoryDisk) -> Result<(Wal, Started), Error> {
    let identity = DirectoryIdentity::load(disk, Path::new(DATA))?;
    if !Wal::exists(disk, &options().dir)? {
        return Err(Error::LogMissing { log: options().dir });
    }
    let identity = identity.expect("a log without an identity is rejected");
    let identity = if identity.has_log { identity } else { identity.record_log(disk, Path::new(DATA))? };
    let (wal, recovered) = open(disk)?;
    let base = recovered.compacted.expect("the log is compacted");
    let last = recovered.entries.last().unwrap_or(base.index);
    let snapshots = snapshots(disk)?;
    let meta = snapshots
        .newest(base, last, |index| recovered.entries.term(index))?
        .expect("a compacted log without a snapshot is rejected");
    let mut bytes = Vec::new();
    let (_, mut data) = snapshots.read(meta.position())?;
    data.read_to_end(&mut bytes).expect("the snapshot is verified");
    let log = Model::from(&recovered);
    let Recovered { initial_members, compacted, cut_bytes, .. } = recovered;
    Ok((wal, Started { identity, log, initial_members, compacted, cut_bytes, meta, data: bytes }))
}

/// Tests the corruptions of every file, on all cores. Returns the number of cases and of
/// rejections for each file.
fn test_all_files(directory: &Directory, step: usize) -> Vec<(usize, usize)> {
    let test_file = |path: &PathBuf| {
        let corruptions = directory.corruptions(path, step);
        let (next, rejected) = (AtomicU64::new(0), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(|| {
                    while let Some(corruption) = corruptions.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                        rejected.fetch_add(u64::from(directory.is_rejected(path, corruption)), Ordering::Relaxed);
                    }
                });
            }
        });
        (corruptions.len(), rejected.into_inner() as usize)
    };
    directory.files().iter().map(test_file).collect()
}

#[test]
fn intact_directory_is_recovered_exactly() {
    let directory = directory();
    let started = start(&directory.disk).unwrap().1;
    assert_eq!((started.log, started.cut_bytes), (directory.model.clone(), 0));
    assert_eq!((started.meta, started.data), (meta(NEWER), data(NEWER)));
}

fn check_any_file(step: usize) {
    let directory = directory();
    let counts = test_all_files(&directory, step);
    let [first, second, third, identity, older, newer] = counts[..] else { panic!("six files: {counts:?}") };
    println!("cases and rejections: {counts:?}");
    for (corruptions, rejected) in [first, second, third] {
        assert!(corruptions > 15_000 / step && rejected > 5_000 / step, "{counts:?}");
        assert!(corruptions - rejected > 4_000 / step, "corruption of padding and free space is harmless: {counts:?}");
    }
    assert!(identity.0 > 900 / step && identity.1 > identity.0 - 10, "{counts:?}");
    assert_eq!((older.1, newer.1), (0, 0), "one of two snapshots can replace the other: {counts:?}");
}

/// The log was compacted, so it needs this snapshot.
fn check_only_snapshot(step: usize) {
    let directory = directory();
    directory.disk.remove(&snapshot_path(NEWER)).unwrap();
    let corruptions = directory.corruptions(&snapshot_path(OLDER), step);
    assert!(corruptions.len() > 3_000 / step, "{}", corruptions.len());
    for corruption in &corruptions {
        assert!(directory.is_rejected(&snapshot_path(OLDER), corruption), "{corruption:?}");
    }
}

#[test]
fn corruption_of_any_file_is_rejected_or_harmless() {
    check_any_file(SAMPLE_STEP);
}

#[test]
fn corruption_of_the_only_snapshot_is_rejected() {
    check_only_snapshot(SAMPLE_STEP);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_corruption_at_every_byte_is_handled() {
    check_any_file(1);
    check_only_snapshot(1);
}
