//! Properties of the log files and snapshot files that hold for all inputs. Any file is recovered
//! exactly or rejected, and no input causes a panic.
//!
//! The fuzz targets and the tests of the fuzz corpus call these functions. No release binary
//! contains them.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arbitrary::{Result, Unstructured};
use raft::eraftpb::{Entry, HardState};
use raftkv_cluster::{BOOTSTRAP, LogPosition, Member, MemberId, PeerUrl};

use crate::disk::Disk;
use crate::record::{FRAME_ALIGN, FRAME_HEADER_BYTES, Malformed, Record, WalFrame, read_frame};
use crate::sector::SectorWriter;
use crate::segment::{HEADER_BYTES, SegmentHeader};
use crate::snapshot::{Meta, SnapshotReader, Snapshots};
use crate::testing::MemoryDisk;
use crate::{Append, Error, Options, Recovered, Wal, record, recovery, sector, segment};

/// Small segments with space for a few frames.
const SEGMENT_BYTES: u64 = HEADER_BYTES + 1024;
const DATA_DIR: &str = "/data";
const SALT: u64 = 7;

fn options() -> Options {
    Options { dir: Path::new(DATA_DIR).join("wal"), segment_bytes: SEGMENT_BYTES }
}

/// Reads any bytes as a frame, as the payload of a frame and as a segment.
pub fn frame(bytes: &[u8]) {
    if let Some(found) = read_frame(bytes, 0) {
        let sealed = seal(found.payload, 0, found.sequence);
        assert!(bytes.starts_with(&sealed[..FRAME_HEADER_BYTES + found.payload.len()]));
    }
    payload(bytes);
    // An error means that the input has no more bytes.
    build_segment(&mut Unstructured::new(bytes)).ok();
}

/// Checks that decoded records re-encode to the same bytes.
fn payload(bytes: &[u8]) {
    if !bytes.is_empty() {
        let frame = seal(bytes, 3, 9);
        let expected = WalFrame { sequence: 9, payload: bytes };
        assert_eq!(read_frame(&frame, 3), Some(expected), "a sealed frame is valid");
        assert_eq!(read_frame(&frame[..FRAME_HEADER_BYTES - 1 + bytes.len()], 3), None, "a truncated frame is invalid");
    }
    let read = |bytes: &[u8]| record::records(bytes).collect::<std::result::Result<Vec<Record>, Malformed>>();
    let Ok(records) = read(bytes) else { return };
    let mut again = Vec::new();
    records.iter().for_each(|record| put(&mut again, record));
    assert_eq!(read(&again).as_ref(), Ok(&records));
    // The initial members are JSON, which can be written in several ways.
    if !records.iter().any(|record| matches!(record, Record::Bootstrap(_))) {
        assert_eq!(again, bytes);
    }
}

fn put(out: &mut Vec<u8>, record: &Record) {
    match record {
        Record::Bootstrap(initial_members) => record::put_bootstrap(out, initial_members),
        Record::Entry(entry) => record::put_entry(out, entry),
        Record::HardState(state) => record::put_hard_state(out, state),
        Record::Boot(number) => record::put_boot(out, *number),
        Record::DirectoryId { member, directory_id } => record::put_directory_id(out, *member, *directory_id),
        Record::Compacted { base, last } => record::put_compacted(out, *base, *last),
    }
}

fn seal(payload: &[u8], salt: u64, sequence: u64) -> Vec<u8> {
    let mut frame = Vec::new();
    record::begin_frame(&mut frame);
    frame.extend_from_slice(payload);
    record::seal_frame(&mut frame, salt, sequence);
    frame
}

