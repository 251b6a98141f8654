//! Stores backups in a directory. This is one kind of [`Target`](crate::Target).
//!
//! The directory may be on a network file system that hangs. So all I/O runs in short
//! [steps](BackupDirectory::step), each on a blocking thread and with a timeout.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, ReadDir};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use raftkv_base::blocking;
use raftkv_log::DiskUsage;
use rustix::fs::Access;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::content::{FileContent, FileSizes};
use super::partial_file::{PartialFile, RANDOM_PREFIX};
use super::presence::{LastSeen, MountPoint, Presence};
use super::room::Room;
use crate::files::name::is_hour_directory;
use crate::{BackupParts, Checksum, Error, FileName, PARTIAL, read_chunks};

/// The limit for one step, such as a write or an fsync.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The bounds on how many bytes are written between two fsyncs.
///
/// The amount starts at the minimum. It doubles after an fsync that takes less than
/// [`SYNC_TIME_GOAL`], and halves after a slower fsync. So each fsync stays within
/// [`STEP_TIMEOUT`], even on a slow network file system. The maximum protects a WAL on the same
/// disk, whose own fsyncs could otherwise wait behind a large fsync of a backup.
const UNSYNCED_BYTES_MIN: u64 = 128 << 10;
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;
const SYNC_TIME_GOAL: Duration = Duration::from_secs(1);

/// One step of a listing reads about this many names or sizes. Steps run one at a time, so short
/// steps keep a listing from blocking the uploads.
const STEP_NAMES: usize = if cfg!(test) { 2 } else { 512 };

/// A partial file with a random name counts as abandoned once it is unchanged for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone)]
pub struct BackupDirectory {
    path: PathBuf,
    last_seen: Arc<parking_lot::Mutex<LastSeen>>,
    turn: Arc<Mutex<()>>,
}

impl BackupDirectory {
    pub fn new(path: PathBuf) -> Self {
        BackupDirectory { path, last_seen: Arc::default(), turn: Arc::default() }
    }

    /// Continues from the mount point that an earlier process has seen, and publishes its changes.
    pub fn track_mount(&self, mount_point: MountPoint) {
        self.last_seen.lock().mount_point = mount_point;
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub fn url(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }

    /// Fails if the directory has recently disappeared, or its file system is no longer mounted.
    /// Both are noticed only in comparison with an earlier call.
    pub async fn check_reachable(&self) -> Result<(), Error> {
        self.exists().await.map(drop)
    }

    /// Like [`Self::check_reachable`], and returns whether the directory exists.
    async fn exists(&self) -> Result<bool, Error> {
        let path = self.path.clone();
        let presence = self.step("open", &self.path, move || Presence::of(&path)).await?;
        let exists = presence.exists;
        self.last_seen.lock().update(presence).map_err(|error| Error::file("open", &self.path, error))?;
        Ok(exists)
    }

    /// Lists files, including those in the hourly subdirectories. A directory that does not exist
    /// yet counts as empty.
    pub fn list(&self, paths: Range<String>) -> FileSizes<'_> {
        Box::pin(async_stream::try_stream! {
            let mut names = self.sorted_names(paths).await?.into_iter();
            while names.len() > 0 {
                let path = self.path.clone();
                let sizes;
                let read = move || Ok((next_sizes(&path, &mut names)?, names));
                (sizes, names) = self.step("list", &self.path, read).await?;
                for entry in sizes {
                    yield entry;
                }
            }
            self.check_reachable().await?;
        })
    }

    /// Returns the names in `range` at the top level of the directory.
    ///
    /// The names fit into memory, because the schedule writes its files into one subdirectory per
    /// hour. That adds only 8,760 names a year to the top level.
    async fn sorted_names(&self, range: Range<String>) -> Result<Vec<String>, Error> {
        let path = self.path.clone();
        let entries = self.step("list", &self.path, move || if_exists(fs::read_dir(path))).await?;
        let Some(mut entries) = entries else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        loop {
            let batch;
            (batch, entries) = self.step("list", &self.path, move || Ok((next_names(&mut entries)?, entries))).await?;
            if batch.is_empty() {
                names.sort();
                return Ok(names);
            }
            names.extend(
                batch.into_iter().filter_map(|name| name.into_string().ok()).filter(|name| range.contains(name)),
            );
        }
    }

    pub async fn room(&self, log: &DiskUsage, state_bytes: u64) -> Result<Room, Error> {
        let path = self.path.clone();
        let log = log.clone();
        self.step("find the free space in", &self.path, move || Room::measure(&path, &log, state_bytes)).await
    }

