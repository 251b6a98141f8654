//! Reads and writes snapshots of etcd: a bbolt database, followed by its SHA-256.
//! `crates/etcd/README.md` has the design.
//!
//! ```text
//! bucket      key                                        value
//! key         revision, `_`, position, `t` if deleted    KeyValue
//! meta        finishedCompactRev, scheduledCompactRev    revision, `_`, 0
//! lease       ID                                         Lease
//! auth        authEnabled, authRevision                  one byte, a number
//! authUsers   name                                       User
//! authRoles   name                                       Role
//! members     ID in hexadecimal                          JSON
//! alarm       AlarmMember                                nothing
//! ```
//!
//! Numbers are big-endian u64. The bucket `key` has each change that is not compacted. A change
//! with an empty key only raises the revision, as after `etcdutl snapshot restore --bump-revision`.

mod dry_run;
mod load;
mod members;
#[cfg(test)]
mod tests;
mod wal;
mod write;

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use raftkv_base::FileLock;
use raftkv_etcd_proto::mvccpb::KeyValue;
use raftkv_store::backup::{Bounds, State};
use sha2::{Digest, Sha256};

pub use self::load::{LoadedSnapshot, load};
pub use self::members::{EtcdMember, read_members};
pub use self::write::{hash_password, needs_root_password, save, write};
use super::bolt::{self, BoltDatabase, corrupt};
use crate::read_chunks;

const KEYS: &[u8] = b"key";
const META: &[u8] = b"meta";
const LEASES: &[u8] = b"lease";
const AUTH: &[u8] = b"auth";
const USERS: &[u8] = b"authUsers";
const ROLES: &[u8] = b"authRoles";
const ALARMS: &[u8] = b"alarm";

const COMPACTIONS: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];
const APPLIED_INDEX: &[u8] = b"consistent_index";
const AUTH_ENABLED: &[u8] = b"authEnabled";
const AUTH_REVISION: &[u8] = b"authRevision";

const SHA256_BYTES: u64 = 32;
/// The length of a key in the bucket `key`, without the tombstone.
const REVISION_BYTES: usize = 17;
const POSITION_OFFSET: usize = 9;
const TOMBSTONE: u8 = b't';

/// By default, neither etcd nor raftkv accepts a write above 1.5 MiB.
const DEFAULT_VALUE_BYTES_MAX: usize = 3 << 19;

/// A lease as etcd stores it.
#[derive(Clone, PartialEq, Message)]
struct Lease {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    ttl_seconds: u64,
}

/// Returns whether a file starts like a snapshot of etcd.
pub fn is_snapshot(path: &Path) -> bool {
    // Opening a pipe would block, or disconnect its writer.
    if !path.is_file() {
        return false;
    }
    let Ok(file) = File::open(path) else { return false };
    let mut magic = [0; 4];
    let read = file.read_exact_at(&mut magic, bolt::HEADER_BYTES as u64);
    read.is_ok() && magic == bolt::MAGIC
}

/// What [`read`] has found in a snapshot.
pub struct SnapshotKeys {
    /// The revision of the snapshot.
    pub revision: u64,
    /// The current keys, in order.
    pub keys: Vec<KeyValue>,
    /// False for a member's own database, whose content could not be verified.
    pub has_checksum: bool,
}