/// Builds a segment from frames with valid and invalid checksums, and opens it.
fn build_segment(u: &mut Unstructured<'_>) -> Result<()> {
    let flags: u8 = u.arbitrary()?;
    let (mut bytes, mut sequence) = (Vec::new(), 1);
    if flags & 1 == 0 {
        let mut first = Vec::new();
        record::put_bootstrap(&mut first, &initial_members());
        record::put_boot(&mut first, 1);
        bytes.extend(seal(&first, SALT, sequence));
        sequence += 1;
    }
    while !u.is_empty() {
        let (kind, len): (u8, u8) = u.arbitrary()?;
        let chunk = u.bytes(usize::from(len).min(u.len()))?;
        match kind % 8 {
            0..4 => {
                bytes.extend(seal(chunk, SALT, sequence));
                sequence += 1;
            }
            4 => bytes.extend(seal(chunk, SALT, sequence + 1)),
            5 => bytes.extend(seal(chunk, SALT ^ 1, sequence)),
            6 => bytes.extend_from_slice(chunk),
            _ => bytes.resize(bytes.len().next_multiple_of(FRAME_ALIGN) + usize::from(len), 0),
        }
    }
    let size_bytes = sector::covering(0..bytes.len() as u64).end;
    let header = SegmentHeader { id: segment::FIRST_ID, salt: SALT, first_sequence: 1, size_bytes };
    assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
    let disk = MemoryDisk::new();
    write_segment(&disk, &segment::path(&options().dir, header.id), header.encode(), &bytes);
    let found = recovery::recover(&disk, &options().dir);
    let before = disk.fork();
    let opened = open(&disk);
    assert_eq!(found.is_ok(), opened.is_ok(), "a log that recovery accepts can be opened");
    if let Ok((wal, recovered)) = opened {
        check_next_append(&before, &disk, wal, &recovered);
    }
    Ok(())
}

/// Stores `file` at `path`, and overwrites its first sectors with intact ones that hold `frames`.
fn write_segment(disk: &MemoryDisk, path: &Path, file: Vec<u8>, frames: &[u8]) {
    disk.set_content(path, file);
    let written = disk.open(path).and_then(|mut file| SectorWriter::default().append(file.as_mut(), frames, 0));
    written.expect("the memory disk does not fail");
}

/// Corrupts a directory of valid segments and opens it. The log equals an earlier state of the log,
/// or it is rejected. A recovered log accepts more appends.
pub fn recover(bytes: &[u8]) {
    // An error means that the input has no more bytes.
    recover_with(&mut Unstructured::new(bytes)).ok();
}

fn recover_with(u: &mut Unstructured<'_>) -> Result<()> {
    let disk = MemoryDisk::new();
    let (wal, _) = Wal::create(Arc::new(disk.clone()), &options(), &initial_members(), 100, Arc::default())
        .expect("the memory disk does not fail");
    let history = write_history(u, &disk, wal)?;
    let mut forged = false;
    for _ in 0..u.int_in_range(0..=3)? {
        forged |= corrupt_segment(u, &disk)?;
    }
    let before = disk.fork();
    if let Ok((wal, recovered)) = open(&disk) {
        let content = content(&recovered);
        assert!(forged || history.contains(&content), "recovered a log that never existed: {content:?}");
        check_next_append(&before, &disk, wal, &recovered);
    }
    Ok(())
}

fn open(disk: &MemoryDisk) -> std::result::Result<(Wal, Recovered), Error> {
    Wal::open(Arc::new(disk.clone()), &options(), 50, Arc::default())
}

fn initial_members() -> Vec<Member> {
    vec![Member { id: MemberId(1), urls: vec![PeerUrl::parse("http://a:1").expect("the URL is valid")] }]
}

/// The content of a log, excluding fields that change on each restart.
#[derive(Debug, Clone, PartialEq)]
struct Content {
    initial_members: Vec<Member>,
    hard_state: HardState,
    entries: Vec<Entry>,
    directory_ids: BTreeMap<MemberId, u64>,
    compacted: Option<LogPosition>,
}

fn content(recovered: &Recovered) -> Content {
    let Recovered { initial_members, hard_state, entries, directory_ids, compacted, .. } = recovered.clone();
    let entries: Vec<Entry> = entries.read().collect::<std::result::Result<_, _>>().expect("the entries are readable");
    assert!(entries.iter().all(|entry| recovered.entries.term(entry.index) == Some(entry.term)));
    Content { initial_members, hard_state, entries, directory_ids, compacted }
}

