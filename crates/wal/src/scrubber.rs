//! Verifies the files of a running member: everything that its next start will read.
//!
//! The log keeps changing during the verification. So the scrubber reads only frames that were
//! durable when it began, and ignores files that the member has purged since.
//!
//! A file is *bad* if it is corrupt, missing or unreadable. Before a repair replaces a bad file,
//! the scrubber *sets it aside*: it saves a copy for the operator.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_base::blocking::Throttle;
use raftkv_cluster::{BOOTSTRAP, LogPosition};
use tracing::warn;

use crate::disk::{Disk, DiskError};
use crate::identity::{DirectoryIdentity, IDENTITY, LOG_DIR, SNAPSHOT_DIR};
use crate::log::{Extent, WalStats};
use crate::mark::clear_reloaded;
use crate::snapshot::Snapshots;
use crate::{Error, Wal, recovery, segment, set_aside};

/// Files are dropped from the page cache in steps of this size. Dropping a whole file at once would
/// occupy a CPU for many milliseconds.
const CACHE_DROP_STEP_BYTES: u64 = 2 << 20;

/// Why the verification of a member's files failed.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// Some files are bad. The scrubber has saved copies, so a repair may replace the files.
    #[error(transparent)]
    Repairable(Error),
    /// Some files are bad, and saving a copy has failed. A repair must not replace the files,
    /// because it would delete their only copy.
    #[error("{error}; the repair was skipped, because no copy of the corrupt file could be saved: {cause}")]
    NotSetAside { error: Error, cause: DiskError },
    /// The files could not be checked, for example because the process is out of file descriptors.
    #[error(transparent)]
    Inconclusive(#[from] Error),
}

/// A file that is corrupt, missing or unreadable.
struct BadFile {
    path: PathBuf,
    error: Error,
}

/// Reads the files of a data directory. All methods block on the disk.
#[derive(Clone)]
pub struct Scrubber {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    identity: DirectoryIdentity,
    stats: Arc<WalStats>,
}

impl Scrubber {
    pub fn new(wal: &Wal, identity: DirectoryIdentity) -> Self {
        let data_dir = wal.directory().parent().expect("the log is in a data directory").to_owned();
        Scrubber { disk: wal.disk.clone(), data_dir, identity, stats: wal.stats.clone() }
    }

    /// Verifies both identity files, the log, and the `snapshot` after which the log starts.
    ///
    /// If files are bad, this sets them aside and returns the error of the first bad file. It also
    /// rewrites bad identity files. Repairing the snapshot and the log is left to the node.
    pub fn verify(&self, snapshot: LogPosition) -> Result<(), ScrubError> {
        let disk = self.disk.as_ref();
        self.identity.check_owner(disk, &self.data_dir)?;
        // Create the snapshot directory again if it was deleted, because the next snapshot needs
        // it.
        disk.create_dir(&self.data_dir.join(SNAPSHOT_DIR)).map_err(Error::from)?;

        let mut bad_files = Vec::new();
        let identity_dirs = [self.data_dir.clone(), self.data_dir.join(LOG_DIR)];
        for dir in &identity_dirs {
            add_if_bad(&mut bad_files, dir.join(IDENTITY), self.verify_identity(dir))?;
        }
        let has_bad_identity = !bad_files.is_empty();
        self.verify_snapshot(snapshot, &mut bad_files)?;
        self.verify_log(&mut bad_files)?;

        if bad_files.is_empty() {
            return Ok(());
        }

        let copied = bad_files.iter().try_for_each(|bad| self.keep_copy(&bad.path));
        let first_error = bad_files.remove(0).error;
        if let Err(cause) = copied {
            return Err(ScrubError::NotSetAside { error: first_error, cause });
        }
        if has_bad_identity {
            self.repair_identity(&identity_dirs);
        }
        Err(ScrubError::Repairable(first_error))
    }

    /// Rewrites the identity files. A failure is only logged: the next verification retries.
    fn repair_identity(&self, dirs: &[PathBuf]) {
        let saved = dirs.iter().try_for_each(|dir| self.identity.save(self.disk.as_ref(), dir));
        if let Err(error) = saved {
            warn!(
                %error,
                "cannot repair the `identity` file in the data directory; retrying at the next integrity check"
            );
        }
    }

    /// Returns whether a restart would miss the last frame, because its segment was deleted or
    /// replaced with an older copy. The log itself would not notice, because it keeps writing to
    /// the file that it has opened.
    ///
    /// This check reads only the segment header and one frame header, and sets no file aside.
    pub fn is_last_frame_lost(&self) -> bool {
        let Extent { last_segment, last_frame, .. } = *self.stats.extent.lock();
        let path = segment::path(&self.data_dir.join(LOG_DIR), last_segment);
        match recovery::has_frame_at(self.disk.as_ref(), &path, last_segment, last_frame) {
            Ok(has_frame) => !has_frame,
            Err(error) => error.is_bad_file(),
        }
    }

