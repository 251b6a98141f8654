//! Recovery returns exactly the log that was written, or fails with an error.
//!
//! The tests cut the power at every operation, tear the last frame in every way, flip bits, fill
//! the disk and inject I/O errors.

mod corruption;
mod covered;
mod durability;
mod history;
mod last_frame;
mod reader;
mod repair;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use raft::eraftpb::{Entry, HardState};
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::{LogPosition, Member, MemberId};

use crate::disk::{Disk, RealDisk};
use crate::record::FRAME_BYTES_MAX;
use crate::segment::HEADER_BYTES;
use crate::testing::MemoryDisk;
use crate::{Append, Error, FreeSpace, Options, Recovered, SEGMENT_BYTES_MIN, Wal, record, segment};

/// Small segments with space for a few frames.
const SEGMENT_BYTES: u64 = HEADER_BYTES + 1024;

fn options() -> Options {
    Options { dir: "/data/wal".into(), segment_bytes: SEGMENT_BYTES }
}

fn segment_path(id: u64) -> PathBuf {
    segment::path(&options().dir, id)
}

pub(crate) const fn position(index: u64, term: u64) -> LogPosition {
    LogPosition { index, term }
}

fn initial_members() -> Vec<Member> {
    vec![Member { id: MemberId(1), urls: vec![raftkv_cluster::PeerUrl::parse("http://a:1").unwrap()] }]
}

fn create(disk: &MemoryDisk) -> Result<Wal, Error> {
    let created = Wal::create(Arc::new(disk.clone()), &options(), &initial_members(), 100, Arc::default());
    created.map(|(wal, _)| wal)
}

fn open(disk: &MemoryDisk) -> Result<(Wal, Recovered), Error> {
    open_with(disk, SEGMENT_BYTES)
}

/// Opens a log whose new segments have this size.
fn open_with(disk: &MemoryDisk, segment_bytes: u64) -> Result<(Wal, Recovered), Error> {
    // All tests share the metrics, because some of them open a log thousands of times.
    static METRICS: OnceLock<Arc<Metrics>> = OnceLock::new();
    let options = Options { segment_bytes, ..options() };
    Wal::open(Arc::new(disk.clone()), &options, 50, METRICS.get_or_init(Arc::default).clone())
}

fn read(recovered: &Recovered) -> Vec<Entry> {
    recovered.entries.read().collect::<Result<_, _>>().unwrap()
}

/// Returns an append with entries, a hard state and a directory ID. The data of each entry contains
/// its term and index.
fn append(term: u64, indexes: Range<u64>) -> Append {
    let entries = indexes.clone().map(|index| entry(term, index, format!("{term}/{index}").repeat(8).into_bytes()));
    let mut state = HardState::new();
    (state.term, state.vote, state.commit) = (term, 1, indexes.start - 1);
    Append {
        number: indexes.end,
        snapshot: None,
        entries: entries.collect(),
        hard_state: Some(state),
        directory_ids: [(MemberId(2), indexes.end)].into(),
    }
}

fn entry(term: u64, index: u64, data: Vec<u8>) -> Entry {
    let mut entry = Entry::new();
    (entry.term, entry.index, entry.data) = (term, index, data.into());
    entry
}

/// The expected content of a log: a simple model of the same appends.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    entries: BTreeMap<u64, Entry>,
    hard_state: HardState,
    directory_ids: BTreeMap<MemberId, u64>,
}

impl Model {
    fn with(&self, append: &Append) -> Model {
        let mut next = self.clone();
        if let Some(LogPosition { index, .. }) = append.snapshot {
            next.entries.clear();
            next = next.above(index);
        }
        for entry in &append.entries {
            next.entries.retain(|index, _| *index < entry.index);
            next.entries.insert(entry.index, entry.clone());
        }
        next.hard_state = append.hard_state.clone().unwrap_or(next.hard_state);
        next.directory_ids.extend(&append.directory_ids);
        next
    }

    /// Returns the model after a compaction up to `index`.
    fn above(mut self, index: u64) -> Model {
        self.entries.retain(|at, _| index < *at);
        if index > 1 {
            self.hard_state.commit = self.hard_state.commit.max(index);
        }
        self
    }
}

impl From<&Recovered> for Model {
    fn from(recovered: &Recovered) -> Model {
        let (hard_state, directory_ids) = (recovered.hard_state.clone(), recovered.directory_ids.clone());
        let entries: BTreeMap<u64, Entry> = read(recovered).into_iter().map(|entry| (entry.index, entry)).collect();
        assert_eq!(entries.len() as u64, recovered.entries.len());
        Model { entries, hard_state, directory_ids }
    }
}

