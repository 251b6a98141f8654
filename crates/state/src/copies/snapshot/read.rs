//! Decodes a snapshot.
//!
//! The reader bounds every length before using it, and verifies the checksum and the content hash.
//! [`check_snapshot`] runs the same code to validate a received snapshot, but discards the data as
//! it goes. It keeps only the users, the lease IDs, and the key names of two history chunks.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use raftkv_cluster::{COMMAND_BYTES_MAX, MemberId, Timestamp};
use xxhash_rust::xxh3::Xxh3;

use super::{
    ABSOLUTE_LEASE, OPEN_LEASE, OPEN_LEASES_SNAPSHOT, PLAIN_SNAPSHOT, SINGLE_KEY_LEASE, STEP_BYTES, TTL_SNAPSHOT,
};
use crate::State;
use crate::auth::role::{Permissions, Role};
use crate::auth::tokens::Token;
use crate::auth::{Auth, User};
use crate::clocks::StoreInstant;
use crate::command::{self, OPEN_LEASES_FORMAT, TTL_FORMAT};
use crate::deletions::DeletedSpan;
use crate::history::{Author, ChangeStart, Chunk, RevisionOrigin};
use crate::journal::Journal;
use crate::leases::{Lease, UnplannedElection};
use crate::map::key::Key;
use crate::map::value::{Revisions, Value, hash, try_unpack};
use crate::stored_results::{Loader, StoredResult, StoredResults};

/// Maximum combined size of a key and its value. Both must have fit into one command.
const PAIR_BYTES_MAX: usize = COMMAND_BYTES_MAX;

/// Why snapshot data cannot be read.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidSnapshot {
    #[error(
        "the snapshot has format {0}, but this version of raftkv reads {PLAIN_SNAPSHOT} to {TTL_SNAPSHOT}: use \
         the version that wrote it"
    )]
    OtherFormat(u8),
    #[error("the snapshot data is corrupt: {0}")]
    Corrupt(&'static str),
    #[error("cannot read the snapshot data: {0}")]
    Read(#[from] io::Error),
}

/// Whether the decoder keeps the bulk data, such as keys and history, after verifying it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Load,
    Discard,
}

/// Validates a snapshot without building the state, and returns its applied index. It rejects
/// exactly the snapshots that [`read_snapshot`] rejects.
pub fn check_snapshot(data: impl Read) -> Result<u64, InvalidSnapshot> {
    let mut state = State::bootstrapped(0);
    read_into(&mut state, data, Mode::Discard)?;
    Ok(state.applied)
}

/// Reads the output of [`write_snapshot`](super::write_snapshot) to its end.
pub fn read_snapshot(data: impl Read) -> Result<State, InvalidSnapshot> {
    match read_corrupt(data) {
        (state, None) => Ok(state),
        (_, Some(corruption)) => Err(corruption),
    }
}

/// Reads a snapshot to its end or to the first corruption. The keys before that are complete.
pub fn read_corrupt(data: impl Read) -> (State, Option<InvalidSnapshot>) {
    let mut state = State::bootstrapped(0);
    let corruption = read_into(&mut state, data, Mode::Load).err();
    (state, corruption)
}

/// Reads the revision at the start of a snapshot, without checking the rest.
pub fn read_revision(data: impl Read) -> Result<u64, InvalidSnapshot> {
    let mut state = State::default();
    read_start(&mut HashedReader::new(data), &mut state)?;
    Ok(state.revision)
}

/// Reads the number of keys near the start of a snapshot, without checking the rest.
pub fn read_key_count(data: impl Read) -> Result<u64, InvalidSnapshot> {
    let mut input = HashedReader::new(data);
    read_before_keys(&mut input, &mut State::bootstrapped(0))?;
    input.number()
}