/// Returns the revision of a snapshot, and its current keys that `is_wanted`.
pub fn read(path: &Path, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<SnapshotKeys> {
    let snapshot = EtcdSnapshot::open(path)?;
    let mut newest = 1;
    let mut keys = BTreeMap::<Bytes, KeyValue>::new();
    snapshot.visit_changes(|revision, key, after| {
        newest = newest.max(revision);
        match after {
            Some(after) if is_wanted(&key) => keys.insert(key, after),
            _ => keys.remove(&key),
        };
    })?;
    // A compaction may have removed the newest change, if that was a deletion.
    let revision = newest.max(snapshot.compacted()?);
    Ok(SnapshotKeys { revision, keys: keys.into_values().collect(), has_checksum: snapshot.has_checksum })
}

/// A snapshot, or `member/snap/db` of a stopped etcd, which has no SHA-256.
struct EtcdSnapshot {
    database: BoltDatabase,
    has_checksum: bool,
    _lock: Option<FileLock>,
}

impl EtcdSnapshot {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let size = file.metadata()?.len();
        // The size of the database is a multiple of 512 bytes, so the remainder shows whether a
        // SHA-256 follows it.
        let mut _lock = None;
        match size % 512 {
            0 => _lock = Some(lock(file.try_clone()?)?),
            SHA256_BYTES => verify(&file, size - SHA256_BYTES)?,
            _ => return Err(corrupt("it is truncated, or has extra bytes at its end; use another copy")),
        }
        Ok(EtcdSnapshot { database: BoltDatabase::open(file)?, has_checksum: size % 512 == SHA256_BYTES, _lock })
    }

    /// Returns the revision of the last compaction, finished or not, or 0.
    fn compacted(&self) -> io::Result<u64> {
        let mut compacted = 0;
        self.database.visit(META, &mut |name, value| {
            if COMPACTIONS.contains(&name) {
                compacted = compacted.max(leading_number(value)?);
            }
            Ok(())
        })?;
        Ok(compacted)
    }

    /// Returns the index of the last log entry that the database has.
    fn applied_index(&self) -> io::Result<u64> {
        let mut index = 0;
        self.database.visit(META, &mut |name, value| {
            if name == APPLIED_INDEX {
                index = leading_number(value)?;
            }
            Ok(())
        })?;
        Ok(index)
    }

    /// Visits the revision, the key and the new version of each change, from old to new. The
    /// version is `None` for a deletion, and for a change that only raises the revision.
    ///
    /// Fails if a change after the last compaction is missing.
    fn visit_changes(&self, mut visit: impl FnMut(u64, Bytes, Option<KeyValue>)) -> io::Result<()> {
        // Revision 1 is the empty store.
        let compacted = self.compacted()?.max(1);
        let mut last = (compacted, 0);
        let has_keys = self.database.visit_if_exists(KEYS, &mut |name, value| {
            let revision = leading_number(name)?;
            let change = KeyValue::decode(value).map_err(|_| corrupt("it is corrupt: a key is invalid"))?;
            let exists = name.get(REVISION_BYTES) != Some(&TOMBSTONE) && !change.key.is_empty();
            let is_valid = revision > 1
                && change.mod_revision == revision.cast_signed()
                && (1..=change.mod_revision).contains(&change.create_revision)
                && change.version > 0;
            if exists && !is_valid {
                return Err(corrupt("it is corrupt: the revisions of a key are invalid"));
            }
            if revision > compacted {
                let next = (revision, leading_number(name.get(POSITION_OFFSET..).unwrap_or_default())?);
                // `--bump-revision` skips revisions on purpose.
                if !change.key.is_empty() {
                    check_successor(last, next)?;
                }
                last = next;
            }
            visit(revision, change.key.clone(), exists.then_some(change));
            Ok(())
        })?;
        if has_keys { Ok(()) } else { Err(corrupt("it is not an etcd database")) }
    }
}

/// Checks that `next` directly follows the previous change, so that no change is missing.
///
/// A change is identified by its revision and its position within that revision.
fn check_successor((revision, position): (u64, u64), next: (u64, u64)) -> io::Result<()> {
    if next == (revision, position + 1) || next == (revision + 1, 0) {
        return Ok(());
    }
    Err(corrupt(&format!(
        "it is corrupt: changes between the revisions {revision} and {} are missing, and no compaction explains that; \
         use the data of another member",
        next.0
    )))
}

/// Parses the first 8 bytes as a revision or an index, which must not be negative.
fn leading_number(bytes: &[u8]) -> io::Result<u64> {
    let revision = bytes.first_chunk().and_then(|bytes| u64::try_from(i64::from_be_bytes(*bytes)).ok());
    revision.ok_or_else(|| corrupt("it is corrupt: a revision is invalid"))
}

/// Fails if etcd has the database open, and otherwise keeps etcd from starting until the lock is
/// dropped.
pub fn lock(file: File) -> io::Result<FileLock> {
    FileLock::shared(file.into()).map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("etcd is still running; stop it first"),
        TryLockError::Error(error) => error,
    })
}

fn verify(file: &File, database_bytes: u64) -> io::Result<()> {
    let mut expected = [0; SHA256_BYTES as usize];
    file.read_exact_at(&mut expected, database_bytes)?;
    if sha256(file, database_bytes)? != expected {
        return Err(corrupt("it is corrupt: its SHA-256 does not match; use another copy or a new snapshot"));
    }
    Ok(())
}

fn sha256(mut file: &File, database_bytes: u64) -> io::Result<[u8; SHA256_BYTES as usize]> {
    // A downloaded file is opened through `/dev/fd`. On macOS, all such handles share one offset,
    // which another reader may have moved.
    file.rewind()?;
    let mut hash = Sha256::new();
    for chunk in read_chunks(file.take(database_bytes)) {
        hash.update(chunk?);
    }
    Ok(hash.finalize().into())
}

/// Returns the keys of a range. In etcd, an empty end means a single key, and a zero byte means no
/// end.
fn bounds(key: &[u8], range_end: &[u8]) -> Bounds {
    let end = match range_end {
        [] => Some([key, &[0]].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    };
    Bounds { start: key.max(Bounds::FIRST_KEY).to_vec(), end }
}

/// Returns a warning if a stored value exceeds the default size limit. Clients could not write that
/// value again unless the operator raises `flag`.
fn warn_of_large_values(state: &State, flag: &str) -> Option<String> {
    let largest = state.iter().map(|(_, found)| found.value.len()).max()?;
    if largest <= DEFAULT_VALUE_BYTES_MAX {
        return None;
    }
    Some(format!("the largest value has {largest} bytes; to let clients write such values, raise {flag}"))
}
