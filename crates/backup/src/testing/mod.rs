//! A target in memory for the simulation. It writes files as a directory does, and can fail, hang
//! and fill up.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::files::name::FileKind;
use crate::storage::content::{FileContent, FileSizes};
use crate::storage::room::Room;
use crate::{BackupParts, Checksum, Error, FileName, Location, PARTIAL};

const PATH: &str = "/simulated-target";

/// A request to a hung target fails after this time, as with the real targets.
const TIMEOUT: Duration = Duration::from_secs(30);
const HUNG_POLL_INTERVAL: Duration = Duration::from_millis(100);

const PAGE_FILES: usize = 8;

thread_local! {
    static MOUNTED: RefCell<Option<MemoryTarget>> = const { RefCell::new(None) };
}

/// A target that all members share.
#[derive(Clone, Default)]
pub struct MemoryTarget(Arc<Mutex<Storage>>);

/// The files and the condition of a [`MemoryTarget`].
#[derive(Default)]
pub struct Storage {
    pub files: BTreeMap<String, Vec<u8>>,
    /// Every file that a member has completed, in order.
    pub written: Vec<FileName>,
    /// The files that members have deleted, in order.
    pub deleted: Vec<FileName>,
    /// The deleted files and the unfinished ones, which a replica of the target would still have if
    /// it received no deletions.
    pub removed: BTreeMap<String, Vec<u8>>,
    /// How often members have begun to upload a full backup.
    pub backup_attempts: u64,
    uploads: u64,
    pub latency: Duration,
    pub outage: Option<Outage>,
}

impl Storage {
    /// Returns the files of a replica of the target that receives no deletions.
    pub fn replica(&self) -> BTreeMap<String, Vec<u8>> {
        self.removed.clone().into_iter().chain(self.files.clone()).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    Failing,
    Hung,
    /// Writes fail, and the target reports that it has no room, as a disk does.
    Full,
    /// Writes fail without a warning, as in S3.
    OverQuota,
}

impl MemoryTarget {
    /// Returns an empty target, which this thread finds at [`MemoryTarget::location`] from now on.
    pub fn mount() -> Self {
        MOUNTED.set(Some(MemoryTarget::default()));
        mounted()
    }

    pub fn location() -> Location {
        Location::Path(PATH.into())
    }

    pub fn lock(&self) -> MutexGuard<'_, Storage> {
        self.0.lock()
    }

    pub(crate) fn url(&self, name: &str) -> String {
        format!("{PATH}/{name}")
    }

