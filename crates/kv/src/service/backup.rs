//! A copy of the whole store in one file, for `raftkv restore`.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::info;

use super::lists::PinnedState;
use super::{Consistency, Error, Result, Revisioned, Session};
use crate::store::{Need, State};

/// Chunks that are buffered for the client. The writer waits when the buffer is full.
const CHUNKS_MAX: usize = 4;

/// A backup that is ready to be sent. It uses more memory with each concurrent write.
pub struct Backup {
    copy: raftkv_log::Backup,
    /// Approximate size of the file.
    pub about_bytes: u64,
    permit: OwnedSemaphorePermit,
    pinned: PinnedState,
}

/// The previous client may have received its whole file just before its permit is released.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

impl Session<'_> {
    /// Returns a copy of the store with every write that was acknowledged before. Fails with
    /// [`Error::BackupRuns`] if another one is still running after 1 s.
    ///
    /// The copy has all writes up to the revision in the header, and possibly later ones.
    pub async fn backup(&self) -> Result<Backup> {
        self.authorize(Need::Root).await?;
        let permit = timeout(PERMIT_TIMEOUT, self.service.backups.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| self.reject(Error::BackupRuns))?.expect("the semaphore is never closed");
        self.wait_for(Consistency::Linearizable).await?;
        let header = self.service.position();
        let copy = self.service.log.backup().await.map_err(|rejection| self.reject(Error::NotApplied(rejection)))?;
        self.authorize(Need::Root).await?;
        info!(caller = %self.caller, "backup");
        // This clone shares its memory with `copy`. Memory sizing allows for one backup of a store
        // that changes meanwhile, up to half of the quota.
        let state = self.service.log.read_stale(State::clone);
        let (about_bytes, pinned) = (state.snapshot_bytes(), self.pin(state, self.service.quota_bytes() / 2));
        Ok(Revisioned { header, value: Backup { copy, about_bytes, permit, pinned } })
    }
}

impl Backup {
    /// Returns the file in chunks. An error ends the stream.
    pub fn parts(self) -> mpsc::Receiver<io::Result<Bytes>> {
        let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
        let Backup { copy, permit, pinned, .. } = self;
        spawn_blocking(move || {
            let outcome = copy.write(&mut ChunkWriter(&chunks));
            if let Err(error) = outcome {
                // The client may have disconnected.
                chunks.blocking_send(Err(io::Error::other(error))).ok();
            }
            drop((pinned, permit));
        });
        receiver
    }
}

struct ChunkWriter<'a>(&'a mpsc::Sender<io::Result<Bytes>>);

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(bytes);
        self.0.blocking_send(Ok(chunk)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
