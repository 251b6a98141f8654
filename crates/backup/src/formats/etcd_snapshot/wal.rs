//! Checks the database of an etcd member against that member's WAL, before `raftkv restore` uses
//! the database.
//!
//! etcd acknowledges a write once it is in the WAL, and saves the database up to 100 ms later. So
//! the database of a killed member can lack acknowledged writes.
//!
//! A WAL file is a sequence of frames: a little-endian u64, an [`EtcdRecord`], and padding to 8
//! bytes. The lower 56 bits of the number are the length of the record. Zeros follow the last
//! frame.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use prost::Message;

use super::dry_run::EtcdRequest;

const LENGTH_MASK: u64 = (1 << 56) - 1;
const ENTRY_RECORD: u64 = 2;
const STATE_RECORD: u64 = 3;

/// The last two WAL files are read, because etcd may have just started the newest.
const FILES_READ: usize = 2;

#[derive(Message)]
struct EtcdRecord {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(bytes, tag = "3")]
    data: Vec<u8>,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct EtcdEntry {
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes, tag = "4")]
    data: Vec<u8>,
}

/// The requests that only the WAL has.
pub struct Unapplied {
    /// The committed ones, in order.
    pub committed: Vec<EtcdRequest>,
    /// The number of requests, including those after the saved commit index. etcd saves that index
    /// lazily, so they may be committed, too.
    pub count: usize,
}

/// Reads the requests after the index `applied` from the WAL files of `dir`.
pub fn unapplied_requests(dir: &Path, applied: u64) -> io::Result<Unapplied> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    paths.sort();

    let mut writes = BTreeMap::new();
    let mut commit = 0;
    for path in &paths[paths.len().saturating_sub(FILES_READ)..] {
        let bytes = fs::read(path)?;
        let mut rest = &bytes[..];
        while let Some(record) = next_record(&mut rest) {
            if record.kind == STATE_RECORD {
                commit = HardState::decode(&record.data[..])?.commit;
            } else if record.kind == ENTRY_RECORD {
                let entry = EtcdEntry::decode(&record.data[..])?;
                // A new leader overwrites the entries from this index on.
                writes.split_off(&entry.index);
                if entry.index > applied
                    && let Ok(request) = EtcdRequest::decode(&entry.data[..])
                    && request.header.is_some()
                {
                    writes.insert(entry.index, request);
                }
            }
        }
    }

    let count = writes.len();
    writes.retain(|index, _| *index <= commit);
    Ok(Unapplied { committed: writes.into_values().collect(), count })
}

/// Returns `None` at the end of the frames, or at a torn one.
fn next_record(rest: &mut &[u8]) -> Option<EtcdRecord> {
    let (length, frame) = rest.split_first_chunk()?;
    let length = (u64::from_le_bytes(*length) & LENGTH_MASK) as usize;
    if length == 0 {
        return None;
    }
    *rest = frame.get(length.next_multiple_of(8)..)?;
    EtcdRecord::decode(&frame[..length]).ok()
}
