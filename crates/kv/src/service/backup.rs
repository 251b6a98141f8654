//! A copy of the whole store in one file, for `raftkv restore`.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::info;

use super::{Consistency, Error, Result, Revisioned, Session};
use raftkv_log::replica;

/// Parts that are made before the client has taken the earlier ones.
const PARTS_MAX: usize = 4;

/// A backup that is ready to be sent. It takes memory while others write.
pub struct Backup {
    copy: replica::Backup,
    /// About how long the file is.
    pub about_bytes: u64,
    turn: OwnedSemaphorePermit,
}

/// The last client may have the whole file a moment before its turn ends.
const TURN_TIME: Duration = Duration::from_secs(1);

impl Session<'_> {
    /// Returns a copy of the store with every write that was acknowledged before. Fails with
    /// [`Error::BackupRuns`] if another one is still sent a second later.
    ///
    /// The copy has all writes up to the position of the reply, and perhaps later ones.
    pub async fn backup(&self) -> Result<Backup> {
        let turn = timeout(TURN_TIME, self.service.backups.clone().acquire_owned()).await;
        let turn = turn.map_err(|_| self.reject(Error::BackupRuns))?.expect("the semaphore is never closed");
        self.wait_for(Consistency::Linearizable).await?;
        let header = self.service.position();
        let copy = self.service.log.backup().await.map_err(|rejection| self.reject(Error::NotApplied(rejection)))?;
        info!(caller = %self.caller, "backup");
        let about_bytes = self.service.log.state().snapshot_bytes();
        Ok(Revisioned { header, value: Backup { copy, about_bytes, turn } })
    }
}

impl Backup {
    /// Returns the parts of the file. An error is the last one.
    pub fn parts(self) -> mpsc::Receiver<io::Result<Bytes>> {
        let (parts, receiver) = mpsc::channel(PARTS_MAX);
        let Backup { copy, turn, .. } = self;
        spawn_blocking(move || {
            let outcome = copy.write(&mut Parts(&parts));
            if let Err(error) = outcome {
                // The client may have left.
                parts.blocking_send(Err(io::Error::other(error))).ok();
            }
            drop(turn);
        });
        receiver
    }
}

struct Parts<'a>(&'a mpsc::Sender<io::Result<Bytes>>);

impl Write for Parts<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = Bytes::copy_from_slice(bytes);
        self.0.blocking_send(Ok(part)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
