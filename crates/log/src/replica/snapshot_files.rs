//! The snapshot files as the transport sees them.

use std::io;
use std::sync::Arc;

use super::loader::{Loader, Preload};
use crate::cluster::LogPosition;
use crate::state_machine::StateMachine;
use crate::transport::{SnapshotFiles, SnapshotSink};
use crate::wal;
use crate::wal::snapshot::{Incoming, Snapshots};

pub struct Files<S> {
    pub snapshots: Arc<Snapshots>,
    pub loader: Arc<Loader<S>>,
}

impl<S: StateMachine> SnapshotFiles for Files<S> {
    fn receive(&self) -> io::Result<Box<dyn SnapshotSink>> {
        let incoming = self.snapshots.receive().map_err(io::Error::other)?;
        Ok(Box::new(Sink { preload: self.loader.preload(&incoming), incoming, loader: self.loader.clone() }))
    }
}

/// An incoming snapshot.
struct Sink<S> {
    incoming: Incoming,
    preload: Option<Preload<S>>,
    loader: Arc<Loader<S>>,
}

impl<S: StateMachine> SnapshotSink for Sink<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.incoming.write(bytes).map_err(io::Error::other)?;
        if let Some(preload) = &self.preload {
            preload.note_size(self.incoming.size_bytes());
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<LogPosition> {
        let meta = self.incoming.finish().map_err(|error| match error {
            wal::Error::IncomingCorrupt { .. } => io::Error::new(io::ErrorKind::InvalidData, error),
            error => io::Error::other(error),
        })?;
        if let Some(preload) = self.preload {
            self.loader.keep(meta.index, preload);
        }
        Ok(meta.position())
    }
}