/// A log of three segments, and its content.
struct Sample {
    disk: MemoryDisk,
    after: Model,
    /// The range of the last frame in the last segment.
    last_frame: Range<u64>,
}

fn sample() -> Sample {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    let mut after = Model::default();
    for index in 0.. {
        let append = append(1 + index / 4, 2 + 3 * index..5 + 3 * index);
        let start = wal.active.tail_offset();
        wal.append(std::slice::from_ref(&append)).unwrap();
        after = after.with(&append);
        if wal.closed.len() == 2 && start < wal.active.tail_offset() {
            return Sample { disk, after, last_frame: start..wal.active.tail_offset() };
        }
    }
    unreachable!()
}

/// Pseudo-random numbers that depend only on the seed (xorshift64*).
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Self {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32) % bound
    }
}

#[test]
fn appends_are_recovered_and_boot_numbers_rise() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    let (first, second) = (append(1, 2..5), append(2, 4..6));
    wal.append(&[first.clone(), second.clone()]).unwrap();
    drop(wal);
    for boot in [101, 102] {
        let (_, recovered) = open(&disk).unwrap();
        assert_eq!(Model::from(&recovered), Model::default().with(&first).with(&second));
        assert_eq!((recovered.initial_members, recovered.boot), (initial_members(), boot));
        assert_eq!((recovered.compacted, recovered.cut_bytes, recovered.segments), (None, 0, 1));
    }
    let (_, recovered) = Wal::open(Arc::new(disk), &options(), 5000, Arc::default()).unwrap();
    assert_eq!(recovered.boot, 5000);
}

#[test]
fn log_on_real_disk_is_recovered_after_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { dir: dir.path().join("wal"), segment_bytes: SEGMENT_BYTES_MIN };
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    assert!(!Wal::exists(disk.as_ref(), &options.dir).unwrap());
    let (mut wal, _) = Wal::create(disk.clone(), &options, &initial_members(), 1, Arc::default()).unwrap();
    wal.append(&[append(1, 2..5)]).unwrap();
    wal.prepare_spare().unwrap();
    for index in 5..12 {
        let entries = vec![entry(1, index, vec![7; 4 << 20])];
        wal.append(&[Append { number: index, entries, ..Append::default() }]).unwrap();
    }
    wal.compact(position(8, 1)).unwrap();
    drop(wal);
    assert!(Wal::exists(disk.as_ref(), &options.dir).unwrap());
    let (_, recovered) = Wal::open(disk, &options, 1, Arc::default()).unwrap();
    assert_eq!(recovered.compacted, Some(position(8, 1)));
    assert_eq!(read(&recovered).iter().map(|entry| entry.index).collect::<Vec<_>>(), [9, 10, 11]);
    // The initial members and the directory IDs were in the first segment, which was removed.
    assert_eq!((recovered.segments, recovered.initial_members), (2, initial_members()));
    assert_eq!(recovered.directory_ids, BTreeMap::from([(MemberId(2), 5)]));
    assert_eq!((recovered.hard_state.term, recovered.hard_state.commit), (1, 8), "compacted entries are committed");
}

#[test]
fn batch_of_appends_needs_one_sync() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    let (syncs, operations) = (disk.syncs(), disk.operations());
    wal.append(&[append(1, 2..3), append(1, 3..4), append(1, 4..5)]).unwrap();
    assert_eq!(disk.syncs() - syncs, 1);
    assert_eq!(disk.operations() - operations, 2, "a write and a sync");
    wal.append(&[Append { number: 9, ..Append::default() }]).unwrap();
    assert_eq!(disk.syncs() - syncs, 1, "an empty append needs no sync");
}

/// Zero-filling speeds up the syncs of small frames. With large frames, it would write every byte
/// twice.
#[test]
fn only_small_frames_need_zeros_ahead() {
    let disk = MemoryDisk::new();
    let options = Options { segment_bytes: SEGMENT_BYTES_MIN, ..options() };
    let (mut wal, _) = Wal::create(Arc::new(disk.clone()), &options, &initial_members(), 1, Arc::default()).unwrap();
    let mut indexes = 2..;
    let mut operations = |appends: usize, bytes: usize| {
        let before = disk.operations();
        for index in indexes.by_ref().take(appends) {
            let entries = vec![entry(1, index, vec![7; bytes])];
            wal.append(&[Append { number: index, entries, ..Append::default() }]).unwrap();
        }
        disk.operations() - before
    };
    assert_eq!(operations(4, 32 << 10), 8, "each append needs a write and a sync");
    assert!((2001..2040).contains(&operations(1000, 1 << 10)), "a few writes of zeros");
}

