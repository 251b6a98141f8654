//! An in-memory disk for tests and for the simulation.
//!
//! It tracks what was synced. [`MemoryDisk::crash`] cuts the power, and the caller decides for each
//! unsynced sector and file name if it survives. The disk can also fail any single operation, run
//! out of space and flip bits. Directories themselves are durable immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::disk::{Disk, DiskError, DiskFile, MovedDir};

/// A disk writes a sector completely or not at all.
const SECTOR_BYTES: usize = 512;

/// An in-memory disk. Clones share the same files.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Debug, Clone, Default)]
struct Shared {
    files: BTreeMap<u64, Content>,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    /// Changes of file names that are not durable yet, with their directory, oldest first.
    changes: Vec<(PathBuf, Change)>,
    capacity_bytes: Option<u64>,
    operations: u64,
    syncs: u64,
    deletions: u64,
    moved_dir: Option<MovedDir>,
    is_copy_on_write: bool,
    fail_at: Option<u64>,
    stop_at: Option<u64>,
    crashes: u64,
    seed: u64,
    random_calls: u64,
}

#[derive(Debug, Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    durable_len: usize,
    /// Earlier contents of each sector written since the last sync, oldest first.
    dirty: BTreeMap<usize, Vec<Vec<u8>>>,
    /// The durable content of sectors whose sync failed. As on Linux, the sectors read as written,
    /// and later syncs skip them. Only another write makes them durable.
    lost: BTreeMap<usize, Vec<u8>>,
}

#[derive(Debug, Clone)]
enum Change {
    Link(PathBuf, u64),
    Rename(PathBuf, PathBuf),
    Unlink(PathBuf),
}

impl MemoryDisk {
    pub fn new() -> Self {
        MemoryDisk::default()
    }

    /// Creates an empty disk whose random numbers depend only on `seed`.
    pub fn seeded(seed: u64) -> Self {
        let disk = MemoryDisk::default();
        disk.shared().seed = seed;
        disk
    }

    /// Returns an independent copy of the disk.
    pub fn fork(&self) -> Self {
        MemoryDisk { shared: Arc::new(Mutex::new(self.shared().clone())) }
    }

