//! Reads a log back from its segments. Recovery returns exactly what was written, or fails.
//!
//! An invalid frame is either a *torn write*, which a crash has interrupted, or corruption. A torn
//! write was never acknowledged, so the next frame overwrites it. Two things prove corruption:
//!
//! - **The header of a later frame exists.** Frame n + 1 is written only after the sync of frame n
//!   has returned, so frame n was once complete.
//! - **A [sector] of the frame fails its own checksum.** A crash leaves each sector old or new, and
//!   both versions are intact.
//!
//! For example, the log ends with frame 9, which spans three sectors. If the second sector still
//! has its old content, the power failed during the write, and recovery discards the frame. If that
//! sector has a flipped bit instead, the member may have acknowledged the frame, so recovery fails.
//!
//! Recovery makes two passes. In the first, `frame_reader` reads the frames of each segment, and
//! `replay` applies their records. This pass keeps only the index and term of each entry, in
//! `terms`. In the second pass, `entries` reads the entries themselves.

pub mod entries;
pub mod frame_reader;
pub mod replay;
pub mod terms;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_base::blocking::Throttle;
use raftkv_base::rare_paths::count_reached;

use self::frame_reader::{FrameReader, READ_BYTES};
use self::replay::RecordReplay;
use crate::disk::{Disk, DiskError, DiskFile};
use crate::error::Error;
use crate::frame_index::{FrameIndex, IndexedFrame};
use crate::record::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, Record};
use crate::segment::{BadHeader, ClosedSegment, FIRST_ID, HEADER_BYTES, Segment, SegmentHeader};
use crate::snapshot::{Meta, Snapshots};
use crate::{record, sector, segment};

/// A log as recovery found it.
pub struct RecoveredLog {
    pub replay: RecordReplay,
    /// The segments before the last one, oldest first.
    pub closed: VecDeque<ClosedSegment>,
    pub active: Segment,
    pub index: FrameIndex,
    /// The offset and the content of the sectors that hold the last frame. `Wal::open` writes these
    /// sectors again, because they may exist only in the page cache.
    pub last_frame: (u64, Vec<u8>),
    /// The length of the torn write at the end of the log, which the next frame overwrites. It is 0
    /// if there is no torn write, or if the torn frame has no valid header.
    pub cut_bytes: u64,
}

/// Reads all segments in `dir`.
pub fn recover(disk: &dyn Disk, dir: &Path) -> Result<RecoveredLog, Error> {
    recover_segments(disk, dir, &segment::ids(disk, dir)?, None)
}

/// Reads the log that a member starts with, without modifying any file.
///
/// Corrupt or missing segments are skipped if a snapshot covers their entries. In that case, this
/// also returns the error that describes the damage.
pub fn recover_needed(disk: &Arc<dyn Disk>, dir: &Path) -> Result<(RecoveredLog, Option<Error>), Error> {
    match recover(disk.as_ref(), dir) {
        Err(damage) if damage.is_bad_file() => match recover_after_snapshot(disk, dir)? {
            Some(found) => Ok((found, Some(damage))),
            None => Err(damage),
        },
        whole => Ok((whole?, None)),
    }
}