#[test]
fn batch_larger_than_a_frame_is_split() {
    let disk = MemoryDisk::new();
    let options = Options { segment_bytes: SEGMENT_BYTES_MIN, ..options() };
    let (mut wal, _) = Wal::create(Arc::new(disk.clone()), &options, &initial_members(), 1, Arc::default()).unwrap();
    let syncs = disk.syncs();
    let entries: Vec<Entry> = (2..7).map(|index| entry(1, index, vec![index as u8; 4_200_000])).collect();
    wal.append(&[Append { number: 1, entries: entries.clone(), ..Append::default() }]).unwrap();
    assert_eq!(disk.syncs() - syncs, 5 + 1, "each entry needs its own frame, and one segment is closed");
    assert_eq!(wal.closed.len(), 1);
    let (_, recovered) = Wal::open(Arc::new(disk), &options, 1, Arc::default()).unwrap();
    assert_eq!(read(&recovered), entries);

    let entries = vec![entry(1, 7, vec![0; FRAME_BYTES_MAX as usize])];
    let error = wal.append(&[Append { number: 2, entries, ..Append::default() }]).unwrap_err();
    assert!(matches!(error, Error::RecordTooLarge { .. }), "{error}");
}

/// A frame of these segments has at most 1008 bytes. Its header needs 24, and each entry 30.
#[test]
fn frame_is_filled_exactly_to_its_limit() {
    let frames = |sizes: &[usize]| -> Result<u64, Error> {
        let mut wal = create(&MemoryDisk::new())?;
        let before = wal.stats.syncs.load(Ordering::Relaxed);
        let entries = (2..).zip(sizes).map(|(index, size)| entry(1, index, vec![7; *size])).collect();
        wal.append(&[Append { entries, ..Append::default() }])?;
        Ok(wal.stats.syncs.load(Ordering::Relaxed) - before)
    };
    assert_eq!(frames(&[900, 24]).unwrap(), 1);
    assert_eq!(frames(&[900, 25]).unwrap(), 2);
    assert_eq!(frames(&[954]).unwrap(), 1);
    assert!(matches!(frames(&[955]), Err(Error::RecordTooLarge { bytes: 985, max: 1008 })));
}

#[test]
fn append_size_is_the_size_of_its_records() {
    let append = Append {
        snapshot: Some(position(5, 1)),
        directory_ids: [(MemberId(2), 7), (MemberId(3), 7)].into(),
        ..append(1, 6..7)
    };
    let mut records = Vec::new();
    record::put_compacted(&mut records, position(5, 1), 5);
    record::put_entry(&mut records, &append.entries[0]);
    record::put_hard_state(&mut records, &HardState::new());
    record::put_directory_id(&mut records, MemberId(2), 7);
    record::put_directory_id(&mut records, MemberId(3), 7);
    assert_eq!(append.size_bytes(), records.len() as u64);
}

#[test]
fn offline_read_returns_the_log_before_a_gap() {
    let Sample { disk, .. } = sample();
    let (wal, _) = open(&disk.fork()).unwrap();
    for (missing, last) in [(2, wal.closed[0].last_index), (3, wal.closed[1].last_index)] {
        let disk = disk.fork();
        disk.remove(&segment_path(missing)).unwrap();
        let (recovered, corruption) = Recovered::read(Arc::new(disk), &options().dir).unwrap();
        assert!(matches!(corruption, Some(Error::Corrupt { file, .. }) if file == segment_path(missing)));
        assert_eq!((recovered.entries.last(), recovered.compacted), (Some(last), None));
        assert_eq!(read(&recovered).len() as u64, last - 1);
    }
}

#[test]
fn offline_read_skips_corruption_before_a_snapshot() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    (2..60).for_each(|index| wal.append(&[append(1, index..index + 1)]).unwrap());
    let end = wal.closed[1].last_index;
    let breakages: [fn(&MemoryDisk); 3] = [
        |disk| disk.remove(&segment_path(2)).unwrap(),
        |disk| disk.flip(&segment_path(2), 8),
        |disk| disk.flip(&segment_path(2), 8 * (HEADER_BYTES + 2)),
    ];
    for corrupt in breakages {
        let disk = Arc::new(disk.fork());
        corrupt(&disk);
        let after = |index, term| Recovered::read_after(disk.clone(), &options().dir, position(index, term)).unwrap();
        for index in [end, end + 3] {
            let entries = read(&after(index, 1).unwrap());
            assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.index)), Vec::from_iter(index + 1..60));
        }
        assert!(after(end - 1, 1).is_none(), "an entry after the snapshot is lost");
        assert!(after(end + 3, 2).is_none(), "the snapshot is of another history");
    }
}

