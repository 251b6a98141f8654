//! The spare segment: a file that is ready before the log needs its next segment.
//!
//! For example, the log writes to segment 7. Meanwhile, a second thread reserves the disk space of
//! a file `spare.new` and renames it to `spare`. When segment 7 is full, the log takes the spare
//! and makes it segment 8, without waiting for disk space. When a snapshot covers segment 3, that
//! file becomes the next spare.
//!
//! The log thread takes the spare and recycles old segments. A second thread prepares new spares. A
//! lock on the spare's state keeps the two threads from renaming the file at the same time. A file
//! named `spare` is always complete.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use raftkv_cluster::metrics::Metrics;

use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::segment::draft_path;
use crate::{FreeSpace, Options, sector};

const NAME: &str = "spare";
const UNFINISHED: &str = "spare.new";

/// Removes the spare of a log that will never be appended to again.
pub fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    disk.remove_if_exists(&dir.join(UNFINISHED))?;
    Ok(disk.remove_if_exists(&dir.join(NAME))?)
}

/// Returns whether a file's disk space is reserved, so that the log can overwrite the file even on
/// a full disk.
///
/// A copy-on-write file reserves no space. On btrfs, that applies to every segment that was created
/// without the no-copy-on-write attribute, such as a copy. If the check fails, this returns false,
/// because allocating a new file is the safe choice.
pub fn reserves_space(disk: &dyn Disk, path: &Path) -> bool {
    match disk.is_copy_on_write(path) {
        Ok(is_copy_on_write) => !is_copy_on_write,
        Err(error) => {
            tracing::warn!(%error, "cannot reuse a WAL segment; preallocating a new one");
            false
        }
    }
}

/// The spare segment of a log.
pub struct Spare {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    pub segment_bytes: u64,
    state: Mutex<SpareState>,
    /// True if the state is `Ready`. It can be read without the lock, which is held during file
    /// operations.
    ready: AtomicBool,
    /// The last attempt to prepare a spare found the disk full.
    full: AtomicBool,
    /// The error of the last attempt to prepare a spare, unless the cause was a full disk.
    error: Mutex<Option<String>>,
    /// The free disk space, measured when a segment was last allocated or freed.
    free_bytes: AtomicU64,
    metrics: Arc<Metrics>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpareState {
    Absent,
    Preparing,
    Ready,
}

impl Spare {
    /// Finds the spare of an earlier run, and removes unfinished files.
    pub fn open(disk: Arc<dyn Disk>, options: &Options, metrics: Arc<Metrics>) -> Result<Spare, Error> {
        let Options { dir, segment_bytes } = options.clone();
        disk.remove_if_exists(&dir.join(UNFINISHED))?;
        disk.remove_if_exists(&draft_path(&dir))?;
        let state = match disk.size(&dir.join(NAME))? {
            Some(size) if size == segment_bytes && reserves_space(disk.as_ref(), &dir.join(NAME)) => SpareState::Ready,
            // The earlier run used another segment size, or left copy-on-write on.
            Some(_) => {
                disk.remove(&dir.join(NAME))?;
                SpareState::Absent
            }
            None => SpareState::Absent,
        };
        let ready = AtomicBool::new(state == SpareState::Ready);
        let full = AtomicBool::new(false);
        let free_bytes = disk.free_bytes(&dir)?.into();
        Ok(Spare {
            disk,
            dir,
            segment_bytes,
            state: Mutex::new(state),
            ready,
            full,
            error: Mutex::default(),
            free_bytes,
            metrics,
        })
    }

    /// Takes the spare, if it is ready, and renames it to the *draft* name, which a segment has
    /// until its first frame is durable.
    pub fn take(&self) -> Result<Option<Box<dyn DiskFile>>, Error> {
        let mut state = self.state.lock();
        if *state != SpareState::Ready {
            return Ok(None);
        }
        self.set_state(&mut state, SpareState::Absent);
        // The file may be gone, for example if an operator has deleted the log directory.
        if self.disk.size(&self.dir.join(NAME))?.is_none() {
            return Ok(None);
        }
        let draft = draft_path(&self.dir);
        self.disk.rename(&self.dir.join(NAME), &draft)?;
        Ok(Some(self.disk.open(&draft)?))
    }

    /// Turns an old segment into the spare. The caller syncs the directory.
    ///
    /// The segment is removed instead if a spare is already ready or being prepared, if the segment
    /// has another size, or if it is copy-on-write.
    pub fn recycle(&self, old_segment: &Path) -> Result<(), Error> {
        let mut state = self.state.lock();
        if *state == SpareState::Absent
            && self.disk.size(old_segment)? == Some(self.segment_bytes)
            && reserves_space(self.disk.as_ref(), old_segment)
        {
            self.disk.rename(old_segment, &self.dir.join(NAME))?;
            self.set_state(&mut state, SpareState::Ready);
            self.set_full(false);
        } else {
            self.disk.remove(old_segment)?;
        }
        self.measure_free_space()
    }