/// Reads the format, the applied index and the revision.
fn read_start(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<(), InvalidSnapshot> {
    state.format = match input.array()? {
        [PLAIN_SNAPSHOT | OPEN_LEASES_SNAPSHOT] => OPEN_LEASES_FORMAT,
        [TTL_SNAPSHOT] => TTL_FORMAT,
        [format] => return Err(InvalidSnapshot::OtherFormat(format)),
    };
    [state.applied, state.revision] = input.numbers()?;
    Ok(())
}

/// Reads the fields that precede the keys. Returns the expected content hash.
fn read_before_keys(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<u64, InvalidSnapshot> {
    read_start(input, state)?;
    [state.compacted, state.next_compaction, state.clock.0, state.history_bytes_max] = input.numbers()?;
    let content_hash = input.number()?;
    state.log_hash = input.number()?;
    ensure(state.compacted <= state.revision, "its revisions are not in order")?;
    state.auth = read_auth(input)?;
    Ok(content_hash)
}

/// Reads all sections of a snapshot. After an error, `state` keeps what was read before it.
fn read_into(state: &mut State, data: impl Read, mode: Mode) -> Result<(), InvalidSnapshot> {
    let mut input = HashedReader::new(data);
    let content_hash = read_before_keys(&mut input, state)?;
    let used_leases = read_keys(&mut input, state, mode)?;

    read_clocks(&mut input, state)?;
    let [has_alarm, alarm_member] = input.numbers()?;
    state.alarm = (has_alarm != 0).then_some(MemberId(alarm_member));
    state.backup_record = input.text()?.into();
    state.journal = read_journal(&mut input, mode)?;
    read_deletions(&mut input, state)?;
    read_history(&mut input, state, mode)?;
    read_leases(&mut input, state, &used_leases, mode)?;
    state.stored_results = read_stored_results(&mut input, mode)?;

    input.end()?;
    ensure(state.content_hash == content_hash, "its content hash does not match")
}

/// Reports a corruption unless `is_valid`.
fn ensure(is_valid: bool, why: &'static str) -> Result<(), InvalidSnapshot> {
    if is_valid { Ok(()) } else { Err(InvalidSnapshot::Corrupt(why)) }
}

fn read_clocks(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<(), InvalidSnapshot> {
    state.log_time = Timestamp { clock_millis: input.number()?, unix_millis: input.number()? };
    [state.time_term, state.history_start_millis] = input.numbers()?;
    ensure(state.clock.0 <= state.log_time.clock_millis, "its clock is ahead of the log")
}

fn read_auth(input: &mut HashedReader<impl Read>) -> Result<Auth, InvalidSnapshot> {
    const CORRUPT: InvalidSnapshot = InvalidSnapshot::Corrupt("its users and roles are invalid");
    type Named<T> = Vec<(String, T)>;
    let (is_enabled, version, users, roles): (_, _, Named<User>, Named<Permissions>) =
        command::from_bytes(&input.bytes()?).ok_or(CORRUPT)?;
    let mut auth = Auth::default();
    auth.is_enabled = is_enabled;
    auth.version = version;
    for (name, user) in users {
        auth.add_user(&name, user);
    }
    for (name, permissions) in roles {
        auth.roles.insert(name.as_bytes().into(), Arc::new(Role::new(permissions)));
    }
    for _ in 0..input.number()? {
        let hash = input.array()?;
        let user = input.text()?;
        auth.tokens.add(hash, Token { user, auth_version: input.number()?, deadline: StoreInstant(input.number()?) });
    }
    Ok(auth)
}

/// Reads the keys, and sums up their hashes and sizes. Returns the IDs of their leases, in order.
fn read_keys(input: &mut HashedReader<impl Read>, state: &mut State, mode: Mode) -> Result<Vec<u64>, InvalidSnapshot> {
    let mut last: Option<Key> = None;
    let mut pair = Vec::new();
    let mut used_leases = Vec::new();
    // Counts may be corrupt, so they are never used to preallocate.
    for _ in 0..input.number()? {
        let key_len = input.length_prefix()?;
        let value_len = input.length_prefix()?;
        let pair_len = key_len.saturating_add(value_len);
        ensure(pair_len <= PAIR_BYTES_MAX, "a key and its value exceed the maximum size")?;
        let [create, modify, version, lease] = input.numbers()?;
        let is_ordered = create <= modify && modify <= state.revision && version > 0;
        ensure(is_ordered, "the revisions of a key are not in order")?;

        pair.resize(pair_len, 0);
        input.fill(&mut pair)?;
        let key = Key::from(&pair[..key_len]);
        let value = &pair[key_len..];
        ensure(last.as_ref().is_none_or(|last| key > *last), "its keys are not in order")?;
        let revisions = Revisions { create, modify, version, lease };
        state.content_hash = state.content_hash.wrapping_add(hash(&key, value, revisions));
        state.live_bytes += (key.len() + value.len()) as u64;
        state.key_bytes += key.len() as u64;
        if lease != 0 {
            used_leases.push(lease);
        }
        if mode == Mode::Load {
            state.keys.insert(key.clone(), Value::new(value, revisions));
        }
        last = Some(key);
    }
    used_leases.sort_unstable();
    used_leases.dedup();
    Ok(used_leases)
}

fn read_journal(input: &mut HashedReader<impl Read>, mode: Mode) -> Result<Journal, InvalidSnapshot> {
    const CORRUPT: InvalidSnapshot = InvalidSnapshot::Corrupt("its list of changes for continuous backup is invalid");
    let mut journal: Journal = command::from_bytes(&input.bytes()?).ok_or(CORRUPT)?;
    let mut sealed_bytes = 0;
    for _ in 0..input.number()? {
        let block = input.bytes()?;
        sealed_bytes += block.len();
        if mode == Mode::Load {
            Arc::make_mut(&mut journal.sealed).push_back(block);
        }
    }
    journal.open = Arc::new(input.bytes()?.into());
    if journal.is_valid(sealed_bytes + journal.open.len()) { Ok(journal) } else { Err(CORRUPT) }
}

fn read_deletions(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<(), InvalidSnapshot> {
    for _ in 0..input.number()? {
        let first = input.bytes()?;
        let last = input.bytes()?;
        let revision = input.number()?;
        let follows_earlier_spans = state.deletions.range(&first).next().is_none();
        ensure(first <= last && follows_earlier_spans, "its deletions are not in order")?;
        state.deletions.insert(DeletedSpan { first: &first, last: &last, revision });
    }
    Ok(())
}

const CORRUPT_HISTORY: InvalidSnapshot = InvalidSnapshot::Corrupt("a part of its history is invalid");

/// Reads the history, and rebuilds the index of deleted keys from it.
fn read_history(input: &mut HashedReader<impl Read>, state: &mut State, mode: Mode) -> Result<(), InvalidSnapshot> {
    for _ in 0..input.number()? {
        let chunk = read_chunk(input, state.format, mode)?;
        if !state.history.push(chunk, state.revision) {
            return Err(CORRUPT_HISTORY);
        }
        if mode == Mode::Load {
            state.history.share_values(&state.keys);
        } else {
            // The newest chunk stays, because the next one must follow it.
            state.history.drop_oldest(|_| true);
        }
    }
    if mode == Mode::Discard {
        return Ok(());
    }
    state.history.restore_kept_bytes(&state.keys);
    index_deleted_keys(state);
    Ok(())
}

/// Records each key whose latest change in the history is a deletion.
fn index_deleted_keys(state: &mut State) {
    for change in state.history.since(0, 0) {
        state.tombstones.remove(change.key);
        if !change.after.exists() {
            state.tombstones.insert(change.key.into(), change.revision);
        }
    }
}

fn read_chunk(input: &mut HashedReader<impl Read>, command_format: u8, mode: Mode) -> Result<Chunk, InvalidSnapshot> {
    let mut chunk = Chunk::default();
    chunk.first = input.number()?;
    let [change_count, large_value_count] = input.numbers()?;
    for _ in 0..change_count {
        let revision = input.number_u32()?;
        let offset = input.number_u32()?;
        chunk.starts.push(ChangeStart { revision, offset, sorted: i32::from_le_bytes(input.array()?) });
    }
    // `Mode::Discard` stores placeholders to save memory. After a large deletion, a single chunk
    // can hold all values of the store.
    let placeholder = Value::new(&[], Revisions::first(1));
    for _ in 0..large_value_count {
        let packed = input.bytes()?;
        let (revisions, value) = try_unpack(&packed).ok_or(CORRUPT_HISTORY)?;
        chunk.large.push(if mode == Mode::Load { Value::new(value, revisions) } else { placeholder.clone() });
    }
    let kept_count = if command_format >= TTL_FORMAT { input.number()? } else { 0 };
    for _ in 0..kept_count {
        let (revisions, _) = try_unpack(&input.bytes()?).ok_or(CORRUPT_HISTORY)?;
        // The bytes follow once the whole history is read.
        chunk.kept.push(Value::new(&[], revisions));
    }
    chunk.bytes = input.bytes()?.into();
    for _ in 0..input.number()? {
        let [first, unix_millis] = input.numbers()?;
        let author = if input.array()? == [0] { Author::Client(input.text()?.into()) } else { Author::Expiry };
        chunk.put_origin(RevisionOrigin { first, unix_millis, author });
    }
    Ok(chunk)
}

/// Reads the leases, and attaches their keys.
///
/// `used_leases` has the sorted lease IDs that the keys refer to. Each of these leases must exist.
fn read_leases(
    input: &mut HashedReader<impl Read>,
    state: &mut State,
    used_leases: &[u64],
    mode: Mode,
) -> Result<(), InvalidSnapshot> {
    let leases = &mut state.leases;
    let mut last = 0;
    let mut missing = used_leases;
    leases.generated_ids = input.number()?;
    for _ in 0..input.number()? {
        let term = input.number()?;
        let grace_millis = input.number_u32()?;
        leases.elections.push(UnplannedElection { term, grace_millis });
    }
    for _ in 0..input.number()? {
        let [id, ttl_millis] = input.numbers()?;
        let kind = input.number()?;
        let is_absolute = kind == ABSOLUTE_LEASE && state.format >= TTL_FORMAT;
        ensure(kind <= OPEN_LEASE || is_absolute, "a lease has an unknown kind")?;
        let is_of_key = kind == SINGLE_KEY_LEASE || is_absolute;
        let unix_millis = if is_absolute { NonZeroU64::new(input.number()?) } else { None };
        let opening = if kind == OPEN_LEASE { Some(input.number()?) } else { None };
        ensure(id > last, "its leases are not in order")?;
        last = id;
        let term = input.number()?;
        let grace_millis = input.number_u32()?;
        let deadline = StoreInstant(input.number()?);
        let lease = Lease { ttl_millis, is_of_key, deadline, term, grace_millis, unix_millis };
        let owner = input.text()?;
        // Both lists are sorted by ID, so only the first missing lease can match.
        missing = missing.strip_prefix(&[id]).unwrap_or(missing);
        if mode == Mode::Load {
            leases.add(id, lease);
            leases.set_owner(id, &owner);
            if let Some(opening) = opening {
                leases.open(id, opening);
            }
        }
    }
    ensure(missing.is_empty(), "the lease of a key is missing")?;
    for (key, entry) in state.keys.iter() {
        let lease = entry.revisions().lease;
        if lease != 0 {
            leases.attach(lease, key);
        }
    }
    Ok(())
}

fn read_stored_results(input: &mut HashedReader<impl Read>, mode: Mode) -> Result<StoredResults, InvalidSnapshot> {
    let mut loader = Loader::default();
    let mut last: Option<Bytes> = None;
    for _ in 0..input.number()? {
        let id = input.bytes()?;
        let [command, deadline_millis] = input.numbers()?;
        let result = input.bytes()?;
        ensure(last.as_ref().is_none_or(|last| id > *last), "its results of idempotent requests are not in order")?;
        if mode == Mode::Load {
            loader.add(StoredResult { id: &id, command, result: &result, deadline: StoreInstant(deadline_millis) });
        }
        last = Some(id);
    }
    Ok(loader.finish())
}

/// A buffered reader that hashes the consumed bytes.
struct HashedReader<R: Read> {
    input: BufReader<R>,
    /// Buffered, because hashing is much faster on large inputs.
    hash: BufWriter<Xxh3>,
}

impl<R: Read> HashedReader<R> {
    fn new(input: R) -> Self {
        HashedReader { input: BufReader::with_capacity(STEP_BYTES.get(), input), hash: BufWriter::new(Xxh3::new()) }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), InvalidSnapshot> {
        match self.input.read_exact(buffer) {
            Ok(()) => Ok(self.hash.write_all(buffer)?),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(InvalidSnapshot::Corrupt("it is truncated"))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Verifies that the input ends here, with the checksum of all consumed bytes.
    fn end(mut self) -> Result<(), InvalidSnapshot> {
        self.hash.flush()?;
        let hash = self.hash.get_ref().digest();
        ensure(self.number()? == hash, "its checksum does not match")?;
        // A file reader detects truncation only at its end.
        let next = self.input.bytes().next().transpose()?;
        ensure(next.is_none(), "it has trailing bytes")
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], InvalidSnapshot> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn number(&mut self) -> Result<u64, InvalidSnapshot> {
        self.array().map(u64::from_le_bytes)
    }

    fn number_u32(&mut self) -> Result<u32, InvalidSnapshot> {
        self.array().map(u32::from_le_bytes)
    }

    fn numbers<const N: usize>(&mut self) -> Result<[u64; N], InvalidSnapshot> {
        let mut numbers = [[0u8; 8]; N];
        self.fill(numbers.as_flattened_mut())?;
        Ok(numbers.map(u64::from_le_bytes))
    }

    fn length_prefix(&mut self) -> Result<usize, InvalidSnapshot> {
        Ok(self.number_u32()? as usize)
    }

    fn text(&mut self) -> Result<String, InvalidSnapshot> {
        String::from_utf8(self.bytes()?.into()).map_err(|_| InvalidSnapshot::Corrupt("a string is not valid UTF-8"))
    }

    /// Reads a length and that many bytes. The length may be corrupt, so the buffer grows only as
    /// bytes arrive.
    fn bytes(&mut self) -> Result<Bytes, InvalidSnapshot> {
        let len = self.length_prefix()?;
        let mut bytes = Vec::new();
        while bytes.len() < len {
            let start = bytes.len();
            let step = (len - start).min(STEP_BYTES.get());
            if bytes.capacity() < start + step {
                // A reallocation briefly needs both the old and the new buffer. So grow to the full
                // length early, at 1/16 of it, while the old buffer is still small.
                let reserves_all = len <= 16 * (start + step);
                bytes.reserve_exact(if reserves_all { len - start } else { start.max(step) });
            }
            bytes.resize(start + step, 0);
            self.fill(&mut bytes[start..])?;
        }
        Ok(bytes.into_boxed_slice().into())
    }
}