#[test]
fn entries_continue_only_a_state_of_their_history() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    wal.append(&[append(2, 2..7)]).unwrap();
    wal.compact(position(4, 2)).unwrap();
    let mut entries = open(&disk).unwrap().1.entries;
    for (index, term, continues) in [(3, 2, false), (4, 2, true), (5, 1, false), (6, 2, true), (7, 2, false)] {
        assert_eq!(entries.continues(position(index, term)), continues, "entry {index} of term {term}");
    }
    assert!(!entries.is_empty());
    entries.clear();
    assert!(entries.is_empty() && entries.continues(position(7, 2)));
}

#[test]
fn long_torn_frame_is_discarded_once() {
    let disk = MemoryDisk::new();
    let options = Options { segment_bytes: SEGMENT_BYTES_MIN, ..options() };
    let (mut wal, _) = Wal::create(Arc::new(disk.clone()), &options, &initial_members(), 1, Arc::default()).unwrap();
    let entries = vec![entry(1, 2, vec![7; 3 << 20])];
    wal.append(&[Append { number: 1, entries, ..Append::default() }]).unwrap();
    let mut torn = disk.content(&segment_path(1)).unwrap();
    torn[8192..8192 + 512].fill(0);
    disk.set_content(&segment_path(1), torn);
    for cut_bytes in [(3 << 20)..(3 << 20) + 100, 0..1] {
        let (_, recovered) = Wal::open(Arc::new(disk.clone()), &options, 1, Arc::default()).unwrap();
        assert!(cut_bytes.contains(&recovered.cut_bytes), "{} bytes cut", recovered.cut_bytes);
        assert!(recovered.entries.is_empty());
    }
}

#[test]
fn missing_segment_is_named_in_the_error() {
    let Sample { disk, .. } = sample();
    for (missing, why) in [(1, "is missing, but the log needs it"), (2, "in the middle of the log is missing")] {
        let disk = disk.fork();
        disk.remove(&segment_path(missing)).unwrap();
        let error = open(&disk).err().unwrap().to_string();
        assert!(error.starts_with(segment_path(missing).to_str().unwrap()) && error.contains(why), "{error}");
    }
    let disk = disk.fork();
    disk.set_content(&segment_path(2), disk.content(&segment_path(1)).unwrap());
    let error = open(&disk).err().unwrap().to_string();
    assert!(error.contains("the file was renamed"), "{error}");
}

/// An entry that is lost after the log was opened causes an error. The reader never returns a
/// shorter log.
#[test]
fn entry_lost_after_open_is_an_error() {
    let Sample { disk, after, .. } = sample();
    let (_, recovered) = open(&disk).unwrap();
    let mut content = disk.content(&segment_path(2)).unwrap();
    content[HEADER_BYTES as usize + 100] ^= 1;
    disk.set_content(&segment_path(2), content);
    let read: Vec<Result<Entry, Error>> = recovered.entries.read().collect();
    let (last, before) = read.split_last().unwrap();
    let error = last.as_ref().unwrap_err().to_string();
    let next = before.last().unwrap().as_ref().unwrap().index + 1;
    assert!(error.contains(&format!("entry {next} was in the log")) && after.entries.contains_key(&next), "{error}");
    disk.remove(&segment_path(2)).unwrap();
    let read: Result<Vec<Entry>, Error> = recovered.entries.read().collect();
    assert!(read.unwrap_err().to_string().contains(segment_path(2).to_str().unwrap()));
}

/// The remaining segments are a valid log. Only the end marker shows that one is missing.
#[test]
fn log_without_its_last_segment_is_rejected() {
    let Sample { disk, .. } = sample();
    disk.remove(&segment_path(3)).unwrap();
    let error = open(&disk).err().unwrap().to_string();
    assert!(error.contains(segment_path(3).to_str().unwrap()) && error.contains("this segment is missing"), "{error}");
}