    /// Writes a file and returns its checksum. The file is renamed to its final name only once it
    /// is durable and verified.
    pub async fn put(&self, name: FileName, mut parts: impl BackupParts) -> Result<Checksum, Error> {
        let path = self.path.join(name.to_string());
        // Several members that shut down together may write the same archive file. To keep their
        // unfinished files apart, each replaces the index in the name with a random number.
        let unfinished =
            if name.is_archive() { FileName { index: RandomState::new().hash_one(0), ..name } } else { name };
        let directory = self.create_parent(&path).await?;
        let file_name = unfinished.file_name();
        let mut file = self.step("create", &path, move || PartialFile::create(&directory, &file_name)).await?;
        let mut sync_bytes = UNSYNCED_BYTES_MIN;
        while let Some(part) = parts.next().await {
            let mut part = part.map_err(|source| Error::Content { url: path.display().to_string(), source })?;
            while !part.is_empty() {
                let chunk = part.split_to(part.len().min(sync_bytes as usize));
                file = self.step("write", &path, move || file.write_all(&chunk).map(|()| file)).await?;
                if file.unsynced_bytes() >= sync_bytes {
                    let began = Instant::now();
                    file = self.step("sync", &path, move || file.sync().map(|()| file)).await?;
                    sync_bytes = if began.elapsed() < SYNC_TIME_GOAL { 2 * sync_bytes } else { sync_bytes / 2 };
                    sync_bytes = sync_bytes.clamp(UNSYNCED_BYTES_MIN, UNSYNCED_BYTES_MAX);
                }
            }
        }
        let file = self.step("sync", &path, move || file.sync().map(|()| file)).await?;

        let partial = format!("{unfinished}{PARTIAL}");
        let (_, content) = self.get(&partial).await?.ok_or_else(|| Error::Missing(self.path.join(&partial)))?;
        let checksum = file.checksum().read_back(content, path.display().to_string()).await?;
        let published = path.clone();
        self.step("rename", &path, move || file.publish(&published)).await?;
        Ok(checksum)
    }

    pub async fn check_writable(&self) -> Result<(), Error> {
        let path = self.path.clone();
        self.step("write to", &self.path, move || Ok(rustix::fs::access(path, Access::WRITE_OK)?)).await
    }

    pub async fn replace(&self, name: &str, content: Vec<u8>) -> Result<(), Error> {
        let path = self.path.join(name);
        let directory = self.create_parent(&path).await?;
        let published = path.clone();
        let write = move || {
            let mut file = PartialFile::create_random(Some(&directory))?;
            file.write_all(&content)?;
            file.publish(&published)
        };
        self.step("write", &path, write).await
    }

    /// Creates the directory of a file if it is missing, and returns it.
    async fn create_parent(&self, path: &Path) -> Result<PathBuf, Error> {
        let is_new = !self.exists().await?;
        let root = self.path.clone();
        let directory = path.parent().expect("a file is in a directory").to_owned();
        let create = move || create_directory(&directory, &root, is_new).map(|()| directory);
        self.step("create", path, create).await
    }

    /// Returns the size and the content of a file, or `None` if it does not exist.
    pub async fn get(&self, name: &str) -> Result<Option<(u64, FileContent<'static>)>, Error> {
        self.check_reachable().await?;
        let path = self.path.join(name);
        let opened = path.clone();
        let open = move || {
            let Some(file) = if_exists(File::open(opened))? else { return Ok(None) };
            let size_bytes = file.metadata()?.len();
            // A verification must read the disk, and not the page cache.
            raftkv_wal::disk::drop_from_page_cache(&file, size_bytes)?;
            Ok(Some((size_bytes, read_chunks(file))))
        };
        let Some((size_bytes, mut chunks)) = self.step("read", &path, open).await? else { return Ok(None) };
        let directory = self.clone();
        let content = async_stream::try_stream! {
            loop {
                // Each step runs on another thread, so it takes the reader and gives it back.
                let chunk;
                let read = move || Ok((chunks.next().transpose()?, chunks));
                (chunk, chunks) = directory.step("read", &path, read).await?;
                let Some(chunk) = chunk else { break };
                yield chunk;
            }
        };
        Ok(Some((size_bytes, Box::pin(content))))
    }

    pub async fn size(&self, name: &str) -> Result<Option<u64>, Error> {
        let path = self.path.join(name);
        let metadata = self.step("read", &path.clone(), move || if_exists(fs::metadata(path))).await?;
        self.check_reachable().await?;
        Ok(metadata.map(|metadata| metadata.len()))
    }

