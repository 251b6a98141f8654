//! Encodes a snapshot from a copy of the state.
//!
//! The copy shares its memory with the store at first, but it keeps every overwritten value alive.
//! So the member must be able to free the copy, even while the writer is blocked on a slow disk or
//! a stalled client. The writer therefore locks the copy only to encode one block, and tracks its
//! position with an index instead of an iterator.

use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use raftkv_cluster::MemberId;
use xxhash_rust::xxh3::Xxh3;

use super::{
    ABSOLUTE_LEASE, GRANTED_LEASE, OPEN_LEASE, OPEN_LEASES_SNAPSHOT, PLAIN_SNAPSHOT, SINGLE_KEY_LEASE, STEP_BYTES,
    TTL_SNAPSHOT,
};
use crate::State;
use crate::auth::role::Permissions;
use crate::auth::{Auth, User};
use crate::command::{self, TTL_FORMAT};
use crate::deletions::{DeletedSpan, Deletions};
use crate::history::{Author, ChangeStart, RevisionOrigin};
use crate::leases::UnplannedElection;
use crate::map::value::{PackedRevisions, Revisions, hash};

/// Writes the whole state. Fails with [`io::ErrorKind::InvalidData`] before the end if its keys and
/// values do not match their hash.
pub fn write_snapshot(state: &State, out: &mut dyn Write) -> io::Result<()> {
    SnapshotCopy::new(state.clone()).write(out)
}

/// A copy of the state for a snapshot or a backup, or the reason why it was aborted.
#[derive(Debug)]
pub struct SnapshotCopy(Mutex<Result<State, &'static str>>);

impl SnapshotCopy {
    /// Returns a copy that only its holders can abort.
    pub fn new(state: State) -> Arc<Self> {
        Arc::new(SnapshotCopy(Mutex::new(Ok(state))))
    }

    /// Frees the copy, which may take long. The writer fails at its next block, with
    /// [`io::ErrorKind::ConnectionAborted`] and this message.
    pub fn abort(&self, why: &'static str) {
        *self.0.lock() = Err(why);
    }

    /// Runs `access` on the copy, unless it was aborted.
    pub fn with<T>(&self, access: impl FnOnce(&mut State) -> T) -> io::Result<T> {
        match &mut *self.0.lock() {
            Ok(state) => Ok(access(state)),
            Err(why) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, *why)),
        }
    }

    /// Writes the copy, as [`write_snapshot`] does.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut writer = BlockWriter { copy: self, out, hash: Xxh3::new(), block: PendingBlock::default() };
        writer.encode(encode_before_keys)?;
        write_keys(&mut writer)?;

        writer.encode(encode_after_keys)?;
        write_journal(&mut writer)?;
        writer.encode(|state, block| encode_deletions(&state.deletions, block))?;
        write_history(&mut writer)?;
        write_leases(&mut writer)?;
        write_stored_results(&mut writer)?;
        writer.end()
    }
}

/// Returns the oldest format that can hold a state, so that older members can read the snapshot
/// during an upgrade.
fn oldest_format(state: &State) -> u8 {
    if state.format >= TTL_FORMAT {
        TTL_SNAPSHOT
    } else if state.leases.open_count() > 0 {
        OPEN_LEASES_SNAPSHOT
    } else {
        PLAIN_SNAPSHOT
    }
}

/// Encodes the header: the format, the revisions, the hashes and the users.
fn encode_before_keys(state: &State, block: &mut PendingBlock) {
    block.put(&[oldest_format(state)]);
    let State { applied, revision, compacted, next_compaction, clock, history_bytes_max, .. } = *state;
    block.numbers([applied, revision, compacted, next_compaction, clock.0, history_bytes_max]);
    block.numbers([state.content_hash, state.log_hash]);
    // The users and roles come first, so that the keys of a truncated snapshot are never
    // salvaged without their permissions.
    encode_auth(&state.auth, block);
}

/// Encodes the times, the alarm and the backup record.
fn encode_after_keys(state: &State, block: &mut PendingBlock) {
    block.numbers([state.log_time.clock_millis, state.log_time.unix_millis]);
    block.numbers([state.time_term, state.history_start_millis]);
    block.numbers([state.alarm.is_some().into(), MemberId::or_zero(state.alarm)]);
    block.bytes(state.backup_record.as_bytes());
}