/// The remaining frames are a valid log. Only the size in the header shows that the file was
/// truncated.
#[test]
fn truncated_segment_is_rejected() {
    let Sample { disk, last_frame, .. } = sample();
    let whole = disk.content(&segment_path(3)).unwrap();
    for cut in [last_frame.start, last_frame.end, SEGMENT_BYTES - 1] {
        disk.set_content(&segment_path(3), whole[..cut as usize].to_vec());
        let error = open(&disk).err().unwrap().to_string();
        assert!(error.contains(&format!("corrupt at byte {cut}: the file ends here")), "{error}");
    }
}

#[test]
fn frames_before_a_truncation_stay_readable() {
    let disk = MemoryDisk::new();
    create(&disk).unwrap().append(&[append(1, 2..3)]).unwrap();
    let whole = disk.content(&segment_path(1)).unwrap();
    disk.set_content(&segment_path(1), whole[..whole.len() - 1].to_vec());
    let (recovered, corruption) = Recovered::read(Arc::new(disk), &options().dir).unwrap();
    assert!(corruption.is_some());
    assert_eq!(Model::from(&recovered), Model::default().with(&append(1, 2..3)));
}

/// The power fails after the new segment has its name, and before the earlier one has its end
/// marker.
#[test]
fn full_segment_without_end_marker_is_accepted() {
    let Sample { disk, after, .. } = sample();
    let mut bytes = disk.content(&segment_path(2)).unwrap();
    bytes[512..524].fill(0);
    disk.set_content(&segment_path(2), bytes);
    assert_eq!(Model::from(&open(&disk).unwrap().1), after);
}

/// A segment gets its name only after its header and first frame are durable, so one without them
/// is corrupt.
#[test]
fn segment_without_header_is_rejected() {
    let Sample { disk, .. } = sample();
    for lost in [Vec::new(), vec![0; SEGMENT_BYTES as usize], vec![1; 100]] {
        let disk = disk.fork();
        disk.set_content(&segment_path(3), lost);
        let error = open(&disk).err().unwrap().to_string();
        assert!(error.contains("header"), "{error}");
    }
}

#[test]
fn log_of_another_format_is_rejected() {
    let disk = MemoryDisk::new();
    create(&disk).unwrap();
    let mut bytes = disk.content(&segment_path(1)).unwrap();
    bytes[8] = 9;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..48]);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    disk.set_content(&segment_path(1), bytes);
    assert!(matches!(open(&disk), Err(Error::OtherFormat { version: 9, .. })));
}

/// Recovery would otherwise take the empty segment for the end of the log.
#[test]
fn segment_with_zeroed_frames_is_rejected() {
    let Sample { disk, .. } = sample();
    let mut bytes = disk.content(&segment_path(3)).unwrap();
    bytes[HEADER_BYTES as usize..].fill(0);
    disk.set_content(&segment_path(3), bytes);
    let error = open(&disk).err().unwrap().to_string();
    assert!(error.contains("a torn write cannot explain that"), "{error}");
}

/// The last frame is torn. Its header proves that the previous frame was durable, so the previous
/// frame is corrupt, and not part of the torn write.
#[test]
fn corruption_before_a_torn_frame_is_rejected() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    wal.append(&[append(1, 2..3)]).unwrap();
    let start = wal.active.tail_offset() as usize;
    wal.append(&[append(1, 3..9)]).unwrap();
    let mut bytes = disk.content(&segment_path(1)).unwrap();
    bytes[HEADER_BYTES as usize + 512..].fill(0);
    disk.set_content(&segment_path(1), bytes.clone());
    assert_eq!(Model::from(&open(&disk.fork()).unwrap().1), Model::default().with(&append(1, 2..3)), "a torn write");
    bytes[start - 1 - record::FRAME_ALIGN] ^= 1;
    disk.set_content(&segment_path(1), bytes);
    let error = open(&disk).err().unwrap().to_string();
    assert!(error.ends_with(&format!("WAL write 2 is invalid, but write 3 follows at byte {start}")), "{error}");
}

#[test]
fn old_frames_in_a_recycled_file_are_ignored() {
    let Sample { disk, after, .. } = sample();
    let (mut wal, _) = open(&disk).unwrap();
    let last = *after.entries.keys().last().unwrap();
    wal.compact(position(last, 9)).unwrap();
    assert_eq!(wal.closed.len(), 0);
    assert_eq!(disk.size(&options().dir.join("spare")).unwrap(), Some(SEGMENT_BYTES));

    let mut model = after.above(last);
    let id = wal.active.header.id;
    for index in last + 1.. {
        let append = append(9, index..index + 1);
        wal.append(std::slice::from_ref(&append)).unwrap();
        model = model.with(&append);
        if wal.active.header.id != id {
            break;
        }
    }
    let bytes = disk.content(&segment_path(id + 1)).unwrap();
    assert!(
        bytes[wal.active.tail_offset() as usize..].windows(2).any(|window| window == b"1/"),
        "the file contains old frames"
    );
    for _ in 0..3 {
        let (_, recovered) = open(&disk).unwrap();
        assert_eq!((Model::from(&recovered), recovered.cut_bytes), (model.clone(), 0));
        assert_eq!(recovered.compacted, Some(position(last, 9)));
    }
}

