//! The format of archive files, which are incremental backups.
//!
//! The store queues its changes in a *journal*, and an archive file holds the changes between two
//! positions of that journal. The leader writes a file every few seconds, and a restore replays the
//! files on top of a full backup.
//!
//! ```text
//! magic      8 bytes: "raftkvA\n"
//! header     one line of JSON
//! records    as in the journal
//! checksum   XXH3-128 of all bytes before it, little-endian
//! ```

use std::io::{self, BufRead, Read};

use bytes::Bytes;
use raftkv_base::blocking::WriteFn;
use raftkv_log::ClusterId;
use raftkv_store::backup::{Journal, JournalPosition};
use raftkv_store::moment::Time;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use crate::files::name::{FileKind, FileName, Hash};

const MAGIC: &[u8] = b"raftkvA\n";
const FORMAT: u32 = 2;
const CHECKSUM_BYTES: usize = 16;

/// A header takes less than 1 KiB.
const HEADER_BYTES_MAX: u64 = 64 << 10;

/// The header of an archive file. The names of its fields are part of the format.
#[derive(Debug, Serialize, Deserialize)]
pub struct ArchiveHeader {
    format: u32,
    pub start: JournalPosition,
    pub end: JournalPosition,
    /// The name of the archive file before this one, so that an error can name a missing file.
    pub previous: Option<String>,
}

/// Returns the basic name of the file between two positions: without encryption, timeline or
/// checksum.
pub fn name(cluster_id: ClusterId, start: JournalPosition, end: JournalPosition) -> FileName {
    let kind = FileKind::Archive { previous: Hash::of(start), hash: Hash::of(end) };
    FileName::new(cluster_id, Time(end.unix_millis), end.index, end.revision, kind)
}

/// Returns the file for a journal, in parts that share the journal's memory.
pub fn encode(journal: &Journal, previous: Option<FileName>) -> Vec<Bytes> {
    let previous = previous.map(|name| name.to_string());
    let header = ArchiveHeader { format: FORMAT, start: journal.start(), end: journal.end(), previous };
    let header = serde_json::to_vec(&header).expect("a header is serializable");
    let mut parts = vec![Bytes::from([MAGIC, &header, b"\n"].concat())];
    parts.extend(journal.blocks());

    let mut checksum = Xxh3Default::new();
    for part in &parts {
        checksum.update(part);
    }
    parts.push(checksum.digest128().to_le_bytes().to_vec().into());
    parts
}

/// Verifies a decrypted file, and returns its header and its records. The error says what is wrong.
pub fn decode<'a>(file_name: &FileName, file: &'a [u8]) -> Result<(ArchiveHeader, &'a [u8]), String> {
    let Some((content, checksum)) = file.split_last_chunk::<CHECKSUM_BYTES>() else {
        return Err("it is truncated".to_owned());
    };
    if xxh3_128(content).to_le_bytes() != *checksum {
        return Err("it is truncated or corrupt: its checksum does not match".to_owned());
    }
    split_header(file_name, content)
}

/// Like [`decode`], for a file of `size_bytes` that may not fit into memory.
pub fn is_intact(file_name: &FileName, mut file: impl BufRead, size_bytes: u64) -> bool {
    let mut content = file.by_ref().take(size_bytes.saturating_sub(CHECKSUM_BYTES as u64));
    let mut start = Vec::new();
    if content.by_ref().take(HEADER_BYTES_MAX).read_to_end(&mut start).is_err() {
        return false;
    }

    let mut hash = Xxh3Default::new();
    let mut add = WriteFn(|bytes| {
        hash.update(bytes);
        Ok(bytes.len())
    });
    if io::copy(&mut start.chain(content), &mut add).is_err() {
        return false;
    }

    let mut checksum = [0; CHECKSUM_BYTES];
    if file.read_exact(&mut checksum).is_err() {
        return false;
    }
    hash.digest128().to_le_bytes() == checksum && split_header(file_name, &start).is_ok()
}

/// Returns the header at the start of a file, and the bytes after it.
fn split_header<'a>(file_name: &FileName, content: &'a [u8]) -> Result<(ArchiveHeader, &'a [u8]), String> {
    let content = content.strip_prefix(MAGIC).ok_or("it is not an incremental backup")?;
    let newline = content.iter().position(|byte| *byte == b'\n').ok_or("it has no header")?;
    let header = match serde_json::from_slice::<ArchiveHeader>(&content[..newline]) {
        Ok(header) if header.format == FORMAT => header,
        Ok(_) | Err(_) => {
            return Err("it has an unsupported format; use the version of raftkv that wrote it".to_owned());
        }
    };

    let name_of_content = name(file_name.cluster_id, header.start, header.end);
    let FileName { cluster_id, time, index, revision, kind, .. } = *file_name;
    if name_of_content != FileName::new(cluster_id, time, index, revision, kind) {
        return Err(format!("it was renamed or replaced, and has the content of {name_of_content}"));
    }
    Ok((header, &content[newline + 1..]))
}