    /// Deletes a file if it exists, and its subdirectory if that is then empty.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let path = self.path.join(name);
        let subdirectory = name.split_once('/').map(|(subdirectory, _)| self.path.join(subdirectory));
        let deleted = path.clone();
        let delete = move || {
            if_exists(fs::remove_file(deleted))?;
            let Some(subdirectory) = subdirectory else { return Ok(()) };
            match fs::remove_dir(subdirectory) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
                // The subdirectory is a symbolic link, which the operator has created.
                Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(()),
                other => if_exists(other).map(drop),
            }
        };
        self.step("delete", &path, delete).await
    }

    /// Deletes the partial files with random names that killed processes have left behind.
    pub async fn delete_abandoned(&self) -> Result<(), Error> {
        for name in self.sorted_names(RANDOM_PREFIX.to_owned()..format!("{RANDOM_PREFIX}~")).await? {
            let path = self.path.join(name);
            let deleted = path.clone();
            let delete = move || {
                let modified = fs::symlink_metadata(&deleted)?.modified()?;
                let is_abandoned = modified.elapsed().is_ok_and(|age| age >= ABANDONED_AFTER);
                if is_abandoned { fs::remove_file(deleted) } else { Ok(()) }
            };
            self.step("delete", &path, move || if_exists(delete())).await?;
        }
        Ok(())
    }

    /// Runs blocking work with a timeout. Steps run one at a time, so a hung disk blocks only one
    /// thread.
    async fn step<T: Send + 'static>(
        &self,
        operation: &'static str,
        path: &Path,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let run = async {
            let guard = Arc::clone(&self.turn).lock_owned().await;
            blocking::run(move || {
                // The thread holds the lock until the work ends, even after a timeout.
                let _guard = guard;
                work()
            })
            .await
        };
        let hung = |_| Err(io::Error::other(format!("the disk did not respond within {STEP_TIMEOUT:?}")));
        let result = timeout(STEP_TIMEOUT, run).await.unwrap_or_else(hung);
        result.map_err(|error| Error::file(operation, path, error))
    }
}

/// Returns the next few names in a directory.
fn next_names(entries: &mut ReadDir) -> io::Result<Vec<OsString>> {
    entries.take(STEP_NAMES).map(|entry| Ok(entry?.file_name())).collect()
}

/// Creates `directory`, which is the target's `root` or one of its subdirectories.
///
/// The root is created only if it `is_new`. Otherwise it may have disappeared since it was checked,
/// and an empty one in its place would make all backups count as lost.
fn create_directory(directory: &Path, root: &Path, is_new: bool) -> io::Result<()> {
    if directory.exists() || (directory == root && !is_new) {
        return Ok(());
    }
    match DirBuilder::new().recursive(is_new).mode(0o700).create(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => File::open(directory.join(".."))?.sync_all(),
    }
}

/// Returns the sizes of the next few files in a directory. An hourly subdirectory is listed
/// completely.
fn next_sizes(directory: &Path, names: &mut impl Iterator<Item = String>) -> io::Result<Vec<(String, u64)>> {
    let mut sizes = Vec::new();
    while sizes.len() < STEP_NAMES
        && let Some(name) = names.next()
    {
        let path = directory.join(&name);
        if !is_hour_directory(&name) {
            sizes.extend(file_size(&path)?.map(|size_bytes| (name, size_bytes)));
            continue;
        }
        let entries = if_exists(fs::read_dir(&path))?;
        if entries.is_none() && path.is_symlink() {
            return Err(io::Error::other(format!("the symbolic link {name} is broken; repair or remove it")));
        }
        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            let nested = format!("{name}/{}", entry.file_name().to_string_lossy());
            sizes.extend(file_size(&entry.path())?.map(|size_bytes| (nested, size_bytes)));
        }
    }
    sizes.sort();
    Ok(sizes)
}

/// Returns the size of a file, and follows symbolic links. A broken link counts as an empty file,
/// so that a restore reports it instead of stopping before it.
fn file_size(path: &Path) -> io::Result<Option<u64>> {
    Ok(match if_exists(fs::metadata(path))? {
        Some(metadata) => (!metadata.is_dir()).then_some(metadata.len()),
        None => path.is_symlink().then_some(0),
    })
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_that_has_just_disappeared_stays_away() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("backups");
        let hour = root.join("hour");
        create_directory(&root, &root, false).unwrap();
        assert_eq!(create_directory(&hour, &root, false).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(!root.exists());

        create_directory(&hour, &root, true).unwrap();
        assert!(hour.exists());
    }
}
