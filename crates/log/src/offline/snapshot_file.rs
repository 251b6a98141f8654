//! Opens and verifies a single snapshot or backup file.

use std::fmt;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use raftkv_cluster::{ClusterId, LogPosition};
use raftkv_wal as wal;
use raftkv_wal::disk::{Disk, DiskError, RealDisk};
use raftkv_wal::snapshot::{Meta, SnapshotReader, Trailer};

use crate::seen::SeenRequests;

/// An open snapshot or backup.
pub struct SnapshotFile {
    /// The position of the last entry in the snapshot.
    pub position: LogPosition,
    /// The cluster that the snapshot was taken from.
    pub cluster_id: Option<ClusterId>,
    /// The command format that the cluster used.
    pub command_format: u32,
    /// The bytes that [`StateMachine::snapshot`](crate::StateMachine::snapshot) wrote. They are
    /// verified as they are read.
    pub data: Box<dyn io::Read>,
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotFile").field("position", &self.position).finish_non_exhaustive()
    }
}

/// Opens a snapshot or a backup.
///
/// # Errors
///
/// Fails if the start of the file is unreadable or corrupt.
pub fn open_snapshot(file: &Path, trailer: Trailer) -> Result<SnapshotFile, wal::Error> {
    let (meta, data) = open(file, trailer)?;
    skip_to_state(&meta, data)
}

/// Like [`open_snapshot`], for a file of `file_bytes` that arrives as a stream.
///
/// # Errors
///
/// Fails if the stream fails, or the start of the file is corrupt.
pub fn open_snapshot_stream(
    file: impl io::Read + Send + 'static,
    file_bytes: u64,
    trailer: Trailer,
) -> Result<SnapshotFile, wal::Error> {
    let (meta, data) = SnapshotReader::open_stream(file, file_bytes, trailer)?;
    skip_to_state(&meta, data)
}

fn skip_to_state(meta: &Meta, mut data: SnapshotReader) -> Result<SnapshotFile, wal::Error> {
    SeenRequests::read(&mut data).map_err(wal::Error::SnapshotData)?;
    Ok(SnapshotFile {
        position: LogPosition { term: meta.term, index: meta.index },
        cluster_id: meta.cluster_id,
        command_format: meta.command_format,
        data: Box::new(data),
    })
}

/// Verifies the checksums of a snapshot or a backup without restoring it.
///
/// # Errors
///
/// Fails if the file is unreadable or corrupt.
pub fn verify_snapshot(file: &Path, trailer: Trailer) -> Result<(), wal::Error> {
    let (_, data) = open(file, trailer)?;
    data.verify()
}

pub(super) fn open(file: &Path, trailer: Trailer) -> Result<(Meta, SnapshotReader), wal::Error> {
    // A pipe has the size 0, so an intact backup would look truncated.
    if file.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        let source = io::Error::other("a backup cannot be read from a pipe; save it to a file first");
        return Err(DiskError { operation: "read", path: file.to_owned(), source }.into());
    }
    SnapshotReader::open_backup(RealDisk.open(file)?, file, trailer)
}
