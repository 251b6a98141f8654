//! Checks that a backup or an archive file is intact. The leader's periodic verification, a restore
//! and `raftkv inspect` use it. Files are streamed, and most need no private key.

use std::io::{self, BufRead, BufReader, Read};

use bytes::{Buf, Bytes};
use futures_util::TryStreamExt;
use raftkv_base::blocking;
use raftkv_log::{WalError, offline};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{self};

use crate::formats::{archive, encryption};
use crate::listing::timeline::Timelines;
use crate::storage::content::Content;
use crate::{Checksum, Damage, Error, Identities, ListedFile, Target};

/// The parts that wait for the thread that checks a file. The download pauses while they do.
const QUEUED_PARTS_MAX: usize = 4;

/// Reads a file from a target, and returns what is wrong with it.
pub async fn find_damage(target: &Target, file: ListedFile, identities: &Identities) -> Result<Option<Damage>, Error> {
    let read = async {
        let Some((_, content)) = target.get(&file.name.to_string()).await? else { return Ok(Some(Damage::Missing)) };
        Ok(if is_intact(file, content, identities).await? { None } else { Some(Damage::Corrupt) })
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
    // As a probe, read another file: the list of timelines. A missing list has no claims, and does
    // not prove that reads work.
    let probe = Timelines::read(target, file.name.cluster_id).await;
    probe.is_ok_and(|timelines| !timelines.claims.is_empty())
}

/// Reads a file to its end, and returns whether it is intact. An error says nothing about the file.
///
/// A file without a [`Checksum`] is checked as far as its format allows. If it is encrypted and the
/// `identities` lack its key, only its header is checked.
pub async fn is_intact(file: ListedFile, mut content: Content<'_>, identities: &Identities) -> Result<bool, Error> {
    if let Some(expected) = file.checksum {
        return Ok(Checksum::read(content).await? == expected);
    }
    let (sender, parts) = mpsc::channel(QUEUED_PARTS_MAX);
    let download = async move {
        while let Some(part) = content.try_next().await? {
            // Sending fails if the check has ended early. The download still runs to its end.
            sender.send(part).await.ok();
        }
        Ok(())
    };
    let reader = BufReader::new(PartReader { parts, rest: Bytes::new() });
    let identities = identities.clone();
    let check = blocking::run(move || has_valid_format(file, reader, &identities));
    let (downloaded, is_valid) = tokio::join!(biased; download, check);
    downloaded.map(|()| is_valid)
}

fn has_valid_format(file: ListedFile, content: impl BufRead + Send + 'static, identities: &Identities) -> bool {
    if file.name.is_encrypted {
        encryption::is_intact(content, identities)
    } else if file.name.is_archive() {
        archive::is_intact(&file.name, content, file.size_bytes)
    } else {
        // A newer format is not damage. The restore explains it.
        matches!(
            offline::verify_snapshot_stream(content, file.size_bytes, crate::ETCDCTL_TRAILER),
            Ok(()) | Err(WalError::OtherFormat { .. })
        )
    }
}

/// Lets blocking code read a download.
struct PartReader {
    parts: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            // Try without blocking first. The simulation runs this on its only thread, after it has
            // queued the whole file.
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