/// Reads the part of the log that follows the newest intact snapshot, and skips corrupt or missing
/// segments before that part.
///
/// Returns `None` unless the remaining segments contain every entry after the snapshot, and a
/// checkpoint. Without a checkpoint, the member's last vote might be only in a skipped segment.
fn recover_after_snapshot(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Option<RecoveredLog>, Error> {
    let data_dir = dir.parent().unwrap_or(dir);
    let snapshots = Snapshots::open_read_only(disk.clone(), data_dir);
    for position in snapshots.list()?.into_iter().rev() {
        let snapshot = match snapshots.verify(position) {
            Err(error) if error.is_bad_file() => continue,
            verified => verified?,
        };
        let mut ids = segment::ids(disk.as_ref(), dir)?;
        while !ids.is_empty() {
            let bad_file = match recover_segments(disk.as_ref(), dir, &ids, Some(&snapshot)) {
                Ok(found) => {
                    count_reached("wal: a start skips segments that a snapshot covers");
                    return Ok(Some(found));
                }
                Err(Error::Corrupt { file, .. }) => file,
                Err(Error::Disk(error)) if error.has_lost_data() => error.path,
                Err(error) => return Err(error),
            };
            // Retry with the segments after the bad file. Segment names sort like their IDs, so the
            // paths can be compared. Each attempt drops at least one segment, so the loop ends.
            ids.remove(0);
            ids.retain(|id| segment::path(dir, *id) > bad_file);
        }
        // A snapshot from another member may never have been installed, so an older snapshot may
        // still match the log. But the log must continue a snapshot that this member has taken
        // itself, so the search ends at such a snapshot.
        if snapshot.is_local {
            break;
        }
    }
    Ok(None)
}

/// Reads the segments `ids`. If a `snapshot` is given, the recovered log begins after it.
fn recover_segments(disk: &dyn Disk, dir: &Path, ids: &[u64], snapshot: Option<&Meta>) -> Result<RecoveredLog, Error> {
    let (Some(&first), Some(&last)) = (ids.first(), ids.last()) else {
        return Err(corrupt(dir, 0, "the directory contains no WAL segments"));
    };
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(corrupt(&segment::path(dir, pair[0] + 1), 0, "this segment in the middle of the log is missing"));
    }

    let mut scanner = Scanner { replay: RecordReplay::new(first == FIRST_ID), ..Scanner::default() };
    for id in first..last {
        let path = segment::path(dir, id);
        let (segment, scan) = scanner.scan_segment(disk, &path, id)?;
        let size_bytes = segment.header.size_bytes;
        scanner.closed.push_back(ClosedSegment { id, last_index: scan.last_index, size_bytes });
        scanner.previous = Some((path, scan));
    }

    let path = segment::path(dir, last);
    let (OpenedSegment { header, header_block, frames, .. }, scan) = scanner.scan_segment(disk, &path, last)?;
    // A segment gets its end marker once the next segment exists. So a marker in the last segment
    // means that a later segment was lost.
    match header.is_full(&header_block) {
        Ok(false) => {}
        Ok(true) => {
            let why = format!("this segment is missing, with WAL write {} and all later ones", scan.next_sequence);
            return Err(corrupt(&segment::path(dir, last.saturating_add(1)), 0, why));
        }
        Err(_) => return Err(corrupt(&path, 0, "the end marker in the segment header is invalid")),
    }

    // The valid frames end at the tail. The bytes after it are unused space or a torn write, unless
    // they show one of the two signs of corruption in the module comment.
    let cut_bytes = frames.torn_bytes();
    let corrupt_sector = frames.find_corrupt_sector()?;
    let file = frames.into_file();
    let invalid =
        |why: String| corrupt(&path, sector::offset(scan.tail), format!("WAL write {} {why}", scan.next_sequence));
    if let Some((offset, FrameHeader { sequence, .. })) = find_later_frame(file.as_ref(), &header, scan.tail)? {
        return Err(invalid(format!("is invalid, but write {sequence} follows at byte {offset}")));
    }
    if let Some(offset) = corrupt_sector {
        return Err(invalid(format!("is unreadable, because the sector at byte {offset} fails its checksum")));
    }
    // A segment gets its name only after its first frame is durable, so that frame cannot be torn.
    let Some(last_frame) = scan.last_frame else {
        return Err(invalid("is invalid, and a torn write cannot explain that at the start of a segment".to_owned()));
    };

    let Scanner { mut replay, closed, index, .. } = scanner;
    if let Some(snapshot) = snapshot {
        replay.begin_after(snapshot).map_err(|why| corrupt(&path, 0, why))?;
    }
    // Without a base, the oldest segments are missing, and no compaction record explains why.
    if replay.base.is_none() {
        let missing = segment::path(dir, first.saturating_sub(1));
        return Err(corrupt(&missing, 0, "this segment is missing, but the log needs it"));
    }
    replay.check().map_err(|why| corrupt(&path, sector::offset(scan.tail), why))?;

    let sectors = sector::covering(last_frame..scan.tail);
    let last_frame = (sectors.start, read(file.as_ref(), sectors.start, sectors.end)?);
    let active = Segment::resume(file, header, scan.tail, scan.next_sequence, scan.last_index)?;
    Ok(RecoveredLog { replay, closed, active, index, last_frame, cut_bytes })
}

