//! Reads the keys from a snapshot of etcd: a bbolt database, followed by its SHA-256.
//!
//! The bucket `key` has one `KeyValue` for each change that is not compacted. Its name is the
//! revision as a big-endian u64, `_`, the position within that revision, and `t` for a deletion.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use raftkv_etcd_proto::mvccpb::KeyValue;
use sha2::{Digest, Sha256};

use super::bolt::{self, Database, corrupt};
use super::read_chunks;

const SHA256_BYTES: u64 = 32;
const REVISION_BYTES: usize = 17;

/// Returns whether a file starts like a snapshot of etcd.
pub fn is_snapshot(path: &Path) -> bool {
    let mut magic = [0; 4];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut magic, bolt::HEADER_BYTES as u64));
    read.is_ok() && magic == bolt::MAGIC
}

/// Returns the revision of a snapshot, and its current keys that `is_wanted`, in order.
///
/// It also reads `member/snap/db` of a stopped etcd, which has no SHA-256.
pub fn read(path: &Path, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<(u64, Vec<KeyValue>)> {
    verify(File::open(path)?)?;
    let database = Database::open(File::open(path)?)?;
    let mut revision = 1;
    let mut keys = BTreeMap::<Bytes, KeyValue>::new();
    let has_keys = database.visit(b"key", &mut |name, value| {
        revision = revision_of(name)?;
        let change = KeyValue::decode(value).map_err(|_| corrupt("a key is invalid"))?;
        if name.get(REVISION_BYTES) == Some(&b't') {
            keys.remove(&change.key);
        } else if is_wanted(&change.key) {
            keys.insert(change.key.clone(), change);
        }
        Ok(())
    })?;
    // A compaction may have removed the newest change, if that was a deletion.
    database.visit(b"meta", &mut |name, value| {
        if name.ends_with(b"CompactRev") {
            revision = revision.max(revision_of(value)?);
        }
        Ok(())
    })?;
    if has_keys { Ok((revision, keys.into_values().collect())) } else { Err(corrupt("it is not a database of etcd")) }
}

fn revision_of(bytes: &[u8]) -> io::Result<u64> {
    bytes.first_chunk().map(|bytes| u64::from_be_bytes(*bytes)).ok_or_else(|| corrupt("a revision is invalid"))
}

/// Checks the SHA-256, if the size of the file shows that it has one.
fn verify(mut file: File) -> io::Result<()> {
    // On macOS, the readers of a download share its offset.
    file.rewind()?;
    let size = file.metadata()?.len();
    // The size of the database is a multiple of 512 bytes.
    match size % 512 {
        0 => return Ok(()),
        SHA256_BYTES => {}
        _ => return Err(corrupt("it is truncated")),
    }
    let database_bytes = size - SHA256_BYTES;
    let mut expected = [0; SHA256_BYTES as usize];
    file.read_exact_at(&mut expected, database_bytes)?;
    let mut actual = Sha256::new();
    for chunk in read_chunks(file.take(database_bytes)) {
        actual.update(chunk?);
    }
    if actual.finalize()[..] != expected {
        return Err(corrupt("it is corrupt: its SHA-256 does not match"));
    }
    Ok(())
}
