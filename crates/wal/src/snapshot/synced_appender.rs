//! The two destinations of a snapshot: a file and a stream.
//!
//! A file is synced after every MiB. One large sync at the end would delay the syncs of the log,
//! which shares the disk.

use std::io::Write;

use raftkv_base::rare_paths::Threshold;

use crate::disk::{DiskError, DiskFile};

/// The number of bytes written between two syncs. The log's own sync may have to wait for them.
const SYNC_EVERY_BYTES: Threshold<u64> = Threshold { normal: 1 << 20, tiny: 32 << 10 };

/// A file or stream to which a snapshot is written sequentially.
pub trait Destination {
    fn append(&mut self, bytes: &[u8]) -> Result<(), DiskError>;

    /// Returns the number of bytes appended so far.
    fn size_bytes(&self) -> u64;
}

/// A snapshot that is streamed to a peer or into a backup.
pub struct Outgoing<'a> {
    pub stream: &'a mut dyn Write,
    pub len: u64,
}

impl Destination for Outgoing<'_> {
    fn append(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        let failed = |source| DiskError { operation: "send", path: "the backup".into(), source };
        self.stream.write_all(bytes).map_err(failed)?;
        self.len += bytes.len() as u64;
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        self.len
    }
}

/// A file that is written sequentially.
pub struct SyncedAppender {
    file: Box<dyn DiskFile>,
    len: u64,
    /// The value of `len` at the last sync.
    synced: u64,
}

impl SyncedAppender {
    /// Starts to write an empty file.
    pub fn new(file: Box<dyn DiskFile>) -> SyncedAppender {
        SyncedAppender { file, len: 0, synced: 0 }
    }

    pub fn sync(&mut self) -> Result<(), DiskError> {
        self.synced = self.len;
        self.file.sync_data()
    }
}

impl Destination for SyncedAppender {
    fn append(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        self.file.write_at(self.len, bytes)?;
        self.len += bytes.len() as u64;
        if self.len - self.synced >= SYNC_EVERY_BYTES.get() { self.sync() } else { Ok(()) }
    }

    fn size_bytes(&self) -> u64 {
        self.len
    }
}