/// Replays the segments `ids` up to the first corruption. The oldest segments may be missing.
///
/// Also returns the IDs of the remaining segments, so that the caller can try again from there.
pub fn read_until_corruption<'a>(disk: &dyn Disk, dir: &Path, ids: &'a [u64]) -> (RecordReplay, &'a [u64]) {
    let replay = RecordReplay::new(ids.first() == Some(&FIRST_ID));
    let mut scanner = Scanner { replay, ..Scanner::default() };
    // Stop at the first gap: of the IDs 3, 4 and 6, read 3 and 4.
    let consecutive = ids.chunk_by(|id, next| id + 1 == *next).next().unwrap_or_default();
    let mut scanned = 0;
    for id in consecutive {
        let path = segment::path(dir, *id);
        let Ok((_, scan)) = scanner.scan_segment(disk, &path, *id) else { break };
        scanner.previous = Some((path, scan));
        scanned += 1;
    }
    (scanner.replay, ids.get(scanned.max(1)..).unwrap_or_default())
}

/// Checks that a segment has every frame up to, but excluding, the sequence number `end`. Returns
/// the sequence number of its first frame.
pub fn verify_segment(disk: &dyn Disk, path: &Path, id: u64, end: u64) -> Result<u64, Error> {
    let segment = open_segment(disk, path, id)?;
    segment.check_size(path)?;
    let OpenedSegment { header, header_block, mut frames, .. } = segment;
    header.is_full(&header_block).map_err(|_| corrupt(path, 0, "the end marker in the segment header is invalid"))?;
    let mut throttle = Throttle::default();
    for sequence in header.first_sequence..end {
        throttle.pause();
        if frames.next()?.is_none_or(|frame| frame.sequence != sequence) {
            return Err(corrupt(path, sector::offset(frames.tail()), format!("WAL write {sequence} is invalid")));
        }
    }
    Ok(header.first_sequence)
}

/// Returns whether a segment has an intact frame header at `position`.
pub fn has_frame_at(disk: &dyn Disk, path: &Path, id: u64, position: u64) -> Result<bool, Error> {
    let segment = open_segment(disk, path, id)?;
    segment.check_size(path)?;
    let mut bytes = [0; FRAME_HEADER_BYTES];
    sector::read(segment.frames.into_file().as_ref(), position, &mut bytes)?;
    Ok(record::read_frame_header(&bytes, segment.header.salt).is_some())
}

/// Returns the sequence number at which a segment begins, if its header is intact.
pub fn first_sequence(disk: &dyn Disk, path: &Path, id: u64) -> Result<u64, Error> {
    Ok(open_segment(disk, path, id)?.header.first_sequence)
}

/// Finds a frame header after an invalid frame. Returns it with its offset.
///
/// The payload does not matter. The header alone proves that the previous frame had been synced,
/// because the log writes a frame only after that sync.
fn find_later_frame(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    tail: u64,
) -> Result<Option<(u64, FrameHeader)>, DiskError> {
    let zeros = vec![0; READ_BYTES.get() + FRAME_HEADER_BYTES];
    let mut bytes = zeros.clone();
    let capacity = sector::capacity(header.size_bytes);
    for start in (tail + FRAME_ALIGN as u64..capacity).step_by(READ_BYTES.get()) {
        // Each chunk overlaps the next one by the length of a header.
        let end = capacity.min(start + (READ_BYTES.get() + FRAME_HEADER_BYTES) as u64);
        bytes.truncate((end - start) as usize);
        sector::read(file, start, &mut bytes)?;
        // The unused part of a segment is zeros, and often nearly all of it.
        if zeros.starts_with(&bytes) {
            continue;
        }
        for at in (0..bytes.len()).step_by(FRAME_ALIGN) {
            if let Some(later) = record::read_frame_header(&bytes[at..], header.salt) {
                return Ok(Some((sector::offset(start + at as u64), later)));
            }
        }
    }
    Ok(None)
}

/// Reads segments in order and checks that each one continues the log.
#[derive(Default)]
struct Scanner {
    replay: RecordReplay,
    index: FrameIndex,
    closed: VecDeque<ClosedSegment>,
    /// The segment that was read last, which the next one must continue.
    previous: Option<(PathBuf, SegmentScan)>,
}

/// The result of reading one segment.
#[derive(Default)]
struct SegmentScan {
    /// The position after the last valid frame.
    tail: u64,
    /// The position of the last valid frame.
    last_frame: Option<u64>,
    next_sequence: u64,
    /// The highest entry index in the segment that is still needed.
    last_index: u64,
    /// The segment contains a record that resets the log to a snapshot.
    is_reset: bool,
}