/// Writes to a log and returns its content after each step.
fn write_history(u: &mut Unstructured<'_>, disk: &MemoryDisk, mut wal: Wal) -> Result<Vec<Content>> {
    let mut history = vec![reopened(disk)];
    let (mut term, mut base, mut last, mut commit) = (1, 1, 1, 1);
    for _ in 0..u.int_in_range(0..=12)? {
        let (what, count): (u8, u8) = u.arbitrary()?;
        let mut append = Append::default();
        let first = match what % 8 {
            0..4 => last + 1,
            // A new leader replaces the uncommitted entries.
            4 => {
                term += 1;
                commit + 1
            }
            5 if commit > base => {
                base = base + 1 + u64::from(count) % (commit - base);
                let term = term_at(&history[history.len() - 1], base);
                wal.compact(LogPosition { index: base, term }).expect("the memory disk does not fail");
                history.push(reopened(disk));
                continue;
            }
            6 => {
                wal.prepare_spare().expect("the memory disk does not fail");
                continue;
            }
            _ => {
                base = last.max(commit) + u64::from(count % 4);
                (last, commit) = (base, base);
                append.snapshot = Some(LogPosition { index: base, term });
                base + 1
            }
        };
        for index in first..first + u64::from(count % 4) {
            // Each append fits into one frame. A crash can leave a part of a longer one.
            let data = vec![what; usize::from(count % 64)].into();
            append.entries.push(Entry { term, index, data, ..Entry::default() });
            last = index;
        }
        if append.entries.is_empty() && append.snapshot.is_none() {
            append.directory_ids.insert(MemberId(u64::from(what)), u64::from(count));
        }
        commit = if what & 0x80 == 0 { commit } else { last };
        append.hard_state = Some(HardState { term, vote: 1, commit, ..HardState::default() });
        wal.append(&[append]).expect("the memory disk does not fail");
        history.push(reopened(disk));
    }
    Ok(history)
}

/// Returns what a restart would recover now.
fn reopened(disk: &MemoryDisk) -> Content {
    let (_, recovered) = open(&disk.fork()).expect("an intact log opens");
    content(&recovered)
}

fn term_at(log: &Content, index: u64) -> u64 {
    log.entries.iter().find(|entry| entry.index == index).expect("the log contains its committed entries").term
}

/// Corrupts a segment. Returns true if a frame was changed and its checksum corrected. Recovery
/// cannot detect such a forged frame, so it may return any log.
fn corrupt_segment(u: &mut Unstructured<'_>, disk: &MemoryDisk) -> Result<bool> {
    let dir = options().dir;
    let ids = segment::ids(disk, &dir).expect("the memory disk does not fail");
    let Some(last) = ids.last() else { return Ok(false) };
    // Prefer the last segment, because only its tail may be cut.
    let (what, which, at, len): (u8, u8, u16, u8) = u.arbitrary()?;
    let id = if which < 128 { *last } else { ids[usize::from(which) % ids.len()] };
    let path = segment::path(&dir, id);
    let mut bytes = disk.content(&path).expect("the file exists");
    if bytes.is_empty() {
        return Ok(false);
    }
    // Choose an offset in the header or after it.
    let at = if at % 32 == 0 { usize::from(len) } else { HEADER_BYTES as usize + usize::from(at) % 1100 };
    let at = at.min(bytes.len() - 1);
    let end = (at + usize::from(len)).min(bytes.len());
    match what % 9 {
        0 => bytes[at] ^= 1 << (len % 8),
        1 => bytes[at..end].fill(0),
        2 => bytes.truncate(at),
        3 => {
            let new = u.bytes((end - at).min(u.len()))?;
            bytes[at..at + new.len()].copy_from_slice(new);
        }
        // A misdirected write.
        4 => {
            let to = (HEADER_BYTES as usize).min(bytes.len() - (end - at));
            bytes.copy_within(at..end, to);
        }
        5 => bytes.resize(bytes.len() + usize::from(len), 0xff),
        6 => {
            disk.remove(&path).expect("the file exists");
            return Ok(false);
        }
        7 => {
            let other = segment::path(&dir, id + u64::from(len % 3));
            disk.rename(&path, &other).expect("the file exists");
            return Ok(false);
        }
        _ => {
            let Ok(SegmentHeader { salt, .. }) = SegmentHeader::decode(&bytes) else { return Ok(false) };
            let mut frames = vec![0; sector::capacity(bytes.len() as u64) as usize];
            let read = disk.open(&path).and_then(|file| sector::read(file.as_ref(), 0, &mut frames));
            if read.is_err() || !change_sealed_frame(u, &mut frames, salt, usize::from(len))? {
                return Ok(false);
            }
            write_segment(disk, &path, bytes, &frames);
            return Ok(true);
        }
    }
    disk.set_content(&path, bytes);
    Ok(false)
}