/// An operator changed the segment size between two starts. Old segments keep their size, and are
/// not recycled.
#[test]
fn log_continues_with_another_segment_size() {
    for segment_bytes in [SEGMENT_BYTES - 512, SEGMENT_BYTES + 512] {
        let Sample { disk, after, .. } = sample();
        open(&disk).unwrap().0.prepare_spare().unwrap();
        let (mut wal, _) = open_with(&disk, segment_bytes).unwrap();
        let last = *after.entries.keys().last().unwrap();
        let more: Vec<Append> = (last + 1..last + 20).map(|index| append(9, index..index + 1)).collect();
        more.iter().for_each(|append| wal.append(std::slice::from_ref(append)).unwrap());
        let size = |id| disk.size(&segment_path(id)).unwrap();
        assert_eq!((size(3), size(4), size(5)), (Some(SEGMENT_BYTES), Some(segment_bytes), Some(segment_bytes)));
        wal.compact(position(last, 9)).unwrap();
        assert_eq!(disk.size(&options().dir.join("spare")).unwrap(), None, "all freed segments have the old size");
        wal.compact(position(last + 18, 9)).unwrap();
        assert_eq!(disk.size(&options().dir.join("spare")).unwrap(), Some(segment_bytes));
        let model = more.iter().fold(after, |model, append| model.with(append)).above(last + 18);
        assert_eq!(Model::from(&open_with(&disk, segment_bytes).unwrap().1), model);
    }
}

#[test]
fn compaction_removes_segments_and_keeps_state() {
    let Sample { disk, after, .. } = sample();
    let last = *after.entries.keys().last().unwrap();
    for index in 1..=last + 2 {
        let disk = disk.fork();
        let (mut wal, _) = open(&disk).unwrap();
        wal.compact(position(index, 7)).unwrap();
        wal.compact(position(index, 7)).unwrap();
        let more = append(9, index.max(last) + 1..index.max(last) + 2);
        wal.append(std::slice::from_ref(&more)).unwrap();
        let segments = wal.closed.len() + 1;
        drop(wal);
        let (_, recovered) = open(&disk).unwrap();
        assert_eq!(Model::from(&recovered), after.clone().with(&more).above(index), "compacted to {index}");
        assert_eq!(recovered.compacted, (index > 1).then_some(position(index, 7)));
        assert_eq!((recovered.initial_members, recovered.segments), (initial_members(), segments));
        assert!(index < last || segments <= 2, "{segments} segments after all entries were compacted away");
    }
}

/// The snapshot is after the end of the log, at its end, or before conflicting entries.
#[test]
fn installed_snapshot_replaces_the_log() {
    let Sample { disk, after, .. } = sample();
    let last = *after.entries.keys().last().unwrap();
    let mut crashed_before_removal = 0;
    for (index, entries) in
        [(last + 7, 2), (last + 7, 0), (last, 1), (last - 1, 0), (last - 1, 1), (last - 3, 0), (last - 3, 8)]
    {
        let case = format!("a snapshot at {index} of {last} and {entries} entries");
        let mut append = append(9, index + 1..index + 1 + entries);
        append.snapshot = Some(position(index, 8));
        // The power fails at each operation, until the append finishes.
        for stop in 0.. {
            let case = format!("{case}, stopped at operation {stop}");
            let disk = disk.fork();
            let (mut wal, _) = open(&disk).unwrap();
            disk.stop_at(disk.operations() + stop);
            let finished = wal.append(std::slice::from_ref(&append)).is_ok();
            assert!(!finished || wal.closed.is_empty(), "{case}: {} segments are left", wal.closed.len() + 1);
            drop(wal);
            disk.crash(&mut || true);
            let (mut wal, recovered) = open(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
            if recovered.compacted.is_none() {
                assert!(!finished && Model::from(&recovered) == after, "{case}");
                continue;
            }
            assert_eq!(recovered.compacted, Some(position(index, 8)), "{case}");
            assert_eq!(Model::from(&recovered), after.with(&append), "{case}");
            assert!(wal.closed.iter().all(|closed| closed.last_index == 0), "{case}: an old segment is still needed");
            crashed_before_removal += usize::from(wal.closed.len() > 1);
            let more = self::append(10, index + 1 + entries..index + 2 + entries);
            wal.append(std::slice::from_ref(&more)).unwrap();
            wal.compact(position(index + 1, 10)).unwrap();
            assert!(wal.closed.len() <= 1, "{case}: {} segments are left after the compaction", wal.closed.len() + 1);
            drop(wal);
            let model = after.with(&append).with(&more).above(index + 1);
            assert_eq!(Model::from(&open(&disk).unwrap().1), model, "{case}, after a compaction");
            if finished {
                break;
            }
        }
    }
    assert!(crashed_before_removal > 0, "no crash happened between the snapshot and the removal of old segments");
}

#[test]
fn snapshot_in_a_batch_replaces_earlier_appends() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    let mut installed = append(3, 6..8);
    installed.snapshot = Some(position(5, 2));
    let batch = [append(1, 2..12), installed, append(3, 7..11)];
    let first = wal.active.header.id;
    wal.append(&batch).unwrap();
    assert!(first < wal.active.header.id, "the batch needs more than one frame");
    let last_indexes = wal.closed.iter().map(|closed| closed.last_index).chain([wal.active.last_index]);
    assert_eq!(last_indexes.max(), Some(10), "the replaced entry 11 keeps no segment");
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.compacted, Some(position(5, 2)));
    assert_eq!(Model::from(&recovered), batch.iter().fold(Model::default(), |model, append| model.with(append)));
}