    /// Returns the current content of all files, synced or not.
    pub fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let shared = self.shared();
        shared.names.iter().map(|(path, id)| (path.clone(), shared.files[id].bytes.clone())).collect()
    }

    /// Simulates that a directory's path now leads elsewhere, as after a mount. The files on this
    /// disk stay usable, like those of a directory that is held open.
    pub fn set_moved_dir(&self, dir: Option<MovedDir>) {
        self.shared().moved_dir = dir;
    }

    /// Reports all files as copy-on-write from now on.
    #[cfg(test)]
    pub fn set_copy_on_write(&self) {
        self.shared().is_copy_on_write = true;
    }

    /// Returns the number of files that were removed or renamed so far.
    pub fn deletions(&self) -> u64 {
        self.shared().deletions
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.shared().capacity_bytes = bytes;
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.names.values().map(|id| shared.files[id].bytes.len() as u64).sum()
    }

    /// Returns the number of operations so far. Each call of a [`Disk`] or [`DiskFile`] method that
    /// can fail with an injected fault counts as one.
    pub fn operations(&self) -> u64 {
        self.shared().operations
    }

    /// Returns the number of file syncs so far.
    pub fn syncs(&self) -> u64 {
        self.shared().syncs
    }

    /// Makes the operation with this number fail with an I/O error. The first operation has number
    /// 0.
    ///
    /// A failed write still changes the file, unsynced. After a failed sync, the written data can
    /// be read, but the next crash loses it.
    pub fn fail_at(&self, operation: u64) {
        self.shared().fail_at = Some(operation);
    }

    /// Cuts the power during the operation with this number. It and all later operations fail until
    /// [`MemoryDisk::crash`].
    pub fn stop_at(&self, operation: u64) {
        self.shared().stop_at = Some(operation);
    }

    /// Returns true if an operation is scheduled to fail and has not failed yet.
    pub fn has_pending_fault(&self) -> bool {
        let shared = self.shared();
        shared.fail_at.is_some_and(|fail| shared.operations <= fail)
    }

    /// Returns true if the total size of all files is limited.
    pub fn has_capacity_limit(&self) -> bool {
        self.shared().capacity_bytes.is_some()
    }

    /// Returns true if the power was cut by [`MemoryDisk::stop_at`] and is still off.
    pub fn has_stopped(&self) -> bool {
        let shared = self.shared();
        shared.stop_at.is_some_and(|stop| shared.operations > stop)
    }

    /// Cancels the scheduled faults that have not happened yet.
    pub fn heal(&self) {
        let mut shared = self.shared();
        shared.fail_at = None;
        if shared.stop_at.is_some_and(|stop| shared.operations <= stop) {
            shared.stop_at = None;
        }
    }

    /// Simulates a power failure and a restart.
    ///
    /// The caller's `survives` function decides whether each unsynced change reaches the disk: a
    /// write to a sector, a new file size or a new file name. In each directory, name changes
    /// survive in order. Files that were open return errors from now on.
    pub fn crash(&self, survives: &mut dyn FnMut() -> bool) {
        let mut shared = self.shared();
        let mut broken: BTreeSet<PathBuf> = BTreeSet::new();
        for (dir, change) in std::mem::take(&mut shared.changes) {
            if !broken.contains(&dir) && survives() {
                change.apply(&mut shared.durable_names);
            } else {
                broken.insert(dir);
            }
        }
        shared.names = shared.durable_names.clone();
        for content in shared.files.values_mut() {
            content.crash(survives);
        }
        shared.crashes += 1;
        shared.stop_at = None;
        shared.fail_at = None;
    }

    /// Returns the current content of a file, synced or not.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let shared = self.shared();
        shared.names.get(path).map(|id| shared.files[id].bytes.clone())
    }

    /// Replaces the content of a file, durably. Open handles see the new content.
    pub fn set_content(&self, path: &Path, bytes: Vec<u8>) {
        let mut shared = self.shared();
        let next = shared.files.keys().last().map_or(0, |last| last + 1);
        let id = shared.names.get(path).copied().unwrap_or(next);
        shared.names.insert(path.to_owned(), id);
        shared.durable_names.insert(path.to_owned(), id);
        let durable_len = bytes.len();
        shared.files.insert(id, Content { bytes, durable_len, ..Content::default() });
    }

    /// Deletes a directory with all files below it, durably.
    pub fn delete_tree(&self, dir: &Path) {
        let mut shared = self.shared();
        shared.names.retain(|path, _| !path.starts_with(dir));
        shared.durable_names.retain(|path, _| !path.starts_with(dir));
    }

    /// Flips one bit of a file: bit `bit % 8` of byte `bit / 8`.
    pub fn flip(&self, path: &Path, bit: u64) {
        let mut bytes = self.content(path).expect("the file to corrupt exists");
        bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
        self.set_content(path, bytes);
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().expect("no thread panics while it holds the lock")
    }
}

impl Content {
    fn crash(&mut self, survives: &mut dyn FnMut() -> bool) {
        for (sector, below) in std::mem::take(&mut self.lost) {
            self.restore(sector, &below);
        }
        for (sector, mut versions) in std::mem::take(&mut self.dirty) {
            // After several unsynced writes to a sector, any of them may be the last that reached
            // the disk.
            let mut kept = None;
            while !versions.is_empty() && !survives() {
                kept = versions.pop();
            }
            if let Some(kept) = kept {
                self.restore(sector, &kept);
            }
        }
        if self.bytes.len() != self.durable_len && !survives() {
            self.bytes.resize(self.durable_len, 0);
        }
        self.durable_len = self.bytes.len();
    }

    fn restore(&mut self, sector: usize, version: &[u8]) {
        let start = sector * SECTOR_BYTES;
        self.bytes[start..start + version.len()].copy_from_slice(version);
    }

