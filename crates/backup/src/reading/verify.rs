//! Checks that a backup or an archive file is intact. The leader's periodic verification, a restore
//! and `raftkv inspect` use it. Files are streamed, and most need no private key.

use std::io::{self, BufRead, BufReader, Read};

use bytes::{Buf, Bytes};
use futures_util::TryStreamExt;
use raftkv_base::blocking;
use raftkv_log::{WalError, offline};
use raftkv_store::backup::{InvalidSnapshot, read_revision};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{self};

use crate::files::checksum::ChecksumHasher;
use crate::formats::{archive, encryption};
use crate::listing::timeline::Timelines;
use crate::storage::content::FileContent;
use crate::{Checksum, Damage, Error, Identities, ListedFile, Target};

/// How many parts may be queued for the thread that checks a file. The download pauses while the
/// queue is full.
const QUEUED_PARTS_MAX: usize = 4;

/// Reads a file from a target, and returns what is wrong with it.
pub async fn find_damage(target: &Target, file: ListedFile, identities: &Identities) -> Result<Option<Damage>, Error> {
    find_damage_and_visit(target, file, identities, |_| {}).await
}

/// Like [`find_damage`], and shows each part of the file to `visit`.
pub async fn find_damage_and_visit(
    target: &Target,
    file: ListedFile,
    identities: &Identities,
    visit: impl FnMut(&Bytes) + Send,
) -> Result<Option<Damage>, Error> {
    let read = async {
        let Some((_, content)) = target.get(&file.name.to_string()).await? else { return Ok(Some(Damage::Missing)) };
        find_damage_in(file, Box::pin(content.inspect_ok(visit)), identities).await
    };
    match read.await {
        Err(error) if is_fault_of_file(target, file, &error).await => Ok(Some(Damage::Corrupt)),
        other => other,
    }
}

/// Whether a read error concerns only this file, and not the whole target or the credentials.
pub async fn is_fault_of_file(target: &Target, file: ListedFile, error: &Error) -> bool {
    if !error.is_refusal() {
        return false;
    }
    // To find out, read another file: the list of timelines. A missing list is returned as an empty
    // one, so only a list with entries proves that reads work.
    let other = Timelines::read(target, file.name.cluster_id).await;
    other.is_ok_and(|timelines| !timelines.claims.is_empty())
}

/// Reads a file to its end, and returns what is wrong with it. An `Err` means that the check could
/// not finish, not that the file is damaged.
pub async fn find_damage_in(
    file: ListedFile,
    content: FileContent<'_>,
    identities: &Identities,
) -> Result<Option<Damage>, Error> {
    let is_intact = match file.name.checksum {
        Some(expected) => Checksum::read(content).await? == expected,
        None => {
            // A file whose internal checksums match is intact, with or without a checksum marker.
            // If the internal checksums cannot be checked, for example without the private key, the
            // file counts as damaged only if its marker has a different checksum.
            let (checksum, is_valid) = check_content(file, content, identities).await?;
            file.checksum == Some(checksum) || is_valid.unwrap_or(file.checksum.is_none())
        }
    };
    if is_intact {
        return Ok(None);
    }
    Ok(Some(if file.has_expected_size() { Damage::Corrupt } else { Damage::WrongSize }))
}

/// Returns the checksum of a file, and the result of [`check_format`].
async fn check_content(
    file: ListedFile,
    mut content: FileContent<'_>,
    identities: &Identities,
) -> Result<(Checksum, Option<bool>), Error> {
    let (sender, parts) = mpsc::channel(QUEUED_PARTS_MAX);
    let download = async move {
        let mut digest = ChecksumHasher::default();
        while let Some(part) = content.try_next().await? {
            digest.add(&part);
            // Sending fails if the check has ended early. The download still runs to its end.
            sender.send(part).await.ok();
        }
        Ok(digest.checksum())
    };
    let reader = BufReader::new(PartReader { parts, rest: Bytes::new() });
    let identities = identities.clone();
    let check = blocking::run(move || check_format(file, reader, &identities));
    let (downloaded, is_valid) = tokio::join!(biased; download, check);
    downloaded.map(|checksum| (checksum, is_valid))
}

/// Returns whether the checksums within a file match, or `None` if checking them requires another
/// key or another version of raftkv.
fn check_format(file: ListedFile, content: impl BufRead + Send + 'static, identities: &Identities) -> Option<bool> {
    if file.name.is_encrypted {
        return encryption::check(content, identities);
    }
    if file.name.is_archive() {
        return Some(archive::is_intact(&file.name, content, file.size_bytes));
    }
    let mut backup = match offline::open_snapshot_stream(content, file.size_bytes, crate::ETCDCTL_TRAILER) {
        Ok(backup) => backup,
        Err(WalError::OtherFormat { .. }) => return None,
        Err(_) => return Some(false),
    };
    let revision = match read_revision(&mut backup.data) {
        Err(InvalidSnapshot::OtherFormat(_)) => return None,
        read => read.ok(),
    };
    let fits_name = backup.cluster_id == Some(file.name.cluster_id) && revision == Some(file.name.revision);
    Some(fits_name && io::copy(&mut backup.data, &mut io::sink()).is_ok())
}

/// Lets blocking code read a download.
struct PartReader {
    parts: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            // Try without blocking first. The simulation has only one thread, which must not block,
            // so it queues the whole file before it runs this reader.
            let next = match self.parts.try_recv() {
                Err(TryRecvError::Empty) => self.parts.blocking_recv(),
                queued => queued.ok(),
            };
            let Some(part) = next else { return Ok(0) };
            self.rest = part;
        }
        (&mut self.rest).reader().read(buffer)
    }
}