    /// Preallocates a spare if there is none.
    pub fn prepare(&self) -> Result<(), Error> {
        {
            let mut state = self.state.lock();
            if *state != SpareState::Absent {
                return Ok(());
            }
            self.set_state(&mut state, SpareState::Preparing);
        }

        // Allocation is slow, so it runs without the lock, which the log thread may need.
        let reserved = self.reserve();
        let mut state = self.state.lock();
        let result = reserved.and_then(|()| self.publish());
        match &result {
            Ok(()) => {
                self.set_state(&mut state, SpareState::Ready);
                self.set_full(false);
            }
            Err(error) => {
                self.set_state(&mut state, SpareState::Absent);
                if error.is_disk_full() {
                    self.set_full(true);
                } else {
                    *self.error.lock() = Some(error.to_string());
                }
                self.remove_unfinished();
            }
        }
        result
    }

    /// Replaces a ready spare with a new file, because a recycled spare still contains old entries.
    ///
    /// Only the log thread may call this. No lock is needed then, because the spare thread leaves a
    /// ready spare alone.
    pub fn renew(&self) -> Result<(), Error> {
        if !self.is_ready() {
            return Ok(());
        }
        // The node may have accepted appends that need the spare's space, so the old file stays
        // until the new file exists.
        self.reserve().and_then(|()| self.publish()).inspect_err(|_| self.remove_unfinished())
    }

    /// Renames `spare.new` to `spare`.
    fn publish(&self) -> Result<(), Error> {
        self.disk.rename(&self.dir.join(UNFINISHED), &self.dir.join(NAME))?;
        Ok(self.disk.sync_dir(&self.dir)?)
    }

    /// Creates `spare.new`, and allocates its disk space.
    fn reserve(&self) -> Result<(), Error> {
        let mut file = self.disk.create(&self.dir.join(UNFINISHED))?;
        file.allocate(self.segment_bytes)?;
        file.sync_data()?;
        self.measure_free_space()
    }