    /// Handles a failed sync: the unsynced sectors count as clean, but their data never reached the
    /// disk.
    fn drop_dirty_sectors(&mut self) {
        for (sector, versions) in std::mem::take(&mut self.dirty) {
            let below = versions.into_iter().next().expect("a dirty sector has an earlier version");
            self.lost.entry(sector).or_insert(below);
        }
    }
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Change::Link(path, id) => {
                names.insert(path.clone(), *id);
            }
            Change::Rename(from, to) => {
                let moved = Vec::from_iter(names.extract_if(.., |path, _| path.starts_with(from)));
                let renamed = |path: PathBuf| to.iter().chain(path.iter().skip(from.iter().count())).collect();
                names.extend(moved.into_iter().map(|(path, id)| (renamed(path), id)));
            }
            Change::Unlink(path) => {
                names.remove(path);
            }
        }
    }
}

impl Shared {
    /// Counts an operation and injects the scheduled fault. An error comes with a flag: if it is
    /// true, the operation takes effect although it fails.
    fn count_operation(&mut self, operation: &'static str, path: &Path) -> Result<(), (bool, DiskError)> {
        let number = self.operations;
        self.operations += 1;
        let stopped = self.stop_at.is_some_and(|stop| number >= stop);
        if stopped || self.fail_at == Some(number) {
            return Err((self.stop_at.is_none_or(|stop| number == stop), eio(operation, path)));
        }
        Ok(())
    }

    fn change(&mut self, path: &Path, change: Change) {
        self.deletions += u64::from(!matches!(change, Change::Link(..)));
        change.apply(&mut self.names);
        self.changes.push((path.parent().unwrap_or(path).to_owned(), change));
    }

    fn sync_dir(&mut self, dir: &Path) {
        for (_, change) in self.changes.extract_if(.., |(of, _)| of == dir) {
            change.apply(&mut self.durable_names);
        }
    }

    fn extend(&mut self, id: u64, len: usize, operation: &'static str, path: &Path) -> Result<(), DiskError> {
        let used: usize = self.names.values().map(|id| self.files[id].bytes.len()).sum();
        let content = self.files.get_mut(&id).expect("an open file has content");
        let more = len.saturating_sub(content.bytes.len());
        if more > 0 && self.capacity_bytes.is_some_and(|capacity| (used + more) as u64 > capacity) {
            return Err(error(operation, path, io::ErrorKind::StorageFull.into()));
        }
        // Unoptimized, `resize` would write a segment byte by byte.
        content.bytes.extend_from_slice(&vec![0; more]);
        Ok(())
    }
}

fn error(operation: &'static str, path: &Path, source: io::Error) -> DiskError {
    DiskError { operation, path: path.to_owned(), source }
}

fn eio(operation: &'static str, path: &Path) -> DiskError {
    error(operation, path, io::Error::other("input/output error (injected)"))
}

/// Runs `act`, the effect of an operation, unless a scheduled fault prevents it.
fn operate<T>(
    shared: &mut Shared,
    operation: &'static str,
    path: &Path,
    act: impl FnOnce(&mut Shared) -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    match shared.count_operation(operation, path) {
        Ok(()) => act(shared),
        Err((takes_effect, error)) => {
            if takes_effect {
                act(shared)?;
            }
            Err(error)
        }
    }
}

struct MemoryFile {
    disk: MemoryDisk,
    id: u64,
    path: PathBuf,
    /// The number of crashes before the file was opened. The handle becomes invalid at the next
    /// crash.
    crashes: u64,
}

