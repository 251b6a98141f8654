//! A copy of the whole store in one file, for `raftkv restore`.
//!
//! Clients download it through [`Session::backup`], and scheduled backups use the same code. The
//! copy is a copy-on-write clone, so writes continue while another thread encodes it.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::blocking::WriteFn;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::service::{AuditEvent, AuditOutcome, Caller, Error, Result, Revisioned, Service, Session};
use crate::state::{JournalCopy, Requirement};

/// Chunks that are buffered for the client. The writer waits when the buffer is full.
const CHUNKS_MAX: usize = 4;

/// A backup that is ready to be sent. It uses more memory with each concurrent write, and fails if
/// the member needs that memory.
pub struct Backup {
    copy: raftkv_log::Backup,
    /// Approximate size of the file.
    pub about_bytes: u64,
    permit: OwnedSemaphorePermit,
    /// `None` for a scheduled backup.
    download: Option<Download>,
}

/// The client of a backup. It must keep the role `root` to the end.
struct Download {
    service: Service,
    caller: Caller,
}

/// How long a backup waits for the previous one, whose client may receive the last byte just before
/// the permit is released.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

impl Session<'_> {
    /// Returns a copy of the store with every write that was acknowledged before. Fails with
    /// [`Error::BackupRuns`] if another one is still running after 1 s.
    ///
    /// The copy has the revision in the header, and no history.
    pub async fn backup(&self) -> Result<Backup> {
        self.authorize(Requirement::Root).await?;
        let (mut backup, _) = self.service.begin_backup().await.map_err(|error| self.reject(error))?;
        // The read barrier may have applied a revocation.
        self.authorize(Requirement::Root).await?;

        self.record(AuditEvent::Backup, AuditOutcome::Ok, format_args!("download a backup"));
        backup.value.download = Some(Download { service: self.service.clone(), caller: self.caller.clone() });
        Ok(backup)
    }
}

impl Service {
    /// Returns a backup, and the journal at the same position.
    pub(crate) async fn begin_backup(&self) -> std::result::Result<(Revisioned<Backup>, JournalCopy), Error> {
        let permit = timeout(PERMIT_TIMEOUT, self.backups.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| Error::BackupRuns)?.expect("the semaphore is never closed");
        self.caught_up().await?;
        let (header, journal, about_bytes, content) = self.log.read_stale(|store| {
            let state = store.loaded()?;
            let content = state.for_backup();
            Ok::<_, Error>((
                self.header(store),
                state.copy_journal(),
                content.snapshot_bytes(),
                store.copies.add(content),
            ))
        })?;
        let copy = self.log.backup().await.map_err(Error::NotApplied)?;
        let copy = copy.with_state(header.index, Box::new(move |out| content.write(out)));
        let backup = Backup { copy, about_bytes, permit, download: None };
        Ok((Revisioned { header, value: backup }, journal))
    }
}

impl Backup {
    /// Returns the file in chunks. An error ends the stream. It wraps an [`Error`] if the client
    /// has lost its access.
    pub fn parts(self) -> mpsc::Receiver<io::Result<Bytes>> {
        let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
        let Backup { copy, permit, download, .. } = self;
        // The simulation has only one thread, so the writer cannot wait for the reader.
        #[cfg(any(debug_assertions, feature = "testing"))]
        if raftkv_base::blocking::is_in_place() {
            let mut file = Vec::new();
            let written = copy.write(&mut file).map_err(io::Error::other);
            chunks.try_send(written.map(|()| Bytes::from(file))).expect("the channel is empty");
            return receiver;
        }
        spawn_blocking(move || {
            let mut denial = None;
            let outcome = copy.write(&mut WriteFn(|bytes| {
                if let Some(Download { service, caller }) = &download {
                    let checked = service.session(caller).check(Requirement::Root);
                    if let Err(denied) = checked {
                        denial.get_or_insert(denied);
                        return Err(io::Error::other(denied));
                    }
                }
                chunks.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
                Ok(bytes.len())
            }));
            if let Err(error) = outcome {
                let error = match denial {
                    Some(denial) => io::Error::other(Error::Apply(denial.into())),
                    None => io::Error::other(error),
                };
                // The client may have disconnected.
                chunks.blocking_send(Err(error)).ok();
            }
            drop((download, permit));
        });
        receiver
    }
}