/// Encodes the users, roles and tokens.
fn encode_auth(auth: &Auth, block: &mut PendingBlock) {
    let users: Vec<(String, &User)> = auth.users().map(|(name, user)| (name, &**user)).collect();
    let roles: Vec<(String, &Permissions)> = auth.roles().map(|(name, role)| (name, role.permissions())).collect();
    block.bytes(&command::to_bytes(&(auth.is_enabled, auth.version, users, roles)));
    block.number(auth.tokens.len() as u64);
    for (hash, token) in auth.tokens.iter() {
        block.put(hash);
        block.bytes(token.user.as_bytes());
        block.numbers([token.auth_version, token.deadline.0]);
    }
}

/// Writes the keys, and verifies them against the content hash to detect corrupt memory.
fn write_keys(writer: &mut BlockWriter<'_>) -> io::Result<()> {
    writer.encode(|state, block| block.number(state.keys.len() as u64))?;
    let mut content_hash = 0u64;
    writer.encode_list(|state, done, block| {
        block.fill(state.keys.iter_from(done), |block, (key, entry)| {
            let (revisions, value) = entry.parts();
            content_hash = content_hash.wrapping_add(hash(key, value, revisions));
            block.len(key);
            block.len(value);
            let Revisions { create, modify, version, lease } = revisions;
            block.numbers([create, modify, version, lease]);
            block.put(key);
            block.put(value);
        })
    })?;
    if content_hash != writer.copy.with(|state| state.content_hash)? {
        let why = "the keys and values in memory do not match their hash";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(())
}

fn write_journal(writer: &mut BlockWriter<'_>) -> io::Result<()> {
    writer.encode(|state, block| {
        block.bytes(&command::to_bytes(&state.journal));
        // The count leaves out the open block, which always follows the sealed ones.
        block.number(state.journal.sealed.len() as u64);
    })?;
    for nth in 0..writer.copy.with(|state| state.journal.sealed.len())? {
        writer.encode_bytes(|state| &state.journal.sealed[nth])?;
    }
    writer.encode_bytes(|state| &state.journal.open)
}

fn encode_deletions(deletions: &Deletions, block: &mut PendingBlock) {
    block.number(deletions.len() as u64);
    for DeletedSpan { first, last, revision } in deletions.range(&[]) {
        block.bytes(first);
        block.bytes(last);
        block.number(revision);
    }
}

fn write_history(writer: &mut BlockWriter<'_>) -> io::Result<()> {
    let chunks = writer.copy.with(|state| state.history.chunk_count())?;
    writer.block.number(chunks as u64);
    (0..chunks).try_for_each(|nth| write_chunk(writer, nth))
}

/// Writes a chunk of the history. After a large deletion, it can be as large as the store was.
fn write_chunk(writer: &mut BlockWriter<'_>, nth: usize) -> io::Result<()> {
    writer.encode(|state, block| {
        let chunk = state.history.chunk(nth);
        block.numbers([chunk.first, chunk.starts.len() as u64, chunk.large.len() as u64]);
    })?;
    writer.encode_list(|state, done, block| {
        block.fill(&state.history.chunk(nth).starts[done..], |block, ChangeStart { revision, offset, sorted }| {
            block.put(&revision.to_le_bytes());
            block.put(&offset.to_le_bytes());
            block.put(&sorted.to_le_bytes());
        })
    })?;
    writer.encode_list(|state, done, block| {
        block.fill(&state.history.chunk(nth).large[done..], |block, value| block.bytes(&value.packed()))
    })?;
    if writer.copy.with(|state| state.format >= TTL_FORMAT)? {
        writer.encode(|state, block| block.number(state.history.chunk(nth).kept.len() as u64))?;
        writer.encode_list(|state, done, block| {
            block.fill(&state.history.chunk(nth).kept[done..], |block, value| {
                block.bytes(PackedRevisions::new(value.revisions()).bytes());
            })
        })?;
    }
    writer.encode_bytes(|state| &state.history.chunk(nth).bytes)?;
    writer.encode(|state, block| {
        let origins = &state.history.chunk(nth).origins;
        block.number(origins.len() as u64);
        for RevisionOrigin { first, unix_millis, author } in origins {
            block.numbers([*first, *unix_millis]);
            block.put(&[u8::from(*author == Author::Expiry)]);
            if let Author::Client(user) = author {
                block.bytes(user.as_bytes());
            }
        }
    })
}

fn write_leases(writer: &mut BlockWriter<'_>) -> io::Result<()> {
    writer.encode(|State { leases, .. }, block| {
        block.numbers([leases.generated_ids, leases.elections.len() as u64]);
        for UnplannedElection { term, grace_millis } in &leases.elections {
            block.number(*term);
            block.put(&grace_millis.to_le_bytes());
        }
        block.number(leases.len() as u64);
    })?;
    writer.encode_list(|State { leases, .. }, done, block| {
        block.fill(leases.iter_from(done), |block, (id, lease)| {
            block.numbers([id, lease.ttl_millis]);
            match (leases.opening(id), lease.absolute_deadline()) {
                (Some(opening), _) => block.numbers([OPEN_LEASE, opening]),
                (None, Some(deadline)) => block.numbers([ABSOLUTE_LEASE, deadline.0]),
                (None, None) => block.number(if lease.is_of_key { SINGLE_KEY_LEASE } else { GRANTED_LEASE }),
            }
            block.number(lease.term);
            block.put(&lease.grace_millis.to_le_bytes());
            block.number(lease.deadline.0);
            block.bytes(leases.owner(id).unwrap_or_default().as_bytes());
        })
    })
}

fn write_stored_results(writer: &mut BlockWriter<'_>) -> io::Result<()> {
    writer.encode(|state, block| block.number(state.stored_results.len() as u64))?;
    let order = writer.copy.with(|state| state.stored_results.id_order())?;
    writer.encode_list(|state, done, block| {
        block.fill(order.iter_from(&state.stored_results, done), |block, stored| {
            block.bytes(stored.id);
            block.numbers([stored.command, stored.deadline.0]);
            block.bytes(stored.result);
        })
    })
}

/// Encodes blocks while it locks the copy, and hashes and writes them without the lock.
struct BlockWriter<'a> {
    copy: &'a SnapshotCopy,
    out: &'a mut dyn Write,
    hash: Xxh3,
    block: PendingBlock,
}