/// Changes the payload of a frame and corrects its checksum. Returns false if there is no frame.
fn change_sealed_frame(u: &mut Unstructured<'_>, bytes: &mut [u8], salt: u64, nth: usize) -> Result<bool> {
    let mut at = 0;
    for _ in 0..nth % 8 {
        at += read_frame(&bytes[at.min(bytes.len())..], salt).map_or(0, |frame| frame.size_bytes());
    }
    let Some(frame) = read_frame(&bytes[at.min(bytes.len())..], salt) else { return Ok(false) };
    let (mut payload, sequence) = (frame.payload.to_vec(), frame.sequence);
    for _ in 0..u.int_in_range(1..=4)? {
        let (offset, byte): (u8, u8) = u.arbitrary()?;
        let offset = usize::from(offset) % payload.len();
        payload[offset] = byte;
    }
    let frame = seal(&payload, salt, sequence);
    let len = FRAME_HEADER_BYTES + payload.len();
    bytes[at..at + len].copy_from_slice(&frame[..len]);
    Ok(true)
}

/// Appends an entry to a recovered log, and checks that the next start recovers all of it.
/// `before` is the disk as it was before the recovery.
fn check_next_append(before: &MemoryDisk, disk: &MemoryDisk, mut wal: Wal, recovered: &Recovered) {
    let mut expected = content(recovered);
    let base = recovered.compacted.unwrap_or(BOOTSTRAP).index;
    let Some(index) = recovered.entries.last().unwrap_or(base).checked_add(1) else { return };
    let entry = Entry { term: recovered.hard_state.term, index, data: "on".into(), ..Entry::default() };
    expected.entries.push(entry.clone());
    wal.append(&[Append { entries: vec![entry], ..Append::default() }]).expect("a recovered log accepts appends");
    let may_fail = ends_at_corrupt_sector(&wal, before) && ends_at_corrupt_sector(&wal, disk);
    let tail = (segment::path(&options().dir, wal.active.header.id), wal.active.tail_offset());
    drop(wal);
    let again = match open(disk) {
        Ok((_, again)) => again,
        Err(Error::Corrupt { file, offset, .. }) if may_fail && (&file, offset) == (&tail.0, tail.1) => return,
        Err(error) => panic!("a recovered log is rejected at the next start: {error}"),
    };
    assert_eq!(content(&again), expected);
    assert!(again.boot > recovered.boot || recovered.boot == u64::MAX, "boot {} after {}", again.boot, recovered.boot);
}

/// Returns whether the header of the next frame would reach into an unused sector that is corrupt
/// on `disk`. Recovery then rejects the log, because an acknowledged frame may have been there.
fn ends_at_corrupt_sector(wal: &Wal, disk: &MemoryDisk) -> bool {
    let capacity = sector::capacity(wal.active.header.size_bytes);
    let tail = capacity - wal.active.available_bytes();
    let unused = tail.next_multiple_of(sector::DATA_BYTES as u64)..capacity.min(tail + FRAME_HEADER_BYTES as u64);
    // The active segment may be newer than that disk.
    let Ok(file) = disk.open(&segment::path(&options().dir, wal.active.header.id)) else { return false };
    !unused.is_empty() && sector::find_corrupt(file.as_ref(), unused).is_ok_and(|offset| offset.is_some())
}

/// Reads any bytes as a snapshot file. Then corrupts a valid snapshot and checks that only the
/// original bytes are accepted.
pub fn snapshot(bytes: &[u8]) {
    let disk = MemoryDisk::new();
    let snapshots =
        Snapshots::open(Arc::new(disk.clone()), Path::new(DATA_DIR)).expect("the memory disk does not fail");
    disk.set_content(&snapshot_path(2, 1), bytes.to_vec());
    if let Ok((meta, data)) = snapshots.read(LogPosition { index: 2, term: 1 }) {
        assert_eq!(meta.check(), Ok(()));
        drop(read_all(data));
    }
    // An error means that the input has no more bytes.
    corrupt_snapshot(&mut Unstructured::new(bytes), &disk, &snapshots).ok();
}

