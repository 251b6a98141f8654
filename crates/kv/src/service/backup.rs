//! A copy of the whole store in one file, for `raftkv restore`.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::lists::{CHARGE_INTERVAL, PinnedState};
use super::{AuditEvent, AuditOutcome, Error, Result, Revisioned, Service, Session};
use crate::command::{Command, JournalChange};
use crate::store::{HISTORY_BYTES_MIN, Journal, Requirement, State, write_snapshot};

/// Chunks that are buffered for the client. The writer waits when the buffer is full.
const CHUNKS_MAX: usize = 4;

/// A backup that is ready to be sent. It uses more memory with each concurrent write.
pub struct Backup {
    copy: raftkv_log::Backup,
    /// Approximate size of the file.
    pub about_bytes: u64,
    permit: OwnedSemaphorePermit,
    /// Charges the client, if there is one.
    pinned: Option<PinnedState>,
}

/// The previous client may have received its whole file just before its permit is released.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

impl Session<'_> {
    /// Returns a copy of the store with every write that was acknowledged before. Fails with
    /// [`Error::BackupRuns`] if another one is still running after 1 s.
    ///
    /// The copy has the revision in the header, and no history.
    pub async fn backup(&self) -> Result<Backup> {
        self.authorize(Requirement::Root).await?;
        let (mut backup, state) = self.service.begin_backup().await.map_err(|error| self.reject(error))?;
        self.authorize(Requirement::Root).await?;
        self.record(AuditEvent::Backup, AuditOutcome::Ok, format_args!("download a backup"));
        backup.value.pinned = Some(self.pin(state, self.service.backup_bytes_max()));
        Ok(backup)
    }
}

impl Service {
    /// Like [`Session::backup`] and [`Backup::parts`], for the member itself. If the reader is so
    /// slow that the copy takes too much memory, the copy is released and the parts end with an error.
    ///
    /// Also returns the journal as of the copy.
    pub async fn backup(&self) -> std::result::Result<(mpsc::Receiver<io::Result<Bytes>>, Journal), Error> {
        let (backup, state) = self.begin_backup().await?;
        let service = self.clone();
        let mut parts = backup.value.parts();
        let journal = state.journal().clone();
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let forward = async {
                while let Some(part) = parts.recv().await
                    && sender.send(part).await.is_ok()
                {}
            };
            let outgrow = async {
                while service.log.read_stale(|current| state.unshared_bytes(current)) <= service.backup_bytes_max() {
                    sleep(CHARGE_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = forward => {}
                () = outgrow => {
                    drop((parts, state));
                    let why = "clients changed more than half of --quota-bytes meanwhile; use a faster target";
                    sender.send(Err(io::Error::other(why))).await.ok();
                }
            }
        });
        Ok((receiver, journal))
    }

    /// Returns a backup, and a clone of the state that shares its memory.
    async fn begin_backup(&self) -> std::result::Result<(Revisioned<Backup>, State), Error> {
        let permit = timeout(PERMIT_TIMEOUT, self.backups.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| Error::BackupRuns)?.expect("the semaphore is never closed");
        self.caught_up().await?;
        let state = self.log.read_stale(|store| store.state.clone());
        let (header, content) = (self.header(&state), state.for_backup());
        let about_bytes = content.snapshot_bytes();
        let copy = self.log.backup().await.map_err(Error::NotApplied)?;
        let copy = copy.with_state(header.index, Box::new(move |out| write_snapshot(&content, out)));
        let backup = Backup { copy, about_bytes, permit, pinned: None };
        Ok((Revisioned { header, value: backup }, state))
    }

    /// Memory sizing allows for one backup of a store that changes by this much meanwhile.
    fn backup_bytes_max(&self) -> u64 {
        self.quota_bytes() / 2
    }

    /// Returns the record of scheduled backups, as far as this member has applied the log.
    pub fn backup_record(&self) -> String {
        self.log.read_stale(|store| store.backup_record().to_owned())
    }

    /// Returns the changes that are waiting for the archive, as far as this member has applied the
    /// log.
    pub fn journal(&self) -> Journal {
        self.log.read_stale(|store| store.journal().clone())
    }

    /// Returns a copy of the local state.
    #[cfg(any(test, feature = "testing"))]
    pub fn state(&self) -> State {
        self.log.read_stale(|store| store.state.clone())
    }

    /// Returns the change that starts the journal. It may grow as large as the history.
    pub fn journal_reset(&self) -> JournalChange {
        JournalChange::Reset { bytes_max: self.history_bytes_max.max(HISTORY_BYTES_MIN) }
    }

    /// Replicates the record of scheduled backups, and a change of the journal. It has no effect
    /// unless `term` is still current.
    pub async fn record_backup(
        &self,
        term: u64,
        record: &str,
        journal: JournalChange,
    ) -> std::result::Result<(), Error> {
        let command = Command::RecordBackup { term, record, journal: journal.into() };
        Ok(self.log.write(command.encode().ok_or(Error::TxnTooLarge)?).await.map(drop)?)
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