impl BlockWriter<'_> {
    /// Encodes a small part of the state.
    fn encode<T>(&mut self, encode: impl FnOnce(&State, &mut PendingBlock) -> T) -> io::Result<T> {
        let output = self.copy.with(|state| encode(state, &mut self.block))?;
        if self.block.is_full() {
            self.flush()?;
        }
        Ok(output)
    }

    /// Encodes a list of any length. `encode` gets the number of items that are done, and returns
    /// how many it has added, or 0 at the end.
    fn encode_list(&mut self, mut encode: impl FnMut(&State, usize, &mut PendingBlock) -> usize) -> io::Result<()> {
        let mut done = 0;
        loop {
            match self.encode(|state, block| encode(state, done, block))? {
                0 => return Ok(()),
                added => done += added,
            }
        }
    }

    /// Like [`PendingBlock::bytes`], for bytes of any length.
    fn encode_bytes(&mut self, bytes: impl Fn(&State) -> &[u8]) -> io::Result<()> {
        self.encode(|state, block| block.len(bytes(state)))?;
        self.encode_list(|state, done, block| {
            block.fill(bytes(state).chunks(STEP_BYTES.get()).skip(done), PendingBlock::put)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.hash.update(&self.block.0);
        self.out.write_all(&self.block.0)?;
        self.block.0.clear();
        Ok(())
    }

    /// Appends the checksum of all bytes.
    fn end(mut self) -> io::Result<()> {
        self.flush()?;
        self.out.write_all(&self.hash.digest().to_le_bytes())
    }
}

/// Bytes that are neither hashed nor written yet.
#[derive(Default)]
struct PendingBlock(Vec<u8>);

impl PendingBlock {
    fn is_full(&self) -> bool {
        self.0.len() >= STEP_BYTES.get()
    }

    /// Encodes items until the block is full, and returns their number.
    fn fill<T>(&mut self, items: impl IntoIterator<Item = T>, mut encode: impl FnMut(&mut PendingBlock, T)) -> usize {
        let mut count = 0;
        for item in items {
            encode(self, item);
            count += 1;
            if self.is_full() {
                break;
            }
        }
        count
    }

    fn put(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn number(&mut self, number: u64) {
        self.put(&number.to_le_bytes());
    }

    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) {
        self.put(numbers.map(u64::to_le_bytes).as_flattened());
    }

    /// Adds only the length of `bytes`.
    fn len(&mut self, bytes: &[u8]) {
        self.put(&u32::try_from(bytes.len()).expect("the parts of a state are shorter").to_le_bytes());
    }

    /// Adds `bytes` with a length prefix, unlike `put`.
    fn bytes(&mut self, bytes: &[u8]) {
        self.len(bytes);
        self.put(bytes);
    }
}
