//! Flips a bit in a snapshot or in the log of a member, but not in the last frame of the log.
//! Corruption there looks like a torn write (`docs/design/formats.md`), so the member cannot detect
//! it.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use raftkv_wal::record::read_frame;

use crate::random::Random;

/// Offset of the first frame, after the header of the segment.
const FIRST_FRAME: usize = 4096;

/// A bit that was flipped.
pub struct Flip {
    pub file: PathBuf,
    byte: usize,
    bit: u32,
}

impl fmt::Display for Flip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bit {} of byte {} of {}", self.bit, self.byte, self.file.display())
    }
}

/// Flips one bit. Returns `None` if the member has no data that may be corrupted.
pub fn flip(dir: &Path, random: &mut Random) -> anyhow::Result<Option<Flip>> {
    let mut snapshots = files(&dir.join("snap"), "snap")?;
    let segments = files(&dir.join("wal"), "wal")?;
    let wants_snapshot = random.chance(30) && !snapshots.is_empty();
    let regions = if wants_snapshot {
        let file = snapshots.swap_remove(random.below(snapshots.len()));
        let length = fs::metadata(&file)?.len() as usize;
        vec![(file, length)]
    } else {
        before_the_last_frame(segments)?
    };
    let total: usize = regions.iter().map(|(_, length)| length).sum();
    if total == 0 {
        return Ok(None);
    }
    let mut offset = random.below(total);
    for (file, length) in regions {
        if offset < length {
            let bit = random.below(8) as u32;
            let mut bytes = fs::read(&file)?;
            bytes[offset] ^= 1 << bit;
            fs::write(&file, bytes)?;
            return Ok(Some(Flip { file, byte: offset, bit }));
        }
        offset -= length;
    }
    unreachable!("the offset is less than the total")
}

fn files(dir: &Path, extension: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
    // The names are numbers of equal width.
    files.sort();
    Ok(files)
}

/// Returns the segments in order, each with the number of bytes before the last frame of the log.
fn before_the_last_frame(segments: Vec<PathBuf>) -> anyhow::Result<Vec<(PathBuf, usize)>> {
    let mut regions = Vec::new();
    for file in segments {
        let frames = frames(&fs::read(&file)?);
        match frames.last() {
            // The segment has no frame, so the last frame is in the previous one.
            None => break,
            Some(last) => regions.push((file, *last)),
        }
    }
    Ok(regions)
}

/// Returns the offsets of the frames in a segment.
fn frames(bytes: &[u8]) -> Vec<usize> {
    let mut found = Vec::new();
    let Some(salt) = bytes.get(24..32) else { return found };
    let salt = u64::from_le_bytes(salt.try_into().expect("eight bytes"));
    let mut offset = FIRST_FRAME;
    while let Some(frame) = bytes.get(offset..).and_then(|rest| read_frame(rest, salt)) {
        found.push(offset);
        offset += frame.size_bytes();
    }
    found
}
