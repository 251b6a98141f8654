//! Recognizes a data directory of version 0.2.
//!
//! This version cannot read such a directory, and must not take it for a corrupt one of its own,
//! which it would mark or set aside. The operator needs the files unchanged, to take a backup with
//! 0.2.

use std::path::{Path, PathBuf};

use crate::disk::Disk;
use crate::error::Error;
use crate::identity::{DirectoryIdentity, LOG_DIR, SNAPSHOT_DIR};
use crate::segment;
use crate::segment::{BadHeader, SegmentHeader};
use crate::set_aside::SET_ASIDE;
use crate::snapshot::{SnapshotReader, Trailer};

const IDENTITY_VERSION: u32 = 5;
const SEGMENT_VERSION: u32 = 4;

/// Fails if version 0.2 wrote the data directory. Call this before anything writes to it.
///
/// Any one intact file is proof enough. Unreadable files are skipped, because the code that opens
/// the directory reports them.
pub fn reject_directory_of_0_2(disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
    if let Ok(Some(_)) = DirectoryIdentity::load(disk, data_dir) {
        return Ok(());
    }
    // If the member was stopped after moving its files aside to rejoin, they are all in
    // `set-aside/`.
    for dir in [data_dir.to_owned(), data_dir.join(SET_ASIDE)] {
        let log = dir.join(LOG_DIR);
        let found = find_identity(disk, &dir)
            .or_else(|| find_identity(disk, &log))
            .or_else(|| find_segment(disk, &log))
            .or_else(|| find_snapshot(disk, &dir.join(SNAPSHOT_DIR)));
        if let Some(file) = found {
            return Err(Error::From0_2 { file });
        }
    }
    Ok(())
}

fn find_identity(disk: &dyn Disk, dir: &Path) -> Option<PathBuf> {
    match DirectoryIdentity::load(disk, dir) {
        Err(Error::OtherFormat { file, version: IDENTITY_VERSION }) => Some(file),
        Ok(_) | Err(_) => None,
    }
}

fn find_segment(disk: &dyn Disk, dir: &Path) -> Option<PathBuf> {
    let is_from_0_2 = |path: &PathBuf| {
        let mut block = vec![0; segment::HEADER_BYTES as usize];
        let is_read = disk.open(path).and_then(|file| file.read_at(0, &mut block)).is_ok();
        is_read && SegmentHeader::decode(&block) == Err(BadHeader::OtherFormat { version: SEGMENT_VERSION })
    };
    let ids = segment::ids(disk, dir).ok()?;
    ids.into_iter().map(|id| segment::path(dir, id)).find(is_from_0_2)
}

fn find_snapshot(disk: &dyn Disk, dir: &Path) -> Option<PathBuf> {
    let is_from_0_2 = |path: &PathBuf| {
        let Ok(file) = disk.open(path) else { return false };
        SnapshotReader::open_backup(file, path, Trailer::Forbidden).is_ok_and(|(meta, _)| meta.is_from_0_2)
    };
    let names = disk.list(dir).ok()?;
    names.into_iter().map(|name| dir.join(name)).find(is_from_0_2)
}
