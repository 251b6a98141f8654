//! Lets the transport store a received snapshot in the snapshot directory.
//!
//! The transport knows neither the file format nor the errors of the WAL. This adapter implements
//! its traits, and reports a corrupt file as [`io::ErrorKind::InvalidData`].

use std::io;

use raftkv_cluster::LogPosition;
use raftkv_wal as wal;
use raftkv_wal::snapshot::{Incoming, Snapshots};

use crate::transport::{SnapshotFiles, SnapshotSink};

impl SnapshotFiles for Snapshots {
    fn receive(&self) -> io::Result<Box<dyn SnapshotSink>> {
        let incoming = Snapshots::receive(self).map_err(io::Error::other)?;
        Ok(Box::new(incoming))
    }
}

impl SnapshotSink for Incoming {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        Incoming::write(self, bytes).map_err(io::Error::other)
    }

    fn finish(self: Box<Self>) -> io::Result<LogPosition> {
        match Incoming::finish(*self) {
            Ok(meta) => Ok(meta.position()),
            Err(error @ wal::Error::IncomingCorrupt { .. }) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftkv_wal::disk::RealDisk;
    use raftkv_wal::identity::SNAPSHOT_DIR;

    use super::*;

    #[test]
    fn sink_tells_corruption_from_a_disk_error() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
        let mut corrupt = SnapshotFiles::receive(&snapshots).unwrap();
        corrupt.write(b"x").unwrap();
        assert_eq!(corrupt.finish().unwrap_err().kind(), io::ErrorKind::InvalidData);

        let deleted = SnapshotFiles::receive(&snapshots).unwrap();
        std::fs::remove_dir_all(dir.path().join(SNAPSHOT_DIR)).unwrap();
        assert_eq!(deleted.finish().unwrap_err().kind(), io::ErrorKind::Other);
    }
}
