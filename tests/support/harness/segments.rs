//! Damages the log of a member that is not running.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_client::MemberId;
use raftkv_wal::disk::RealDisk;
use raftkv_wal::{Append, Options, Wal, frame_ranges};

use crate::harness::copy_dir;

pub const SECTOR_BYTES: usize = 512;

/// Returns the segment files of a data directory, oldest first.
pub fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(data_dir.join("wal")).unwrap().map(|entry| entry.unwrap().path());
    let mut segments = Vec::from_iter(files.filter(|path| path.extension().is_some_and(|found| found == "wal")));
    // The names are numbers of equal width.
    segments.sort();
    segments
}

/// Flips one bit of the byte at `offset`.
pub fn flip(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

/// Flips a bit where `text` first occurs in a segment. A sector's checksum may interrupt the text.
pub fn flip_in_text(segment: &Path, text: &str) {
    const DATA_BYTES: usize = SECTOR_BYTES - 4;
    let file = fs::read(segment).unwrap();
    let stream = Vec::from_iter(file.chunks(SECTOR_BYTES).map(|sector| &sector[..DATA_BYTES])).concat();
    let at = stream.windows(text.len()).position(|found| found == text.as_bytes()).expect("the text is in the log");
    flip(segment, (at / DATA_BYTES * SECTOR_BYTES + at % DATA_BYTES) as u64);
}

/// Flips a bit in the last byte of the last frame, and returns the path of its segment.
pub fn flip_in_last_frame(data_dir: &Path) -> PathBuf {
    let segment = segments(data_dir).pop().unwrap();
    let frame = frame_ranges(&fs::read(&segment).unwrap()).pop().unwrap();
    flip(&segment, frame.end as u64 - 1);
    segment
}

/// Adds a torn write, as if the power had failed during the next append. `survives` decides for each
/// of its sectors except the last, which is lost. Returns false if the segment has no room for it.
pub fn tear(data_dir: &Path, mut survives: impl FnMut() -> bool) -> bool {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(&data_dir.join("wal"), &copy.path().join("wal"));
    let segment = segments(copy.path()).pop().unwrap();
    let options = Options { dir: copy.path().join("wal"), segment_bytes: segment.metadata().unwrap().len() };
    let (mut wal, _) = Wal::open(Arc::new(RealDisk), &options, 0, Arc::default()).unwrap();
    let mut torn = fs::read(&segment).unwrap();
    wal.append(&[Append { directory_ids: (1000..1200).map(|id| (MemberId(id), id)).collect(), ..Append::default() }])
        .unwrap();
    if segments(copy.path()).last() != Some(&segment) {
        return false;
    }

    let whole = fs::read(&segment).unwrap();
    let frame = frame_ranges(&whole).pop().unwrap();
    for sector in (frame.start / SECTOR_BYTES..(frame.end - 1) / SECTOR_BYTES).filter(|_| survives()) {
        let bytes = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
        torn[bytes.clone()].copy_from_slice(&whole[bytes]);
    }
    let original = File::options().write(true).open(segments(data_dir).pop().unwrap()).unwrap();
    original.write_all_at(&torn[..frame.end], 0).unwrap();
    original.sync_all().unwrap();
    true
}
