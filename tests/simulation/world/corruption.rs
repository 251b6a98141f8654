//! Flips bits on the disk of a stopped host and checks that its log detects the corruption.
//!
//! Recovery must restore the exact log, reject the file, or lose only the last frame. A corrupt
//! last frame is indistinguishable from a torn write, so that case is never injected into a host.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fastrand::Rng;
use raftkv_wal::disk::Disk;
use raftkv_wal::disk_memory::MemoryDisk;
use raftkv_wal::record::{FRAME_HEADER_BYTES, read_frame};
use raftkv_wal::{Options, Recovered, Wal};

pub const IDENTITY: &str = "/data/identity";
/// Offset of the first frame in a segment.
pub const FIRST_FRAME: usize = 4096;

/// A bit that was flipped.
pub struct Flip {
    pub file: PathBuf,
    bit: u64,
}

impl fmt::Display for Flip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bit {} of {}", self.bit, self.file.display())
    }
}

/// Flips one bit and returns it, or returns `None` if the member could not detect the corruption.
/// Returns an error if the log recovers a wrong state.
pub fn flip(disk: &MemoryDisk, segment_bytes: u64, rng: &mut Rng) -> Result<Option<Flip>, String> {
    let Some((path, bit)) = choose(disk, rng) else { return Ok(None) };
    let options = Options { dir: "/data/wal".into(), segment_bytes };
    let recover = |disk: MemoryDisk| Wal::open(Arc::new(disk), &options, 1, Arc::default());
    let Ok((_, before)) = recover(disk.fork()) else { return Ok(None) };
    let corrupt = disk.fork();
    corrupt.flip(&path, bit);
    if let Ok((_, after)) = recover(corrupt)
        && !same(&before, &after)
    {
        let without_last_frame = last_frame(disk).filter(|(file, start)| path == *file && *start <= bit / 8);
        let without_last_frame = without_last_frame.and_then(|(file, start)| {
            let cut = disk.fork();
            let mut bytes = disk.content(&file)?;
            bytes[start as usize..][..FRAME_HEADER_BYTES].fill(0);
            cut.set_content(&file, bytes);
            recover(cut).ok()
        });
        return if without_last_frame.is_some_and(|(_, expected)| same(&expected, &after)) {
            Ok(None)
        } else {
            Err(format!(
                "after a flip of {}, the log recovers {after:?} instead of {before:?}",
                Flip { file: path, bit }
            ))
        };
    }
    disk.flip(&path, bit);
    Ok(Some(Flip { file: path, bit }))
}

/// Chooses a bit in the log or in a snapshot. Half of the choices are near the start of the file,
/// because most of a segment is empty.
fn choose(disk: &MemoryDisk, rng: &mut Rng) -> Option<(PathBuf, u64)> {
    let mut files = Vec::new();
    for dir in ["/data", "/data/wal", "/data/snap"] {
        let names = disk.list(Path::new(dir)).ok()?;
        files.extend(names.into_iter().map(|name| Path::new(dir).join(name)));
    }
    // No start reads the copy of the identity.
    files.retain(|file| !file.ends_with("wal/identity"));
    files.retain(|file| disk.content(file).is_some_and(|content| !content.is_empty()));
    if files.is_empty() {
        return None;
    }
    let file = files.swap_remove(rng.usize(0..files.len()));
    let bits = disk.content(&file)?.len() as u64 * 8;
    let reach = if rng.bool() { bits } else { bits.min(8 * 8192) };
    Some((file, rng.u64(0..reach)))
}

/// Flips a bit that the next start depends on. The host may be running.
pub fn flip_needed_bit(disk: &MemoryDisk, rng: &mut Rng) -> Flip {
    loop {
        let file = rng.choice(needed_files(disk)).expect("there is an identity");
        let bytes = disk.content(&file).expect("the file exists");
        let is_segment = file.starts_with("/data/wal");
        let range = if is_segment { rng.choice(frames(&bytes)) } else { Some(0..bytes.len()) };
        if let Some(range) = range {
            let bit = rng.usize(8 * range.start..8 * range.end) as u64;
            disk.flip(&file, bit);
            return Flip { file, bit };
        }
    }
}

/// Returns the identity file, the newest snapshot and the log segments.
pub fn needed_files(disk: &MemoryDisk) -> Vec<PathBuf> {
    let list = |dir: &'static str, suffix: &'static str| {
        let names = disk.list(Path::new(dir)).expect("the disk works").into_iter();
        names.filter(move |name| name.ends_with(suffix)).map(move |name| Path::new(dir).join(name))
    };
    list("/data/wal", ".wal").chain(list("/data/snap", ".snap").max()).chain([IDENTITY.into()]).collect()
}

fn same(before: &Recovered, after: &Recovered) -> bool {
    let entries = |log: &Recovered| -> Vec<_> {
        log.entries.read().map(|entry| entry.expect("the entry was read before")).collect()
    };
    (&before.hard_state, entries(before), &before.directory_ids, before.compacted)
        == (&after.hard_state, entries(after), &after.directory_ids, after.compacted)
}

/// Returns the file and the offset of the last frame in the log, according to the file format.
/// Recovery must not lose any frame before it.
fn last_frame(disk: &MemoryDisk) -> Option<(PathBuf, u64)> {
    let mut names = disk.list(Path::new("/data/wal")).ok()?;
    names.retain(|name| name.ends_with(".wal"));
    let path = Path::new("/data/wal").join(names.into_iter().max()?);
    let last = frames(&disk.content(&path)?).pop()?;
    Some((path, last.start as u64))
}

/// Returns the bytes of each frame in a segment, without the padding.
fn frames(bytes: &[u8]) -> Vec<Range<usize>> {
    let salt = bytes[24..32].try_into().map(u64::from_le_bytes).expect("eight bytes");
    let (mut frames, mut next) = (Vec::new(), FIRST_FRAME);
    while let Some(frame) = bytes.get(next..).and_then(|rest| read_frame(rest, salt)) {
        frames.push(next..next + FRAME_HEADER_BYTES + frame.payload.len());
        next += frame.size_bytes();
    }
    frames
}