    /// Lists a few files per request, so that the target changes during a listing.
    pub(crate) fn list(&self, mut paths: Range<String>) -> FileSizes<'_> {
        Box::pin(async_stream::try_stream! {
            loop {
                self.request("list", "").await?;
                let page = self.page(&paths);
                let next = page.get(PAGE_FILES - 1).map(|(last, _)| format!("{last}\0"));
                for entry in page {
                    yield entry;
                }
                let Some(next) = next else { break };
                paths.start = next;
            }
        })
    }

    fn page(&self, paths: &Range<String>) -> Vec<(String, u64)> {
        let storage = self.lock();
        let files = storage.files.range(paths.clone()).take(PAGE_FILES);
        files.map(|(name, content)| (name.clone(), content.len() as u64)).collect()
    }

    /// Returns the free space. The simulated target shares no disk with the raft log.
    pub(crate) async fn room(&self) -> Result<Room, Error> {
        self.request("find the free space in", "").await?;
        Ok(if self.outage() == Some(Outage::Full) { Room::default() } else { Room::UNLIMITED })
    }

    pub(crate) async fn put(&self, name: FileName, mut parts: impl BackupParts) -> Result<Checksum, Error> {
        self.lock().uploads += 1;
        // As in a directory, each writer of an archive file has its own copy.
        let unfinished =
            if name.is_archive() { FileName { index: u64::MAX - self.lock().uploads, ..name } } else { name };
        let partial = format!("{unfinished}{PARTIAL}");
        self.lock().backup_attempts += u64::from(matches!(name.kind, FileKind::Scheduled { .. }));
        self.request("create", &partial).await?;
        self.lock().files.insert(partial.clone(), Vec::new());
        let mut content = Vec::new();
        while let Some(part) = parts.next().await {
            let part = part.map_err(|source| Error::Content { url: self.url(&partial), source })?;
            content.extend_from_slice(&part);
        }
        self.request_write(&partial).await?;
        let checksum = Checksum::of(&[Bytes::from(content.clone())]);
        self.publish(&partial, name, content)?;
        // If this request fails, the file exists although its writer sees an error.
        self.request("sync", "").await?;
        Ok(checksum)
    }

    fn publish(&self, partial: &str, name: FileName, content: Vec<u8>) -> Result<(), Error> {
        let mut storage = self.lock();
        storage.files.remove(partial).ok_or_else(|| error("rename", partial, ErrorKind::NotFound))?;
        storage.removed.insert(partial.to_owned(), content[..content.len() / 2].to_vec());
        storage.files.insert(name.to_string(), content);
        storage.written.push(name);
        Ok(())
    }

    pub(crate) async fn check_writable(&self) -> Result<(), Error> {
        self.request("write to", "").await
    }

    pub(crate) async fn replace(&self, name: &str, content: Vec<u8>) -> Result<(), Error> {
        self.request_write(name).await?;
        self.lock().files.insert(name.to_owned(), content);
        Ok(())
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<(u64, FileContent<'static>)>, Error> {
        self.request("read", name).await?;
        let content = self.lock().files.get(name).cloned();
        Ok(content.map(|content| (content.len() as u64, stream::iter([Ok(content.into())]).boxed())))
    }

    pub(crate) async fn size(&self, name: &str) -> Result<Option<u64>, Error> {
        Ok(self.get(name).await?.map(|(size_bytes, _)| size_bytes))
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        self.request("delete", name).await?;
        let mut storage = self.lock();
        if let Some(content) = storage.files.remove(name) {
            storage.removed.insert(name.to_owned(), content);
            storage.deleted.extend(FileName::parse(name));
        }
        Ok(())
    }

    async fn request_write(&self, name: &str) -> Result<(), Error> {
        self.request("write", name).await?;
        if matches!(self.outage(), Some(Outage::Full | Outage::OverQuota)) {
            return Err(error("write", name, ErrorKind::StorageFull));
        }
        Ok(())
    }

    /// Waits until the target responds to a request.
    async fn request(&self, operation: &'static str, name: &str) -> Result<(), Error> {
        let deadline = Instant::now() + TIMEOUT;
        let latency = self.lock().latency;
        sleep(latency).await;
        while self.outage() == Some(Outage::Hung) && Instant::now() < deadline {
            sleep(HUNG_POLL_INTERVAL).await;
        }
        match self.outage() {
            Some(Outage::Hung) => Err(error(operation, name, ErrorKind::TimedOut)),
            Some(Outage::Failing) => Err(error(operation, name, ErrorKind::ConnectionReset)),
            Some(Outage::Full | Outage::OverQuota) | None => Ok(()),
        }
    }

    fn outage(&self) -> Option<Outage> {
        self.lock().outage
    }
}

/// Whether a path names the [`MemoryTarget`] of this thread.
pub(crate) fn is_mounted(path: &Path) -> bool {
    path == Path::new(PATH) && MOUNTED.with_borrow(Option::is_some)
}

pub(crate) fn mounted() -> MemoryTarget {
    MOUNTED.with_borrow(Clone::clone).expect("this thread has mounted a target")
}

fn error(operation: &'static str, name: &str, kind: ErrorKind) -> Error {
    Error::file(operation, &Path::new(PATH).join(name), kind.into())
}
