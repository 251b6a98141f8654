//! A copy of the whole store in one file, for `raftkv restore`.
//!
//! Clients download it through [`Session::backup`], and scheduled backups use the same code
//! through a [`BackupSource`]. The copy is a copy-on-write clone, so writes continue while another
//! thread encodes it.
//!
//! Downloads run one at a time. Scheduled backups run independently of downloads, so a slow client
//! never delays the schedule, and a slow backup target never delays a client.

mod source;

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftkv_base::blocking::WriteFn;
use raftkv_log::WriteSnapshot;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::spawn_blocking;

pub use self::source::BackupSource;
use crate::service::cluster::members::ListedMember;
use crate::service::{AuditEvent, AuditOutcome, Caller, Consistency, Error, Result, Revisioned, Service, Session};
use crate::state::{JournalCopy, Requirement, SnapshotCopy};

/// Parts that are buffered for the client. The writer waits when the buffer is full.
const PARTS_MAX: usize = 4;
/// The size of a part. Many gRPC clients reject a message of 4 MiB.
const PART_BYTES_MAX: usize = 1 << 20;

/// Maximum number of concurrent backup downloads, each of which holds a copy of the state.
/// Additional downloads wait. The limits of the client port bound that queue.
const DOWNLOADS_MAX: usize = 1;

/// The permits for downloads.
pub(crate) struct Downloads(Arc<Semaphore>);

impl Default for Downloads {
    fn default() -> Self {
        Downloads(Arc::new(Semaphore::new(DOWNLOADS_MAX)))
    }
}

/// Writes a copy of the store and the member list in the format of another program.
pub type BackupEncoder = fn(&SnapshotCopy, &[ListedMember], &mut dyn Write) -> io::Result<()>;

/// A backup that is ready to be sent.
///
/// The backup holds a clone of the store, which keeps old data alive after later writes replace it.
/// So the backup's memory usage grows with each write. If the member needs that memory, the backup
/// fails.
pub struct Backup {
    write: WriteSnapshot,
    /// Approximate size of the file.
    pub estimated_bytes: u64,
    /// `None` for a scheduled backup.
    download: Option<Download>,
}

/// The client that downloads a backup. The download fails if the client loses the role `root`
/// before the end.
struct Download {
    service: Service,
    caller: Caller,
    _turn: OwnedSemaphorePermit,
}

impl Session<'_> {
    /// Returns a copy of the store with every write that was acknowledged before. Waits until the
    /// earlier downloads from this member have ended.
    ///
    /// The copy has no history. Its revision is in the `header` of the returned [`Revisioned`].
    pub async fn backup(&self) -> Result<Backup> {
        self.download(async { Ok(self.service.begin_backup().await?.0) }).await
    }

    /// Like [`Session::backup`], but copies this member's local state with its history, in another
    /// format. An export needs no quorum, so the copy may lack acknowledged writes.
    pub async fn export(&self, encode: BackupEncoder) -> Result<Backup> {
        self.wait_for(Consistency::Stale).await?;
        self.download(self.service.begin_export(encode)).await
    }

    /// Waits for the caller's turn, and only then copies the store with `begin`.
    async fn download(
        &self,
        begin: impl Future<Output = std::result::Result<Revisioned<Backup>, Error>>,
    ) -> Result<Backup> {
        self.authorize(Requirement::RootTo("download a backup")).await?;
        let _turn = self.service.downloads.0.clone().acquire_owned().await.expect("the semaphore is never closed");
        let mut backup = begin.await?;
        // Check again, because the caller may have lost the role during the wait.
        self.authorize(Requirement::RootTo("download a backup")).await?;

        self.record(AuditEvent::Backup, AuditOutcome::Ok, format_args!("download a backup"));
        backup.value.download = Some(Download { service: self.service.clone(), caller: self.caller.clone(), _turn });
        Ok(backup)
    }
}

impl Service {
    /// Returns a backup, and the journal at the same position.
    async fn begin_backup(&self) -> std::result::Result<(Revisioned<Backup>, JournalCopy), Error> {
        self.caught_up().await?;
        let (header, journal, estimated_bytes, content) = self.log.read_stale(|store| {
            let state = store.loaded()?;
            let content = state.for_backup();
            Ok::<_, Error>((
                self.header(store),
                state.copy_journal(),
                content.snapshot_bytes(),
                store.copies.add(content),
            ))
        })?;
        let file = self.log.backup().await.map_err(Error::NotApplied)?;
        let file = file.with_state(header.index, Box::new(move |out| content.write(out)));
        let write = Box::new(|out: &mut dyn Write| file.write(out).map_err(io::Error::other));
        Ok((Revisioned { header, value: Backup { write, estimated_bytes, download: None } }, journal))
    }

    async fn begin_export(&self, encode: BackupEncoder) -> std::result::Result<Revisioned<Backup>, Error> {
        let members = self.list_members(None).await?;
        let (header, estimated_bytes, copy) = self.log.read_stale(|store| {
            let state = store.loaded()?;
            Ok::<_, Error>((self.header(store), state.snapshot_bytes(), store.copies.add(state.clone())))
        })?;
        let write = Box::new(move |out: &mut dyn Write| {
            // Write the native format to a sink first, because that verifies the keys against the
            // content hash.
            copy.write(&mut io::sink())?;
            encode(&copy, &members, out)
        });
        Ok(Revisioned { header, value: Backup { write, estimated_bytes, download: None } })
    }
}

impl Backup {
    /// Returns the file in parts. An error ends the stream. If the client has lost its access, the
    /// I/O error wraps an [`Error`].
    pub fn parts(self) -> mpsc::Receiver<io::Result<Bytes>> {
        let (parts, receiver) = mpsc::channel(PARTS_MAX);
        let Backup { write, download, .. } = self;
        // The simulation has only one thread, so the writer cannot wait for the reader.
        #[cfg(any(debug_assertions, feature = "testing"))]
        if raftkv_base::blocking::is_in_place() {
            let mut file = Vec::new();
            let written = write(&mut file);
            parts.try_send(written.map(|()| Bytes::from(file))).expect("the channel is empty");
            return receiver;
        }
        spawn_blocking(move || {
            let mut denial = None;
            let outcome = write(&mut WriteFn(|bytes| {
                if let Some(Download { service, caller, .. }) = &download {
                    let checked = service.session(caller).check(Requirement::Root);
                    if let Err(denied) = checked {
                        denial.get_or_insert(denied);
                        return Err(io::Error::other(denied));
                    }
                }
                let bytes = &bytes[..bytes.len().min(PART_BYTES_MAX)];
                parts.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
                Ok(bytes.len())
            }));
            if let Err(error) = outcome {
                let error = match denial {
                    Some(denial) => io::Error::other(Error::Apply(denial.into())),
                    None => error,
                };
                // The client may have disconnected.
                parts.blocking_send(Err(error)).ok();
            }
            drop(download);
        });
        receiver
    }
}