impl Scanner {
    fn scan_segment(&mut self, disk: &dyn Disk, path: &Path, id: u64) -> Result<(OpenedSegment, SegmentScan), Error> {
        let mut segment = open_segment(disk, path, id)?;
        let header = &segment.header;
        if let Some((path, scan)) = &self.previous
            && scan.next_sequence != header.first_sequence
        {
            let expected = scan.next_sequence;
            let found = header.first_sequence;
            let why = format!("WAL write {expected} should follow, but the next segment begins with write {found}");
            return Err(corrupt(path, sector::offset(scan.tail), why));
        }
        let scan = self.scan_frames(path, &mut segment)?;
        // Check the size only after the frames were replayed. A disaster recovery then still gets
        // the intact frames of a truncated file.
        segment.check_size(path)?;
        if scan.is_reset {
            // A snapshot replaced the whole log, so no earlier segment is needed.
            for earlier in &mut self.closed {
                earlier.last_index = 0;
            }
        }
        Ok((segment, scan))
    }

    /// Applies the valid frames from the start of a segment.
    fn scan_frames(&mut self, path: &Path, segment: &mut OpenedSegment) -> Result<SegmentScan, Error> {
        let frames = &mut segment.frames;
        let mut scan =
            SegmentScan { tail: frames.tail(), next_sequence: segment.header.first_sequence, ..SegmentScan::default() };
        while let Some(frame) = frames.next()? {
            let offset = sector::offset(scan.tail);
            if frame.sequence != scan.next_sequence {
                let why = format!("found WAL write {}, expected write {}", frame.sequence, scan.next_sequence);
                return Err(corrupt(path, offset, why));
            }
            let mut first_index = None;
            for record in record::records(frame.payload) {
                let record = record.map_err(|why| corrupt(path, offset, why.to_string()))?;
                if let Record::Entry(entry) = &record {
                    first_index = Some(entry.index.min(first_index.unwrap_or(u64::MAX)));
                    scan.last_index = scan.last_index.max(entry.index);
                }
                if RecordReplay::is_reset(&record) {
                    scan.last_index = 0;
                    scan.is_reset = true;
                }
                self.replay.apply(record).map_err(|why| corrupt(path, offset, why))?;
            }
            if let Some(first_index) = first_index {
                self.index.push(IndexedFrame { first_index, segment: segment.header.id, position: scan.tail });
            }
            scan.last_frame = Some(scan.tail);
            scan.next_sequence += 1;
            scan.tail = frames.tail();
        }
        Ok(scan)
    }
}

/// A segment that is open for reading.
pub struct OpenedSegment {
    header: SegmentHeader,
    header_block: Vec<u8>,
    file_bytes: u64,
    pub frames: FrameReader,
}

impl OpenedSegment {
    /// Fails if the file was truncated.
    fn check_size(&self, path: &Path) -> Result<(), Error> {
        if self.file_bytes < self.header.size_bytes {
            let why = format!("the file ends here, but its full size is {} bytes", self.header.size_bytes);
            return Err(corrupt(path, self.file_bytes, why));
        }
        Ok(())
    }
}

/// Opens a segment for reading and checks its header. The file may be truncated.
pub fn open_segment(disk: &dyn Disk, path: &Path, id: u64) -> Result<OpenedSegment, Error> {
    let file = disk.open(path)?;
    let file_bytes = file.size()?;
    let header_block = read(file.as_ref(), 0, file_bytes.min(HEADER_BYTES))?;
    let header = match SegmentHeader::decode(&header_block) {
        Ok(header) if header.id == id => header,
        Ok(header) => {
            let why = format!("the file was renamed: it contains segment {:016x}", header.id);
            return Err(corrupt(path, 0, why));
        }
        Err(BadHeader::OtherFormat { version }) => return Err(Error::OtherFormat { file: path.to_owned(), version }),
        Err(BadHeader::Corrupt) => return Err(corrupt(path, 0, "the segment header is invalid")),
    };
    let frames = FrameReader::new(file, header.salt, file_bytes.min(header.size_bytes));
    Ok(OpenedSegment { header, header_block, file_bytes, frames })
}

fn read(file: &dyn DiskFile, start: u64, end: u64) -> Result<Vec<u8>, DiskError> {
    let mut bytes = vec![0; end.saturating_sub(start) as usize];
    file.read_at(start, &mut bytes)?;
    Ok(bytes)
}

fn corrupt(file: &Path, offset: u64, why: impl Into<String>) -> Error {
    Error::Corrupt { file: file.to_owned(), offset, why: why.into() }
}