impl Disk for MemoryDisk {
    fn create_dir(&self, dir: &Path) -> Result<(), DiskError> {
        operate(&mut self.shared(), "create directory", dir, |_| Ok(()))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, DiskError> {
        operate(&mut self.shared(), "list", dir, |shared| {
            let here = shared.names.keys().filter(|path| path.parent() == Some(dir));
            Ok(here.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
        })
    }

    fn open(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        operate(&mut self.shared(), "open", path, |shared| match shared.names.get(path) {
            None => Err(error("open", path, io::ErrorKind::NotFound.into())),
            Some(id) => {
                let (disk, path) = (self.clone(), path.to_owned());
                Ok(Box::new(MemoryFile { disk, id: *id, path, crashes: shared.crashes }) as Box<dyn DiskFile>)
            }
        })
    }

    fn create(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        operate(&mut self.shared(), "create", path, |shared| {
            if shared.names.contains_key(path) {
                return Err(error("create", path, io::ErrorKind::AlreadyExists.into()));
            }
            let id = shared.files.keys().last().map_or(0, |last| last + 1);
            shared.files.insert(id, Content::default());
            shared.change(path, Change::Link(path.to_owned(), id));
            let (disk, path) = (self.clone(), path.to_owned());
            Ok(Box::new(MemoryFile { disk, id, path, crashes: shared.crashes }) as Box<dyn DiskFile>)
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        operate(&mut self.shared(), "rename", from, |shared| {
            if !shared.names.keys().any(|path| path.starts_with(from)) {
                return Err(error("rename", from, io::ErrorKind::NotFound.into()));
            }
            // Pending name changes are recorded by path, and renaming a directory changes the paths
            // inside it. So make those changes durable first.
            shared.sync_dir(from);
            shared.change(from, Change::Rename(from.to_owned(), to.to_owned()));
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        operate(&mut self.shared(), "remove", path, |shared| {
            if !shared.names.contains_key(path) {
                return Err(error("remove", path, io::ErrorKind::NotFound.into()));
            }
            shared.change(path, Change::Unlink(path.to_owned()));
            Ok(())
        })
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError> {
        let mut shared = self.shared();
        // After a failed sync, the next crash decides which names are durable.
        shared.count_operation("sync directory", dir).map_err(|(_, error)| error)?;
        shared.sync_dir(dir);
        Ok(())
    }

    fn size(&self, path: &Path) -> Result<Option<u64>, DiskError> {
        operate(&mut self.shared(), "stat", path, |shared| {
            Ok(shared.names.get(path).map(|id| shared.files[id].bytes.len() as u64))
        })
    }

    fn free_bytes(&self, _: &Path) -> Result<u64, DiskError> {
        let used = self.used_bytes();
        Ok(self.shared().capacity_bytes.map_or(u64::MAX, |capacity| capacity.saturating_sub(used)))
    }

    fn is_copy_on_write(&self, _: &Path) -> Result<bool, DiskError> {
        Ok(self.shared().is_copy_on_write)
    }

    fn moved_dir(&self) -> Option<MovedDir> {
        self.shared().moved_dir.clone()
    }

    /// Returns a number that depends only on the seed and the call count, so that tests are
    /// reproducible.
    fn random(&self) -> Result<u64, getrandom::Error> {
        let mut shared = self.shared();
        shared.random_calls += 1;
        Ok(xxhash_rust::xxh3::xxh3_64_with_seed(&shared.random_calls.to_le_bytes(), shared.seed))
    }
}

impl MemoryFile {
    fn operate<T>(
        &self,
        operation: &'static str,
        act: impl FnOnce(&mut Shared) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let mut shared = self.disk.shared();
        if shared.crashes != self.crashes {
            return Err(eio(operation, &self.path));
        }
        operate(&mut shared, operation, &self.path, act)
    }
}

impl DiskFile for MemoryFile {
    fn size(&self) -> Result<u64, DiskError> {
        self.operate("stat", |shared| Ok(shared.files[&self.id].bytes.len() as u64))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.operate("read", |shared| {
            let bytes = shared.files[&self.id].bytes.get(offset as usize..offset as usize + buffer.len());
            buffer
                .copy_from_slice(bytes.ok_or_else(|| error("read", &self.path, io::ErrorKind::UnexpectedEof.into()))?);
            Ok(())
        })
    }

    fn write_at(&mut self, offset: u64, new: &[u8]) -> Result<(), DiskError> {
        self.operate("write", |shared| {
            let (start, end) = (offset as usize, offset as usize + new.len());
            shared.extend(self.id, end, "write", &self.path)?;
            let content = shared.files.get_mut(&self.id).expect("an open file has content");
            for sector in start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
                let whole = sector * SECTOR_BYTES..((sector + 1) * SECTOR_BYTES).min(content.bytes.len());
                let versions = content.dirty.entry(sector).or_default();
                versions.extend(content.lost.remove(&sector));
                versions.push(content.bytes[whole].to_vec());
            }
            content.bytes[start..end].copy_from_slice(new);
            Ok(())
        })
    }

    fn allocate(&mut self, len: u64) -> Result<(), DiskError> {
        self.operate("allocate", |shared| shared.extend(self.id, len as usize, "allocate", &self.path))
    }

    fn sync_data(&mut self) -> Result<(), DiskError> {
        let mut shared = self.disk.shared();
        if shared.crashes != self.crashes {
            return Err(eio("sync", &self.path));
        }
        let result = shared.count_operation("sync", &self.path);
        // If the power is cut during the sync, the crash decides which sectors are durable.
        let has_power = shared.stop_at.is_none_or(|stop| shared.operations <= stop);
        let content = shared.files.get_mut(&self.id).expect("an open file has content");
        if let Err((_, error)) = result {
            if has_power {
                content.drop_dirty_sectors();
            }
            return Err(error);
        }
        content.dirty.clear();
        content.durable_len = content.bytes.len();
        shared.syncs += 1;
        Ok(())
    }

    fn renamed(&mut self, path: &Path) {
        path.clone_into(&mut self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "/dir/file";

    /// Returns a file with 600 durable bytes of value 1, overwritten by 600 unsynced bytes of value
    /// 2.
    fn disk() -> (MemoryDisk, Box<dyn DiskFile>) {
        let disk = MemoryDisk::new();
        let mut file = disk.create(Path::new(FILE)).unwrap();
        file.write_at(0, &[1; 600]).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("/dir")).unwrap();
        file.write_at(0, &[2; 600]).unwrap();
        (disk, file)
    }

    #[test]
    fn unsynced_sectors_survive_a_crash_one_by_one() {
        for (first, second) in [(false, false), (false, true), (true, false), (true, true)] {
            let (disk, mut file) = disk();
            let mut choices = [first, second].into_iter();
            disk.crash(&mut || choices.next().unwrap());
            let content = disk.content(Path::new(FILE)).unwrap();
            assert_eq!((content[0], content[599]), (1 + u8::from(first), 1 + u8::from(second)));
            file.write_at(0, &[3]).unwrap_err();
        }
    }

    #[test]
    fn failed_sync_needs_a_new_write_to_be_durable() {
        for again in [false, true] {
            let (disk, mut file) = disk();
            disk.fail_at(disk.operations());
            file.sync_data().unwrap_err();
            if again {
                file.write_at(0, &[2; 600]).unwrap();
            }
            file.sync_data().unwrap();
            assert_eq!(disk.content(Path::new(FILE)).unwrap(), [2; 600]);
            disk.crash(&mut || true);
            assert_eq!(disk.content(Path::new(FILE)).unwrap(), [1 + u8::from(again); 600]);
        }
    }

    #[test]
    fn rename_without_sync_dir_is_lost_in_a_crash() {
        let (disk, mut file) = disk();
        disk.rename(Path::new(FILE), Path::new("/dir/other")).unwrap();
        disk.crash(&mut || false);
        assert_eq!(disk.list(Path::new("/dir")).unwrap(), ["file"]);
        file.sync_data().unwrap_err();
    }

    #[test]
    fn full_disk_fails_allocation() {
        let (disk, mut file) = disk();
        disk.set_capacity(Some(1000));
        assert!(file.allocate(1001).unwrap_err().is_disk_full());
        file.allocate(1000).unwrap();
    }
}
