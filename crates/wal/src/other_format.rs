//! Refuses a data directory whose format this version does not know.
//!
//! A member must not mistake such a directory for an empty or a corrupt one, because it would then
//! overwrite the files, mark them or set them aside. The version that wrote the files needs them
//! unchanged.

use std::path::Path;

use crate::disk::Disk;
use crate::error::Error;
use crate::identity::{DirectoryIdentity, LOG_DIR, SNAPSHOT_DIR};
use crate::segment;
use crate::segment::{BadHeader, SegmentHeader};
use crate::set_aside::SET_ASIDE;
use crate::snapshot::SnapshotReader;

/// Fails with [`Error::OtherFormat`] if the data directory has an unknown format. Call this before
/// anything writes to the directory.
///
/// The identity file determines the format. If that file is missing or corrupt, the directory is
/// rejected if any intact file has an unknown format. Unreadable files are skipped, because the
/// code that opens the directory reports them.
pub fn reject_other_format(disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
    if let Ok(Some(_)) = DirectoryIdentity::load(disk, data_dir) {
        return Ok(());
    }
    // If the member was stopped after moving its files aside to rejoin, they are all in
    // `set-aside/`.
    for dir in [data_dir.to_owned(), data_dir.join(SET_ASIDE)] {
        let log = dir.join(LOG_DIR);
        let snapshots = dir.join(SNAPSHOT_DIR);
        only_other_format(DirectoryIdentity::load(disk, &dir))?;
        only_other_format(DirectoryIdentity::load(disk, &log))?;
        for id in segment::ids(disk, &log).unwrap_or_default() {
            only_other_format(check_segment(disk, &segment::path(&log, id)))?;
        }
        for name in disk.list(&snapshots).unwrap_or_default() {
            only_other_format(check_snapshot(disk, &snapshots.join(name)))?;
        }
    }
    Ok(())
}

fn only_other_format<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error @ Error::OtherFormat { .. }) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn check_segment(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    let mut block = vec![0; segment::HEADER_BYTES as usize];
    disk.open(path)?.read_at(0, &mut block)?;
    match SegmentHeader::decode(&block) {
        Err(BadHeader::OtherFormat { version }) => Err(Error::OtherFormat { file: path.to_owned(), version }),
        Ok(_) | Err(BadHeader::Corrupt) => Ok(()),
    }
}

fn check_snapshot(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    SnapshotReader::open(disk.open(path)?, path).map(drop)
}