    fn keep_copy(&self, path: &Path) -> Result<(), DiskError> {
        if let Some(copy) = set_aside::keep_copy(self.disk.as_ref(), &self.data_dir, path)? {
            warn!(
                file = %path.display(),
                copy = %copy.display(),
                "saved a copy of a corrupt file before repairing it; check the disk"
            );
        }
        Ok(())
    }

    /// Removes the marker file that records a restart caused by a corrupt state.
    pub fn clear_reloaded(&self) -> Result<(), Error> {
        Ok(clear_reloaded(self.disk.as_ref(), &self.data_dir)?)
    }

    fn verify_identity(&self, dir: &Path) -> Result<(), Error> {
        let file = dir.join(IDENTITY);
        self.drop_from_page_cache(&file)?;
        if DirectoryIdentity::load(self.disk.as_ref(), dir)?.as_ref() != Some(&self.identity) {
            return Err(Error::Corrupt { file, offset: 0, why: "it does not match the running member".to_owned() });
        }
        Ok(())
    }

    fn verify_snapshot(&self, position: LogPosition, bad_files: &mut Vec<BadFile>) -> Result<(), Error> {
        // The log starts from the initial state, which has no snapshot file.
        if position == BOOTSTRAP {
            return Ok(());
        }
        let snapshots = Snapshots::open_read_only(self.disk.clone(), &self.data_dir);
        let path = snapshots.path(position);
        let opened = self.drop_from_page_cache(&path).and_then(|()| snapshots.read(position));
        let verified = match opened {
            // The member has purged this snapshot in the meantime: only newer ones are left.
            Err(_) if snapshots.list()?.first().is_some_and(|oldest| oldest.index > position.index) => Ok(()),
            Err(error) => Err(error),
            // Reading verifies each block. `Throttle` acts as a rate-limited `io::sink`.
            Ok((_, mut data)) => match io::copy(&mut data, &mut Throttle::default()) {
                Ok(_) => Ok(()),
                // `verify` reads the bad block again, and returns an `Error` instead of an I/O
                // error.
                Err(_) => data.verify(),
            },
        };
        add_if_bad(bad_files, path, verified)
    }

    /// Verifies the segments, newest first: each header tells where the previous segment must end.
    fn verify_log(&self, bad_files: &mut Vec<BadFile>) -> Result<(), Error> {
        let disk = self.disk.as_ref();
        let extent = *self.stats.extent.lock();
        let mut end_sequence = extent.next_sequence;
        for id in (extent.first_segment..=extent.last_segment).rev() {
            let path = segment::path(&self.data_dir.join(LOG_DIR), id);
            let verified =
                self.drop_from_page_cache(&path).and_then(|()| recovery::verify_segment(disk, &path, id, end_sequence));
            // A compaction may have purged this segment and all older ones in the meantime.
            if id < self.stats.extent.lock().first_segment {
                break;
            }
            end_sequence = match &verified {
                Ok(first_sequence) => *first_sequence,
                // If the header is unreadable too, the end of the previous segment is unknown. With
                // an end of 0, only that segment's header is verified.
                Err(_) => recovery::first_sequence(disk, &path, id).unwrap_or(0),
            };
            add_if_bad(bad_files, path, verified.map(drop))?;
        }
        Ok(())
    }

    /// Drops a file from the page cache, so that the next read comes from the disk. Cached pages
    /// would hide corruption on the disk.
    fn drop_from_page_cache(&self, path: &Path) -> Result<(), Error> {
        let mut file = self.disk.open(path)?;
        let mut throttle = Throttle::default();
        for steps in 1..=file.size()?.div_ceil(CACHE_DROP_STEP_BYTES) {
            // Each call drops a longer prefix of the file, so it frees one more step of pages.
            file.drop_from_page_cache(steps * CACHE_DROP_STEP_BYTES);
            throttle.pause();
        }
        Ok(())
    }
}

/// Adds `path` to `bad_files` if the check has found the file bad. Returns any other error.
fn add_if_bad(bad_files: &mut Vec<BadFile>, path: PathBuf, checked: Result<(), Error>) -> Result<(), Error> {
    match checked {
        Err(error) if error.is_bad_file() => bad_files.push(BadFile { path, error }),
        other => other?,
    }
    Ok(())
}