/// The entry after the snapshot does not fit into the snapshot's frame, and begins a new segment.
/// The previous segment then holds no needed entry, but the only record of the snapshot.
#[test]
fn snapshot_at_the_end_of_a_segment_is_recovered() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    let installed = Append { snapshot: Some(position(5, 2)), ..append(2, 6..6) };
    let large = Append { entries: vec![entry(2, 6, vec![7; 900])], ..Append::default() };
    let model = Model::default().with(&installed).with(&large);
    wal.append(&[installed, large]).unwrap();
    assert!(wal.active.header.id > 1);
    assert_eq!(Model::from(&open(&disk).unwrap().1), model);
}

#[test]
fn disk_is_full_until_a_spare_fits() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    disk.set_capacity(Some(2 * SEGMENT_BYTES - 1));
    assert!(wal.prepare_spare().unwrap_err().is_disk_full());
    assert_eq!(wal.free_space(), FreeSpace::Full);
    assert_eq!(disk.list(&options().dir).unwrap().len(), 1, "the unfinished spare is removed");
    let available_bytes = wal.active.available_bytes() + wal.spare.available_bytes();
    // The active segment still accepts appends.
    wal.append(&[append(1, 2..3)]).unwrap();
    disk.set_capacity(None);
    wal.prepare_spare().unwrap();
    assert_eq!(wal.free_space(), FreeSpace::Ok);
    assert!(wal.active.available_bytes() + wal.spare.available_bytes() > available_bytes);
}

#[test]
fn full_disk_at_rotation_stops_the_log() {
    let Sample { disk, mut after, .. } = sample();
    let (mut wal, _) = open(&disk).unwrap();
    disk.set_capacity(Some(4 * SEGMENT_BYTES - 1));
    let error = loop {
        let last = *after.entries.keys().last().unwrap();
        let append = append(9, last + 1..last + 3);
        match wal.append(std::slice::from_ref(&append)) {
            Ok(()) => after = after.with(&append),
            Err(error) => break error,
        }
    };
    assert!(error.is_disk_full(), "{error}");
    assert!(matches!(wal.append(&[append(9, 2..3)]), Err(Error::Stopped)));
    assert!(matches!(wal.compact(position(3, 1)), Err(Error::Stopped)));
    disk.set_capacity(None);
    assert_eq!(Model::from(&open(&disk).unwrap().1), after);
}

/// The result of [`run`] up to the first disk error.
struct Run {
    created: bool,
    /// The content that must be recovered.
    durable: Model,
    /// The append that failed. It may or may not be recovered.
    attempted: Option<Append>,
    /// The highest index up to which entries may be compacted.
    compacted: u64,
    /// The index of the last installed snapshot. Entries up to it must be compacted.
    installed: u64,
    failed: bool,
}