    fn measure_free_space(&self) -> Result<(), Error> {
        self.free_bytes.store(self.disk.free_bytes(&self.dir)?, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the free disk space, measured when a segment was last allocated or freed.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Removes an unfinished spare immediately, because the log may need the disk space.
    fn remove_unfinished(&self) {
        if let Err(error) = self.disk.remove_if_exists(&self.dir.join(UNFINISHED)) {
            tracing::warn!(%error, "cannot remove a partly preallocated WAL segment; the next start removes it");
        }
    }

    /// Returns why the last attempt to prepare a spare failed, unless the disk was full.
    pub fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    /// Records whether the disk had space for a spare, and clears the error of an earlier attempt.
    fn set_full(&self, full: bool) {
        *self.error.lock() = None;
        self.full.store(full, Ordering::Relaxed);
        self.metrics.wal_disk_full.set(full.into());
    }

    /// Returns `Full` if the disk had no space for the last spare.
    pub fn free_space(&self) -> FreeSpace {
        if self.full.load(Ordering::Relaxed) { FreeSpace::Full } else { FreeSpace::Ok }
    }

    /// Returns the space for frames in the spare, or 0 if it is not ready.
    pub fn available_bytes(&self) -> u64 {
        if self.is_ready() { sector::capacity(self.segment_bytes) } else { 0 }
    }

    /// Returns the disk space of the spare, or 0 if it is not ready.
    pub fn disk_bytes(&self) -> u64 {
        if self.is_ready() { self.segment_bytes } else { 0 }
    }

    fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    fn set_state(&self, state: &mut SpareState, to: SpareState) {
        *state = to;
        self.ready.store(to == SpareState::Ready, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::HEADER_BYTES;
    use crate::testing::MemoryDisk;

    const DIR: &str = "/data/wal";
    const SEGMENT_BYTES: u64 = 2 * HEADER_BYTES;

    fn open(disk: &MemoryDisk, segment_bytes: u64) -> Spare {
        Spare::open(Arc::new(disk.clone()), &Options { dir: DIR.into(), segment_bytes }, Arc::default()).unwrap()
    }

    /// An operator may change the segment size between two starts.
    #[test]
    fn spare_of_another_size_is_removed_at_start() {
        for size in [SEGMENT_BYTES - 1, SEGMENT_BYTES, SEGMENT_BYTES + 1] {
            let disk = MemoryDisk::new();
            open(&disk, SEGMENT_BYTES).prepare().unwrap();
            let spare = open(&disk, size);
            let fits = size == SEGMENT_BYTES;
            assert_eq!(spare.available_bytes(), if fits { sector::capacity(SEGMENT_BYTES) } else { 0 });
            assert_eq!(disk.list(DIR.as_ref()).unwrap().len(), usize::from(fits), "{size} bytes");
            assert_eq!((spare.take().unwrap().is_some(), spare.available_bytes()), (fits, 0));
            assert!(spare.take().unwrap().is_none(), "there was one spare at most");
        }
    }

    #[test]
    fn old_segment_is_recycled_if_its_size_fits() {
        let disk = MemoryDisk::new();
        let old = Path::new("/data/wal/old");
        let spare = open(&disk, SEGMENT_BYTES);
        for (size, recycled) in [(SEGMENT_BYTES - 1, 0), (SEGMENT_BYTES + 1, 0), (SEGMENT_BYTES, 1), (SEGMENT_BYTES, 1)]
        {
            disk.set_content(old, vec![7; size as usize]);
            spare.recycle(old).unwrap();
            assert_eq!((disk.size(old).unwrap(), disk.list(DIR.as_ref()).unwrap().len()), (None, recycled));
            assert_eq!(spare.disk_bytes(), SEGMENT_BYTES * recycled as u64);
        }
    }

    #[test]
    fn copy_on_write_files_are_not_reused() {
        let disk = MemoryDisk::new();
        let old = Path::new("/data/wal/old");
        open(&disk, SEGMENT_BYTES).prepare().unwrap();
        disk.set_content(old, vec![7; SEGMENT_BYTES as usize]);
        disk.set_copy_on_write();

        let spare = open(&disk, SEGMENT_BYTES);
        assert_eq!((spare.available_bytes(), disk.used_bytes()), (0, SEGMENT_BYTES), "the spare is gone");
        spare.recycle(old).unwrap();
        assert_eq!((spare.available_bytes(), disk.used_bytes()), (0, 0), "so is the old segment");
    }

    #[test]
    fn recycled_segment_frees_space_on_full_disk() {
        let disk = MemoryDisk::new();
        let old = Path::new("/data/wal/old");
        let spare = open(&disk, SEGMENT_BYTES);
        disk.set_content(old, vec![7; SEGMENT_BYTES as usize]);
        disk.set_capacity(Some(2 * SEGMENT_BYTES - 1));
        assert!(spare.prepare().unwrap_err().is_disk_full());
        assert_eq!((spare.free_space(), spare.available_bytes()), (FreeSpace::Full, 0));
        spare.recycle(old).unwrap();
        assert_eq!((spare.free_space(), spare.available_bytes()), (FreeSpace::Ok, sector::capacity(SEGMENT_BYTES)));
        spare.prepare().unwrap();
        assert_eq!(disk.used_bytes(), SEGMENT_BYTES, "there is a spare already");
    }

    #[test]
    fn disk_error_is_reported_until_a_spare_is_ready() {
        let disk = MemoryDisk::new();
        let spare = open(&disk, SEGMENT_BYTES);
        disk.fail_at(disk.operations());
        let error = spare.prepare().unwrap_err();
        assert_eq!(spare.error(), Some(error.to_string()));
        spare.prepare().unwrap();
        assert_eq!(spare.error(), None);
    }

    #[test]
    fn spare_can_be_prepared_after_disk_error() {
        let disk = MemoryDisk::new();
        let spare = open(&disk, SEGMENT_BYTES);
        disk.fail_at(disk.operations() + 1);
        assert!(!spare.prepare().unwrap_err().is_disk_full());
        assert_eq!((spare.free_space(), spare.available_bytes(), disk.used_bytes()), (FreeSpace::Ok, 0, 0));
        spare.prepare().unwrap();
        assert!(spare.take().unwrap().is_some());
    }

    /// The process may be stopped while it prepares a spare, or before a new segment has its name.
    #[test]
    fn unfinished_files_are_removed_at_start() {
        let disk = MemoryDisk::new();
        let spare = open(&disk, SEGMENT_BYTES);
        spare.prepare().unwrap();
        spare.take().unwrap().unwrap();
        disk.set_content(&Path::new(DIR).join(UNFINISHED), vec![0; SEGMENT_BYTES as usize]);
        assert_eq!((spare.available_bytes(), disk.used_bytes()), (0, 2 * SEGMENT_BYTES));
        let spare = open(&disk, SEGMENT_BYTES);
        assert_eq!((spare.available_bytes(), disk.used_bytes()), (0, 0));
    }
}
