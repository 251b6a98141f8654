//! Lets the transport store a received snapshot in the snapshot directory.
//!
//! The transport knows neither the file format nor the errors of the WAL. This adapter implements
//! its traits, and reports a corrupt file as [`io::ErrorKind::InvalidData`].

use std::io;
use std::sync::Arc;

use raftkv_cluster::LogPosition;
use raftkv_transport::{SnapshotFiles, SnapshotSink};
use raftkv_wal as wal;
use raftkv_wal::snapshot::{Incoming, Snapshots};

/// The snapshots of a member, as the transport sees them.
pub struct SnapshotDirectory(pub Arc<Snapshots>);

impl SnapshotFiles for SnapshotDirectory {
    fn receive(&self) -> io::Result<Box<dyn SnapshotSink>> {
        let incoming = self.0.receive().map_err(io::Error::other)?;
        Ok(Box::new(IncomingFile(incoming)))
    }
}

struct IncomingFile(Incoming);

impl SnapshotSink for IncomingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write(bytes).map_err(io::Error::other)
    }

    fn finish(self: Box<Self>) -> io::Result<LogPosition> {
        match self.0.finish() {
            Ok(meta) => Ok(meta.position()),
            Err(error @ wal::Error::IncomingCorrupt { .. }) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use raftkv_wal::disk::RealDisk;
    use raftkv_wal::identity::SNAPSHOT_DIR;

    use super::*;

    #[test]
    fn sink_tells_corruption_from_a_disk_error() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory(Arc::new(Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap()));
        let mut corrupt = snapshots.receive().unwrap();
        corrupt.write(b"x").unwrap();
        assert_eq!(corrupt.finish().unwrap_err().kind(), io::ErrorKind::InvalidData);

        let deleted = snapshots.receive().unwrap();
        std::fs::remove_dir_all(dir.path().join(SNAPSHOT_DIR)).unwrap();
        assert_eq!(deleted.finish().unwrap_err().kind(), io::ErrorKind::Other);
    }
}
