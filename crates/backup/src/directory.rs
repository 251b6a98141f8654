//! Backups in a directory, which may be on a network file system that hangs.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{self, Path, PathBuf};
use std::time::Duration;

use futures_util::StreamExt;
use raftkv_log::DiskUsage;
use raftkv_net::blocking;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::partial_file::PartialFile;
use super::{Checksum, Digest, Error, Name, PARTIAL, Parts, read_chunks};

/// The limit for one step, such as a write or an fsync.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// An fsync of more than this could delay those of the WAL on the same disk.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;

pub struct Directory(pub PathBuf);

impl Directory {
    pub fn url(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Returns the size of each file. A missing directory is empty.
    pub async fn list(&self) -> Result<BTreeMap<String, u64>, Error> {
        let path = self.0.clone();
        step("list", &self.0, move || {
            let mut sizes = BTreeMap::new();
            let Some(entries) = if_exists(fs::read_dir(path))? else { return Ok(sizes) };
            for entry in entries {
                let entry = entry?;
                if let Some(file) = if_exists(entry.metadata())?
                    && !file.is_dir()
                {
                    sizes.insert(entry.file_name().to_string_lossy().into_owned(), file.len());
                }
            }
            Ok(sizes)
        })
        .await
    }

    /// Returns the free space, less what the `log` may still need if it is on the same disk. That
    /// may be negative.
    pub async fn room_bytes(&self, log: &DiskUsage, state_bytes: u64) -> Result<i64, Error> {
        let path = self.0.clone();
        let log = log.clone();
        step("find the free space in", &self.0, move || room_bytes(&path, &log, state_bytes)).await
    }

    /// Writes a file and returns its checksum. The file gets its name once it is durable and
    /// verified.
    pub async fn put(&self, name: &str, mut parts: impl Parts) -> Result<Checksum, Error> {
        let path = self.0.join(name);
        // Members that stop may write the same archive file at once, so each needs its own copy.
        let unfinished = match Name::parse(name).filter(Name::is_archive) {
            Some(archive) => Name { index: RandomState::new().hash_one(name), ..archive }.to_string(),
            None => name.to_owned(),
        };
        let mut file = self.create(&unfinished).await?;
        let mut written = Digest::default();
        while let Some(part) = parts.next().await {
            let part = part.map_err(|source| Error::Content { url: path.display().to_string(), source })?;
            written.add(&part);
            let write = move || {
                file.write_all(&part)?;
                if file.unsynced_bytes() >= UNSYNCED_BYTES_MAX {
                    file.sync()?;
                }
                Ok(file)
            };
            file = step("write", &path, write).await?;
        }
        let file = step("sync", &path, move || file.sync().map(|()| file)).await?;

        let read = self.digest(&format!("{unfinished}{PARTIAL}")).await?;
        let checksum = written.verify(&read, path.display())?;
        let published = path.clone();
        step("rename", &path, move || file.publish(&published)).await?;
        Ok(checksum)
    }

    /// Creates an unfinished file, and the directory if it is missing.
    async fn create(&self, name: &str) -> Result<PartialFile, Error> {
        let path = self.0.join(name);
        let directory = self.0.clone();
        let name = name.to_owned();
        let create = move || {
            if !directory.exists() {
                DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
                File::open(directory.join(".."))?.sync_all()?;
            }
            PartialFile::create(&directory, &name)
        };
        step("create", &path, create).await
    }

    pub(super) async fn digest(&self, name: &str) -> Result<Digest, Error> {
        let path = self.0.join(name);
        let opened = path.clone();
        let mut chunks = step("read", &path, move || File::open(opened).map(read_chunks)).await?;
        let mut digest = Digest::default();
        loop {
            // Each step runs on another thread, so it takes the reader and gives it back.
            let read = move || {
                let chunk = chunks.next().transpose()?;
                Ok((chunk, chunks))
            };
            let (chunk, rest) = step("read", &path, read).await?;
            let Some(chunk) = chunk else { return Ok(digest) };
            digest.add(&chunk);
            chunks = rest;
        }
    }

    pub async fn exists(&self, name: &str) -> Result<bool, Error> {
        let path = self.0.join(name);
        step("read", &path.clone(), move || path.try_exists()).await
    }

    /// Deletes a file if it exists.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let path = self.0.join(name);
        step("delete", &path.clone(), move || if_exists(fs::remove_file(path)).map(drop)).await
    }
}

/// Like [`Directory::room_bytes`], but it blocks, and does not queue behind the steps of a target.
pub fn room_bytes(path: &Path, log: &DiskUsage, state_bytes: u64) -> io::Result<i64> {
    // The first backup creates the directory.
    let path = path::absolute(path)?;
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(&path);
    let stats = rustix::fs::statvfs(existing)?;
    let free_bytes = stats.f_bavail * stats.f_frsize;
    let is_shared = fs::metadata(existing)?.dev() == fs::metadata(log.data_dir())?.dev();
    let reserved = if is_shared { log.growth_bytes_max(state_bytes).map_err(io::Error::other)? } else { 0 };
    Ok(free_bytes.cast_signed() - reserved.cast_signed())
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Runs blocking work with a timeout. Steps take turns, so a hung disk holds only one thread.
async fn step<T: Send + 'static>(
    operation: &'static str,
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    static LOCK: Mutex<()> = Mutex::const_new(());
    let run = async {
        let guard = LOCK.lock().await;
        blocking::run(move || {
            let _guard = guard;
            work()
        })
        .await
    };
    let hung = |_| Err(io::Error::other(format!("the disk did not respond within {STEP_TIMEOUT:?}")));
    let result = timeout(STEP_TIMEOUT, run).await.unwrap_or_else(hung);
    result.map_err(|error| Error::file(operation, path, error))
}