/// Creates a log, appends over several segments, prepares a spare, compacts, recycles segments and
/// installs snapshots.
fn run(disk: &MemoryDisk) -> Run {
    let mut run =
        Run { created: false, durable: Model::default(), attempted: None, compacted: 1, installed: 1, failed: true };
    let Ok(mut wal) = create(disk) else { return run };
    run.created = true;
    for turn in 0..24 {
        // Every third append replaces the last entry.
        let last = run.durable.entries.keys().last().copied().unwrap_or(1);
        let next = if turn % 3 == 2 { last } else { last + 1 };
        // One snapshot is after the end of the log, and one before its last entry.
        let snapshot = match turn {
            11 => Some(last + 3),
            19 => Some(last - 1),
            _ => None,
        };
        let next = snapshot.map_or(next, |index| index + 1);
        let mut append = append(1 + turn, next..next + 2);
        append.snapshot = snapshot.map(|index| position(index, turn));
        run.compacted = snapshot.unwrap_or(run.compacted);
        if wal.append(std::slice::from_ref(&append)).is_err() {
            assert!(matches!(wal.append(&[]), Err(Error::Stopped)));
            run.attempted = Some(append);
            return run;
        }
        run.durable = run.durable.with(&append);
        run.installed = snapshot.unwrap_or(run.installed);
        if turn == 4 && wal.prepare_spare().is_err() {
            return run;
        }
        if turn % 8 == 7 {
            run.compacted = next - 2;
            if wal.compact(position(run.compacted, run.durable.entries[&run.compacted].term)).is_err() {
                return run;
            }
        }
    }
    run.failed = false;
    run
}

/// Checks that a restart after the run recovers the log, and that the log accepts more appends.
fn check(run: &Run, disk: &MemoryDisk, case: &str) {
    if !Wal::exists(disk, &options().dir).unwrap() {
        assert!(!run.created, "{case}: the log is missing");
        create(disk).unwrap_or_else(|error| panic!("{case}, when created again: {error}"));
        return;
    }
    let (mut wal, recovered) = open(disk).unwrap_or_else(|error| panic!("{case}: {error}"));
    let compacted = recovered.compacted.map_or(1, |base| base.index);
    assert!((run.installed..=run.compacted).contains(&compacted), "{case}: compacted to {compacted}");
    let model = Model::from(&recovered);
    let durable = run.durable.clone().above(compacted);
    let attempted = run.attempted.as_ref().map(|append| run.durable.with(append).above(compacted));
    assert!(model == durable || Some(&model) == attempted.as_ref(), "{case}: {model:?}, not {durable:?}");
    assert_eq!(recovered.initial_members, initial_members(), "{case}");
    let last = model.entries.keys().last().copied().unwrap_or(compacted);
    let more = append(99, last + 1..last + 3);
    wal.append(std::slice::from_ref(&more)).unwrap();
    disk.crash(&mut || false);
    assert_eq!(Model::from(&open(disk).unwrap().1), model.with(&more), "{case}, second start");
}

#[test]
fn power_loss_at_any_operation_keeps_synced_data() {
    for stop in 0.. {
        let mut finished = false;
        for seed in 0..6 {
            let mut random = Random::new(stop * 100 + seed);
            let disk = MemoryDisk::new();
            disk.stop_at(stop);
            let run = run(&disk);
            disk.crash(&mut || match seed {
                0 => false,
                1 => true,
                _ => random.below(2) == 0,
            });
            check(&run, &disk, &format!("stopped at operation {stop}, seed {seed}"));
            finished = !run.failed;
        }
        if finished {
            assert!(stop > 100, "the run has {stop} operations");
            break;
        }
    }
}

/// The process stops after a disk error, and its last writes are only in the page cache. Then the
/// power fails during a later start, or after it.
fn check_errors_then_power_failures(seeds: u64) {
    for fail in 0.. {
        let mut finished = false;
        for seed in 0..seeds {
            let mut random = Random::new(fail * 100 + seed);
            let disk = MemoryDisk::new();
            disk.fail_at(fail);
            let run = run(&disk);
            disk.fail_at(u64::MAX);
            for _ in 0..seed % 3 {
                let stop = disk.operations() + random.below(24);
                disk.stop_at(stop);
                if let Ok((wal, _)) = open(&disk) {
                    drop(wal);
                }
                disk.crash(&mut || random.below(2) == 0);
            }
            check(&run, &disk, &format!("failed at operation {fail}, seed {seed}"));
            finished = !run.failed;
        }
        if finished {
            break;
        }
    }
}

#[test]
fn error_then_power_failure_keeps_synced_data() {
    check_errors_then_power_failures(3);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_error_then_power_failure_keeps_synced_data() {
    check_errors_then_power_failures(12);
}
