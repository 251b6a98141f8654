//! The snapshot files as the transport sees them.

use std::io;

use crate::cluster::LogPosition;
use crate::transport::{SnapshotFiles, SnapshotSink};
use crate::wal;
use crate::wal::snapshot::{Incoming, Snapshots};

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
