//! Verifies the files of a running member: everything that its next start will read.
//!
//! The log keeps changing meanwhile. The scrubber reads only frames that were durable when it began,
//! and ignores a file that the member has released since.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_net::blocking::Throttle;

use super::disk::Disk;
use super::identity::{IDENTITY, Identity, LOG_DIR, SNAPSHOT_DIR};
use super::log::Stats;
use super::mark::clear_reloaded;
use super::snapshot::Snapshots;
use super::{Error, Wal, recovery, segment};
use crate::cluster::{BOOTSTRAP, LogPosition};

/// Evicting a whole file at once would occupy a CPU for many milliseconds.
const EVICTED_STEP_BYTES: u64 = 2 << 20;

/// Reads the files of a data directory. All methods block on the disk.
#[derive(Clone)]
pub struct Scrubber {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    identity: Identity,
    stats: Arc<Stats>,
}

impl Scrubber {
    pub fn new(wal: &Wal, identity: Identity) -> Self {
        let data_dir = wal.directory().parent().expect("the log is in a data directory").to_owned();
        Scrubber { disk: wal.disk.clone(), data_dir, identity, stats: wal.stats.clone() }
    }

    /// Verifies both identity files, the `snapshot` that the log continues, and the log.
    ///
    /// It replaces a bad identity file at once, and still returns the error. The node replaces the
    /// other files.
    pub fn verify(&self, snapshot: LogPosition) -> Result<(), Error> {
        let dirs = [self.data_dir.clone(), self.data_dir.join(LOG_DIR)];
        // The next snapshot needs its directory.
        self.disk.create_dir(&self.data_dir.join(SNAPSHOT_DIR))?;
        if let Err(error) = dirs.iter().try_for_each(|dir| self.verify_identity(dir)) {
            // The finding must name the fault, even if its repair fails. The next verification retries.
            let saved = dirs.iter().try_for_each(|dir| self.identity.save(self.disk.as_ref(), dir));
            saved.unwrap_or_else(|error| tracing::warn!(%error, "cannot replace the identity file"));
            return Err(error);
        }
        self.verify_snapshot(snapshot)?;
        self.verify_log()
    }

    /// Forgets that the member has restarted because of a corrupt state.
    pub fn clear_reloaded(&self) -> Result<(), Error> {
        Ok(clear_reloaded(self.disk.as_ref(), &self.data_dir)?)
    }

    fn verify_identity(&self, dir: &Path) -> Result<(), Error> {
        let file = dir.join(IDENTITY);
        self.evict(&file)?;
        if Identity::load(self.disk.as_ref(), dir)?.as_ref() != Some(&self.identity) {
            return Err(Error::Corrupt { file, offset: 0, why: "it belongs to another data directory".to_owned() });
        }
        Ok(())
    }

    fn verify_snapshot(&self, position: LogPosition) -> Result<(), Error> {
        if position == BOOTSTRAP {
            return Ok(());
        }
        let snapshots = Snapshots::open_read_only(self.disk.clone(), &self.data_dir);
        let LogPosition { index, term } = position;
        match self.evict(&snapshots.path(index, term)).and_then(|()| snapshots.read(index, term)) {
            // Purging removes the oldest snapshots first.
            Err(_) if snapshots.list()?.first().is_some_and(|oldest| oldest.index > index) => Ok(()),
            opened => {
                let (_, mut data) = opened?;
                // After a failure, `verify` reads the same block again, and returns the full error.
                io::copy(&mut data, &mut Throttle::default()).map(drop).or_else(|_| data.verify())
            }
        }
    }

    /// Reads the newest segment first, because its header tells where the previous one must end.
    fn verify_log(&self) -> Result<(), Error> {
        let extent = *self.stats.extent.lock();
        let mut end = extent.next_sequence;
        for id in (extent.first_segment..=extent.last_segment).rev() {
            let path = segment::path(&self.data_dir.join(LOG_DIR), id);
            let verified =
                self.evict(&path).and_then(|()| recovery::verify_segment(self.disk.as_ref(), &path, id, end));
            if id < self.stats.extent.lock().first_segment {
                break;
            }
            end = verified?;
        }
        Ok(())
    }

    /// Drops a file from the page cache, which would hide what is on the disk.
    fn evict(&self, path: &Path) -> Result<(), Error> {
        let mut file = self.disk.open(path)?;
        let mut throttle = Throttle::default();
        for steps in 1..=file.size()?.div_ceil(EVICTED_STEP_BYTES) {
            file.evict(steps * EVICTED_STEP_BYTES);
            throttle.pause();
        }
        Ok(())
    }
}
