//! A copy of the whole store in one file, for `raftkv restore`.
//!
//! Clients download it through [`Session::backup`], and scheduled backups use the same code. The
//! copy is a copy-on-write clone, so writes continue while another thread encodes it.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::blocking::WriteFn;
use raftkv_log::WriteSnapshot;
use raftkv_log::status::MemberStatus;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::service::{AuditEvent, AuditOutcome, Caller, Consistency, Error, Result, Revisioned, Service, Session};
use crate::state::{JournalCopy, Requirement, SnapshotCopy};

/// Chunks that are buffered for the client. The writer waits when the buffer is full.
const CHUNKS_MAX: usize = 4;
/// The size of a chunk. Many gRPC clients reject a message of 4 MiB.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Writes a copy of the store and the member list in the format of another program.
pub type Encoder = fn(&SnapshotCopy, &[MemberStatus], &mut dyn Write) -> io::Result<()>;

/// A backup that is ready to be sent. It uses more memory with each concurrent write, and fails if
/// the member needs that memory.
pub struct Backup {
    write: WriteSnapshot,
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
        let (backup, _) = self.service.begin_backup().await.map_err(|error| self.reject(error))?;
        self.begin_download(backup).await
    }

    /// Like [`Session::backup`], for this member's own state with its history, in another format.
    /// It needs no quorum, so the copy may lack acknowledged writes.
    pub async fn export(&self, encode: Encoder) -> Result<Backup> {
        self.wait_for(Consistency::Stale).await?;
        self.authorize(Requirement::Root).await?;
        let backup = self.service.begin_export(encode).await.map_err(|error| self.reject(error))?;
        self.begin_download(backup).await
    }

    async fn begin_download(&self, mut backup: Revisioned<Backup>) -> Result<Backup> {
        // The member may have applied a revocation meanwhile.
        self.authorize(Requirement::Root).await?;

        self.record(AuditEvent::Backup, AuditOutcome::Ok, format_args!("download a backup"));
        backup.value.download = Some(Download { service: self.service.clone(), caller: self.caller.clone() });
        Ok(backup)
    }
}

impl Service {
    /// Returns a backup, and the journal at the same position.
    pub(crate) async fn begin_backup(&self) -> std::result::Result<(Revisioned<Backup>, JournalCopy), Error> {
        let permit = self.backup_permit().await?;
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
        let write = Box::new(|out: &mut dyn Write| copy.write(out).map_err(io::Error::other));
        Ok((Revisioned { header, value: Backup { write, about_bytes, permit, download: None } }, journal))
    }

    async fn begin_export(&self, encode: Encoder) -> std::result::Result<Revisioned<Backup>, Error> {
        let permit = self.backup_permit().await?;
        let members = self.node_status().await?.members;
        let (header, about_bytes, copy) = self.log.read_stale(|store| {
            let state = store.loaded()?;
            Ok::<_, Error>((self.header(store), state.snapshot_bytes(), store.copies.add(state.clone())))
        })?;
        let write = Box::new(move |out: &mut dyn Write| {
            // The store's own format verifies the keys against their hash.
            copy.write(&mut io::sink())?;
            encode(&copy, &members, out)
        });
        Ok(Revisioned { header, value: Backup { write, about_bytes, permit, download: None } })
    }

    async fn backup_permit(&self) -> std::result::Result<OwnedSemaphorePermit, Error> {
        let permit = timeout(PERMIT_TIMEOUT, self.backups.clone().acquire_owned()).await;
        Ok(permit.map_err(|_| Error::BackupRuns)?.expect("the semaphore is never closed"))
    }
}

impl Backup {
    /// Returns the file in chunks. An error ends the stream. It wraps an [`Error`] if the client
    /// has lost its access.
    pub fn parts(self) -> mpsc::Receiver<io::Result<Bytes>> {
        let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
        let Backup { write, permit, download, .. } = self;
        // The simulation has only one thread, so the writer cannot wait for the reader.
        #[cfg(any(debug_assertions, feature = "testing"))]
        if raftkv_base::blocking::is_in_place() {
            let mut file = Vec::new();
            let written = write(&mut file);
            chunks.try_send(written.map(|()| Bytes::from(file))).expect("the channel is empty");
            return receiver;
        }
        spawn_blocking(move || {
            let mut denial = None;
            let outcome = write(&mut WriteFn(|bytes| {
                if let Some(Download { service, caller }) = &download {
                    let checked = service.session(caller).check(Requirement::Root);
                    if let Err(denied) = checked {
                        denial.get_or_insert(denied);
                        return Err(io::Error::other(denied));
                    }
                }
                let bytes = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
                chunks.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
                Ok(bytes.len())
            }));
            if let Err(error) = outcome {
                let error = match denial {
                    Some(denial) => io::Error::other(Error::Apply(denial.into())),
                    None => error,
                };
                // The client may have disconnected.
                chunks.blocking_send(Err(error)).ok();
            }
            drop((download, permit));
        });
        receiver
    }
}
