//! Flips a bit in a snapshot or in the log of a member, or zeroes a sector of its log.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raftkv_test_support::segments::{SECTOR_BYTES, flip, segments};
use raftkv_wal::frame_ranges;

use crate::random::Random;

/// A change that the disk has made to a file.
pub struct Damage {
    pub file: PathBuf,
    pub description: String,
}

/// Damages one file of a data directory.
pub fn damage(dir: &Path, random: &mut Random) -> anyhow::Result<Damage> {
    let mut snapshots = Vec::new();
    for entry in fs::read_dir(dir.join("snap"))? {
        snapshots.extend(Some(entry?.path()).filter(|path| path.extension().is_some_and(|found| found == "snap")));
    }
    snapshots.sort();
    if random.chance(25) && !snapshots.is_empty() {
        let file = snapshots.swap_remove(random.below(snapshots.len()));
        let offset = random.below(fs::metadata(&file)?.len() as usize);
        return Ok(flip_at(file, offset));
    }

    let mut segments = segments(dir);
    let is_in_last_frame = random.chance(40);
    let file = segments.swap_remove(if is_in_last_frame { segments.len() - 1 } else { random.below(segments.len()) });
    let last_frame = frame_ranges(&fs::read(&file)?).pop().expect("a segment has a frame");
    if is_in_last_frame {
        return Ok(flip_at(file, last_frame.start + random.below(last_frame.len())));
    }
    if random.chance(50) {
        return Ok(flip_at(file, random.below(last_frame.end)));
    }
    // Zeros in the last frame would look like a torn write.
    let offset = random.below(last_frame.start / SECTOR_BYTES) * SECTOR_BYTES;
    File::options().write(true).open(&file)?.write_all_at(&[0; SECTOR_BYTES], offset as u64)?;
    Ok(Damage { description: format!("zeros in the sector at byte {offset} of {}", file.display()), file })
}

fn flip_at(file: PathBuf, offset: usize) -> Damage {
    flip(&file, offset as u64);
    Damage { description: format!("a flipped bit in byte {offset} of {}", file.display()), file }
}