fn corrupt_snapshot(u: &mut Unstructured<'_>, disk: &MemoryDisk, snapshots: &Snapshots) -> Result<()> {
    let len: u16 = u.arbitrary()?;
    let Ok(meta) = serde_json::from_slice::<Meta>(u.bytes(usize::from(len).min(u.len()))?) else { return Ok(()) };
    let len: u16 = u.arbitrary()?;
    let written = u.bytes(usize::from(len).min(u.len()))?.repeat(1 + usize::from(u.arbitrary::<u8>()?));
    let result = snapshots.write(&meta, |out| out.write_all(&written));
    assert_eq!(result.is_ok(), meta.check().is_ok(), "{result:?}");
    if result.is_err() {
        return Ok(());
    }
    let (read, data) = snapshots.read(meta.position()).expect("a written snapshot is readable");
    assert_eq!((&read, read_all(data).as_deref()), (&meta, Some(&written[..])));

    let path = snapshot_path(meta.index, meta.term);
    let mut bytes = disk.content(&path).expect("the file exists");
    let whole = bytes.clone();
    let (what, at, with): (u8, u32, u8) = u.arbitrary()?;
    let at = at as usize % bytes.len();
    match what % 4 {
        0 => bytes[at] ^= with,
        1 => bytes.truncate(at),
        2 => bytes.extend_from_slice(&vec![with; at]),
        _ => bytes.copy_within(at.., at / 2),
    }
    let mut incoming = snapshots.receive().expect("the memory disk does not fail");
    bytes.chunks(1 + usize::from(with)).for_each(|chunk| incoming.write(chunk).expect("the memory disk does not fail"));
    let same = bytes == whole;
    assert_eq!(incoming.finish().is_ok(), same, "a snapshot is accepted if and only if it is intact");
    disk.set_content(&path, bytes);
    let delivered = snapshots.read(meta.position()).ok().and_then(|(meta, data)| Some((meta, read_all(data)?)));
    assert_eq!(delivered, same.then_some((meta, written)));
    Ok(())
}

fn snapshot_path(index: u64, term: u64) -> PathBuf {
    Path::new(DATA_DIR).join(format!("snap/{term:016x}-{index:016x}.snap"))
}

/// Returns the snapshot data, or `None` if it is corrupt.
fn read_all(mut data: SnapshotReader) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let result: io::Result<usize> = data.read_to_end(&mut bytes);
    result.ok().map(|_| bytes)
}

/// Returns seed inputs for [`frame`], [`recover`] and [`snapshot`].
pub fn seeds() -> [Vec<Vec<u8>>; 3] {
    let entry = Entry { term: 2, index: 2, data: "data".into(), context: "context".into(), ..Entry::default() };
    let state = HardState { term: 2, vote: 1, commit: 2, ..HardState::default() };
    let records = [
        Record::Bootstrap(initial_members()),
        Record::Boot(7),
        Record::Entry(entry),
        Record::HardState(state),
        Record::DirectoryId { member: MemberId(2), directory_id: 9 },
        Record::Compacted { base: LogPosition { index: 2, term: 2 }, last: 2 },
    ];
    let payloads = records.map(|record| {
        let mut payload = Vec::new();
        put(&mut payload, &record);
        payload
    });
    let mut segment = vec![0];
    for payload in &payloads {
        segment.extend([0, payload.len() as u8]);
        segment.extend(payload);
    }
    let frames = [payloads.to_vec(), vec![payloads.concat(), segment, seal(&payloads[2], 0, 1)]].concat();
    // A few steps, and then one corruption of each kind.
    let steps = [6, 0, 3, 0x81, 3, 4, 2, 0x82, 3, 5, 1, 7, 2];
    let histories = (0..9).map(|what| [&steps[..], &[1, what, 0, 33, 0, 9, 1, 2, 3]].concat()).collect();
    let meta = serde_json::to_vec(&Meta { index: 2, ..Meta::bootstrap(&initial_members()) })
        .expect("the metadata is valid JSON");
    let mut file = (meta.len() as u16).to_le_bytes().to_vec();
    file.extend(meta);
    file.extend([5, 0]);
    file.extend(b"image");
    let snapshots = (0..4).map(|what| [&file[..], &[2, what, 60, 0, 0, 0, 1]].concat()).collect();
    [frames, histories, snapshots]
}
