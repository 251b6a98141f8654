//! The snapshot format of the state. `docs/design/formats.md` has the byte map.
//!
//! It is written and read as a stream, so neither side holds more than the state and one key.
//! The reader bounds every length before using it, and verifies the checksum and the content hash.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftkv_base::rare_paths::Threshold;
use raftkv_log::{COMMAND_BYTES_MAX, Timestamp};
use xxhash_rust::xxh3::Xxh3;

use crate::command;
use crate::state::State;
use crate::state::auth::role::{Permissions, Role};
use crate::state::auth::tokens::Token;
use crate::state::auth::{Auth, User};
use crate::state::deletions::{Deletions, Span};
use crate::state::history::{Author, Chunk, History, Origin, Start};
use crate::state::journal::Journal;
use crate::state::leases::{Election, Lease, Leases};
use crate::state::map::key::Key;
use crate::state::map::value::{Revisions, Value, hash, try_unpack};
use crate::state::stored_results::{StoredResult, StoredResults};

/// The first byte of a snapshot. Lower formats were never released.
const FORMAT: u8 = 10;
/// One command contains key and value, so no state has a longer pair.
const PAIR_BYTES_MAX: usize = COMMAND_BYTES_MAX;
/// Memory to reserve before the bytes arrive, and bytes to read or write in one step.
const STEP_BYTES: Threshold = Threshold { normal: 64 << 10, tiny: 256 };

/// Why snapshot data cannot be read.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidSnapshot {
    #[error("the state has format {0}, but this version of raftkv reads {FORMAT}: use the version that wrote it")]
    OtherFormat(u8),
    #[error("the snapshot data is corrupt: {0}")]
    Corrupt(&'static str),
    #[error("read the snapshot data: {0}")]
    Read(#[from] io::Error),
}

/// Writes the whole state. Fails with [`io::ErrorKind::InvalidData`] before the end if its keys and
/// values do not match their hash.
pub fn write_snapshot(state: &State, out: &mut dyn Write) -> io::Result<()> {
    let mut out = HashedWriter::new(out);
    out.put(&[FORMAT])?;
    let State { applied, revision, compacted, next_compaction, clock_millis, history_bytes_max, .. } = *state;
    out.numbers([applied, revision, compacted, next_compaction, clock_millis, history_bytes_max])?;
    out.numbers([state.content_hash, state.log_hash])?;
    // The users and roles come first, so that the keys of a truncated snapshot are never salvaged
    // without their permissions.
    write_auth(&state.auth, &mut out)?;
    write_keys(state, &mut out)?;

    out.numbers([state.log_time.clock_millis, state.log_time.unix_millis])?;
    out.numbers([state.time_term, state.history_start_millis])?;
    out.numbers([state.alarm.is_some().into(), state.alarm.unwrap_or(0)])?;
    out.bytes(state.backup_record.as_bytes())?;
    write_journal(&state.journal, &mut out)?;
    write_deletions(&state.deletions, &mut out)?;
    write_history(&state.history, &mut out)?;
    write_leases(&state.leases, &mut out)?;
    write_stored_results(&state.stored_results, &mut out)?;
    out.end()
}

/// Writes the keys, and verifies them against the content hash to detect corrupt memory.
fn write_keys(state: &State, out: &mut HashedWriter<'_>) -> io::Result<()> {
    out.number(state.keys.len() as u64)?;
    let mut content_hash = 0u64;
    for (key, entry) in state.keys.iter() {
        let (revisions, value) = entry.parts();
        content_hash = content_hash.wrapping_add(hash(key, value, revisions));
        out.len(key)?;
        out.len(value)?;
        let Revisions { create, modify, version, lease } = revisions;
        out.numbers([create, modify, version, lease])?;
        out.put(key)?;
        out.put(value)?;
    }
    if content_hash != state.content_hash {
        let why = "the keys and values in memory do not match their hash";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(())
}

fn write_deletions(deletions: &Deletions, out: &mut HashedWriter<'_>) -> io::Result<()> {
    out.number(deletions.len() as u64)?;
    for Span { first, last, revision } in deletions.range(&[]) {
        out.bytes(first)?;
        out.bytes(last)?;
        out.number(revision)?;
    }
    Ok(())
}

fn write_stored_results(stored_results: &StoredResults, out: &mut HashedWriter<'_>) -> io::Result<()> {
    out.number(stored_results.len() as u64)?;
    for (id, stored) in stored_results.iter() {
        out.bytes(id)?;
        out.numbers([stored.command, stored.deadline_millis])?;
        out.bytes(&stored.result)?;
    }
    Ok(())
}

fn write_auth(auth: &Auth, out: &mut HashedWriter<'_>) -> io::Result<()> {
    let users: Vec<(String, &User)> = auth.users().map(|(name, user)| (name, &**user)).collect();
    let roles: Vec<(String, &Permissions)> = auth.roles().map(|(name, role)| (name, role.permissions())).collect();
    out.bytes(&command::to_bytes(&(auth.is_enabled, auth.version, users, roles)))?;
    out.number(auth.tokens.len() as u64)?;
    for (hash, token) in auth.tokens.iter() {
        out.put(hash)?;
        out.bytes(token.user.as_bytes())?;
        out.numbers([token.auth_version, token.deadline_millis])?;
    }
    Ok(())
}

fn write_journal(journal: &Journal, out: &mut HashedWriter<'_>) -> io::Result<()> {
    out.bytes(&command::to_bytes(journal))?;
    // The count leaves out the open block, which always follows the sealed ones.
    out.number(journal.sealed.len() as u64)?;
    journal.blocks().try_for_each(|block| out.bytes(&block))
}

fn write_history(history: &History, out: &mut HashedWriter<'_>) -> io::Result<()> {
    out.number(history.chunk_count() as u64)?;
    for chunk in history.chunks_from(0) {
        out.numbers([chunk.first, chunk.starts.len() as u64, chunk.large.len() as u64])?;
        for Start { revision, offset, sorted } in &chunk.starts {
            out.put(&revision.to_le_bytes())?;
            out.put(&offset.to_le_bytes())?;
            out.put(&sorted.to_le_bytes())?;
        }
        chunk.large.iter().try_for_each(|value| out.bytes(value.packed()))?;
        out.bytes(&chunk.bytes)?;
        out.number(chunk.origins.len() as u64)?;
        for Origin { first, unix_millis, author } in &chunk.origins {
            out.numbers([*first, *unix_millis])?;
            out.put(&[u8::from(*author == Author::Expiry)])?;
            if let Author::Client(user) = author {
                out.bytes(user.as_bytes())?;
            }
        }
    }
    Ok(())
}

fn write_leases(leases: &Leases, out: &mut HashedWriter<'_>) -> io::Result<()> {
    out.number(leases.generated_ids)?;
    out.number(leases.elections.len() as u64)?;
    for Election { term, grace_millis } in &leases.elections {
        out.number(*term)?;
        out.put(&grace_millis.to_le_bytes())?;
    }
    out.number(leases.len() as u64)?;
    for (id, lease) in leases.iter() {
        out.numbers([id, lease.ttl_millis, u64::from(lease.is_of_key), lease.term])?;
        out.put(&lease.grace_millis.to_le_bytes())?;
        out.number(lease.deadline_millis)?;
        out.bytes(leases.owner(id).unwrap_or_default().as_bytes())?;
    }
    Ok(())
}

/// Reads the output of [`write_snapshot`] to its end.
pub fn read_snapshot(data: impl Read) -> Result<State, InvalidSnapshot> {
    match read_corrupt(data) {
        (state, None) => Ok(state),
        (_, Some(corruption)) => Err(corruption),
    }
}

/// Reads a snapshot to its end or to the first corruption. The keys before that are complete.
pub fn read_corrupt(data: impl Read) -> (State, Option<InvalidSnapshot>) {
    let mut state = State::bootstrapped(0);
    let corruption = read_into(&mut state, data).err();
    (state, corruption)
}

/// Reads the revision at the start of a snapshot, without checking the rest.
pub fn read_revision(data: impl Read) -> Result<u64, InvalidSnapshot> {
    read_start(&mut HashedReader::new(data)).map(|(_, revision)| revision)
}

/// Returns the applied index and the revision.
fn read_start(input: &mut HashedReader<impl Read>) -> Result<(u64, u64), InvalidSnapshot> {
    match input.array()? {
        [FORMAT] => Ok((input.number()?, input.number()?)),
        [format] => Err(InvalidSnapshot::OtherFormat(format)),
    }
}

fn read_into(state: &mut State, data: impl Read) -> Result<(), InvalidSnapshot> {
    let mut input = HashedReader::new(data);
    (state.applied, state.revision) = read_start(&mut input)?;
    [state.compacted, state.next_compaction, state.clock_millis, state.history_bytes_max] = input.numbers()?;
    let content_hash = input.number()?;
    state.log_hash = input.number()?;
    ensure(state.compacted <= state.revision, "its revisions are not in order")?;
    state.auth = read_auth(&mut input)?;
    read_keys(&mut input, state)?;

    state.log_time = Timestamp { clock_millis: input.number()?, unix_millis: input.number()? };
    [state.time_term, state.history_start_millis] = input.numbers()?;
    ensure(state.clock_millis <= state.log_time.clock_millis, "its clock is ahead of the log")?;
    let [has_alarm, alarm_member] = input.numbers()?;
    state.alarm = (has_alarm != 0).then_some(alarm_member);
    state.backup_record = input.text()?.into();
    state.journal = read_journal(&mut input)?;
    read_deletions(&mut input, state)?;
    read_history(&mut input, state)?;
    read_leases(&mut input, state)?;
    state.stored_results = read_stored_results(&mut input)?;

    input.end()?;
    ensure(state.content_hash == content_hash, "its content hash does not match")
}

/// Reports a corruption unless `is_valid`.
fn ensure(is_valid: bool, why: &'static str) -> Result<(), InvalidSnapshot> {
    if is_valid { Ok(()) } else { Err(InvalidSnapshot::Corrupt(why)) }
}

fn read_auth(input: &mut HashedReader<impl Read>) -> Result<Auth, InvalidSnapshot> {
    const CORRUPT: InvalidSnapshot = InvalidSnapshot::Corrupt("its users and roles are invalid");
    type Named<T> = Vec<(String, T)>;
    let (is_enabled, version, users, roles): (_, _, Named<User>, Named<Permissions>) =
        command::from_bytes(&input.bytes()?).ok_or(CORRUPT)?;
    let mut auth = Auth { is_enabled, version, ..Auth::default() };
    for (name, user) in users {
        auth.users.insert(name.as_bytes().into(), Arc::new(user));
    }
    for (name, permissions) in roles {
        auth.roles.insert(name.as_bytes().into(), Arc::new(Role::new(permissions)));
    }
    for _ in 0..input.number()? {
        let hash = input.array()?;
        let user = input.text()?;
        auth.tokens.add(hash, Token { user, auth_version: input.number()?, deadline_millis: input.number()? });
    }
    Ok(auth)
}

/// Reads the keys, and sums up their hashes and sizes.
fn read_keys(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<(), InvalidSnapshot> {
    let mut last: Option<Key> = None;
    let mut pair = Vec::new();
    // Counts may be corrupt, so they are never used to preallocate.
    for _ in 0..input.number()? {
        let key_len = input.len()?;
        let value_len = input.len()?;
        let pair_len = key_len.saturating_add(value_len);
        ensure(pair_len <= PAIR_BYTES_MAX, "a key and its value are longer than a command can be")?;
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
        state.keys.insert(key.clone(), Value::new(value, revisions));
        last = Some(key);
    }
    Ok(())
}

fn read_journal(input: &mut HashedReader<impl Read>) -> Result<Journal, InvalidSnapshot> {
    const CORRUPT: InvalidSnapshot = InvalidSnapshot::Corrupt("its journal is invalid");
    let mut journal: Journal = command::from_bytes(&input.bytes()?).ok_or(CORRUPT)?;
    for _ in 0..input.number()? {
        Arc::make_mut(&mut journal.sealed).push_back(input.bytes()?);
    }
    journal.open = Arc::new(input.bytes()?.into());
    if journal.is_valid() { Ok(journal) } else { Err(CORRUPT) }
}

fn read_deletions(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<(), InvalidSnapshot> {
    for _ in 0..input.number()? {
        let first = input.bytes()?;
        let last = input.bytes()?;
        let revision = input.number()?;
        ensure(first <= last && state.deletions.range(&first).next().is_none(), "its deletions are not in order")?;
        state.deletions.insert(Span { first: &first, last: &last, revision });
    }
    Ok(())
}

const CORRUPT_HISTORY: InvalidSnapshot = InvalidSnapshot::Corrupt("a part of its history is invalid");

/// Reads the history, and rebuilds the index of deleted keys from it.
fn read_history(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<(), InvalidSnapshot> {
    for _ in 0..input.number()? {
        let chunk = read_chunk(input)?;
        if !state.history.push(chunk, state.revision) {
            return Err(CORRUPT_HISTORY);
        }
    }
    for change in state.history.since(0, 0) {
        state.deleted.remove(change.key);
        if !change.after.exists() {
            state.deleted.insert(change.key.into(), change.revision);
        }
    }
    Ok(())
}

fn read_chunk(input: &mut HashedReader<impl Read>) -> Result<Chunk, InvalidSnapshot> {
    let mut chunk = Chunk::default();
    chunk.first = input.number()?;
    let [changes, large] = input.numbers()?;
    for _ in 0..changes {
        let revision = u32::from_le_bytes(input.array()?);
        let offset = u32::from_le_bytes(input.array()?);
        chunk.starts.push(Start { revision, offset, sorted: i32::from_le_bytes(input.array()?) });
    }
    for _ in 0..large {
        let packed = input.bytes()?;
        let (revisions, value) = try_unpack(&packed).ok_or(CORRUPT_HISTORY)?;
        chunk.large.push(Value::new(value, revisions));
    }
    chunk.bytes = input.bytes()?.into();
    for _ in 0..input.number()? {
        let [first, unix_millis] = input.numbers()?;
        let author = if input.array()? == [0] { Author::Client(input.text()?.into()) } else { Author::Expiry };
        chunk.put_origin(Origin { first, unix_millis, author });
    }
    Ok(chunk)
}

/// Reads the leases, and attaches their keys.
fn read_leases(input: &mut HashedReader<impl Read>, state: &mut State) -> Result<(), InvalidSnapshot> {
    let leases = &mut state.leases;
    let mut last = 0;
    leases.generated_ids = input.number()?;
    for _ in 0..input.number()? {
        let term = input.number()?;
        let grace_millis = u32::from_le_bytes(input.array()?);
        leases.elections.push(Election { term, grace_millis });
    }
    for _ in 0..input.number()? {
        let [id, ttl_millis] = input.numbers()?;
        let is_of_key = input.number()? != 0;
        ensure(id > last, "its leases are not in order")?;
        last = id;
        let term = input.number()?;
        let grace_millis = u32::from_le_bytes(input.array()?);
        leases.add(id, Lease { ttl_millis, is_of_key, deadline_millis: input.number()?, term, grace_millis });
        leases.set_owner(id, &input.text()?);
    }
    for (key, entry) in state.keys.iter() {
        let lease = entry.revisions().lease;
        if lease != 0 {
            ensure(leases.get(lease).is_some(), "the lease of a key is missing")?;
            leases.attach(lease, key);
        }
    }
    Ok(())
}

fn read_stored_results(input: &mut HashedReader<impl Read>) -> Result<StoredResults, InvalidSnapshot> {
    let mut stored_results = StoredResults::default();
    let mut last: Option<Bytes> = None;
    for _ in 0..input.number()? {
        let id = input.bytes()?;
        let [command, deadline_millis] = input.numbers()?;
        let result = input.bytes()?;
        ensure(last.as_ref().is_none_or(|last| id > *last), "its stored results are not in order")?;
        stored_results.add(&id, StoredResult { command, result, deadline_millis });
        last = Some(id);
    }
    Ok(stored_results)
}

/// Buffers small writes before hashing and writing them, which is much faster.
struct HashedWriter<'a> {
    out: &'a mut dyn Write,
    hash: Xxh3,
    /// Bytes that are neither hashed nor written yet.
    buffer: Vec<u8>,
}

impl<'a> HashedWriter<'a> {
    fn new(out: &'a mut dyn Write) -> Self {
        HashedWriter { out, hash: Xxh3::new(), buffer: Vec::with_capacity(STEP_BYTES.get()) }
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.buffer.len() + bytes.len() > STEP_BYTES.get() {
            self.flush()?;
            if bytes.len() > STEP_BYTES.get() {
                self.hash.update(bytes);
                return self.out.write_all(bytes);
            }
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn number(&mut self, number: u64) -> io::Result<()> {
        self.put(&number.to_le_bytes())
    }

    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) -> io::Result<()> {
        numbers.into_iter().try_for_each(|number| self.number(number))
    }

    /// Writes only the length of `bytes`.
    fn len(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.put(&u32::try_from(bytes.len()).expect("the parts of a state are shorter").to_le_bytes())
    }

    /// Writes `bytes` with a length prefix, unlike `put`.
    fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.len(bytes)?;
        self.put(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.hash.update(&self.buffer);
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    /// Appends the checksum of all bytes.
    fn end(mut self) -> io::Result<()> {
        self.flush()?;
        self.out.write_all(&self.hash.digest().to_le_bytes())
    }
}

/// A buffered reader that hashes the consumed bytes.
struct HashedReader<R: Read> {
    input: BufReader<R>,
    /// The hash is much faster with large inputs.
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
                Err(InvalidSnapshot::Corrupt("it is cut short"))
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
        ensure(next.is_none(), "bytes follow its end")
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], InvalidSnapshot> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn number(&mut self) -> Result<u64, InvalidSnapshot> {
        self.array().map(u64::from_le_bytes)
    }

    fn numbers<const N: usize>(&mut self) -> Result<[u64; N], InvalidSnapshot> {
        let mut numbers = [[0u8; 8]; N];
        self.fill(numbers.as_flattened_mut())?;
        Ok(numbers.map(u64::from_le_bytes))
    }

    fn len(&mut self) -> Result<usize, InvalidSnapshot> {
        Ok(u32::from_le_bytes(self.array()?) as usize)
    }

    fn text(&mut self) -> Result<String, InvalidSnapshot> {
        String::from_utf8(self.bytes()?.into()).map_err(|_| InvalidSnapshot::Corrupt("a text is not UTF-8"))
    }

    /// Reads a length and that many bytes. The length may be corrupt, so the buffer grows only as
    /// bytes arrive.
    fn bytes(&mut self) -> Result<Bytes, InvalidSnapshot> {
        let len = self.len()?;
        let mut bytes = Vec::new();
        while bytes.len() < len {
            let start = bytes.len();
            let step = (len - start).min(STEP_BYTES.get());
            if bytes.capacity() < start + step {
                // Double the buffer, but not beyond `len`.
                bytes.reserve_exact(step.max(start.min(len - start)));
            }
            bytes.resize(start + step, 0);
            self.fill(&mut bytes[start..])?;
        }
        Ok(bytes.into_boxed_slice().into())
    }
}

#[cfg(test)]
mod tests {
    //! `tests/simulation/store/` checks round trips. These tests check invalid input.

    use raftkv_log::StateMachine;

    use super::*;
    use crate::command::{
        Access, AuthChange, Block, Bounds, Command, Envelope, JournalChange, KeyRange, LeaseOption, Op, PasswordHash,
        ROOT,
    };
    use crate::state_machine::Store;

    fn state(large_bytes: usize) -> State {
        let put = |key: &'static str, lease| {
            let key = key.as_bytes().into();
            let value = Some(b"value"[..].into());
            Op::Put { key, value, lease, prev: false }
        };
        let txn = |then| Command::Txn(vec![Block { then, ..Block::default() }]);
        let once = txn(vec![Op::Add { key: b"n"[..].into(), by: 1 }]);
        let large = vec![7; large_bytes];
        let commands = [
            Command::Put { key: b"a", value: b"1" },
            Command::Put { key: b"large", value: &large },
            Command::Grant { lease: 1, ttl_millis: 9 },
            txn(vec![put("c", LeaseOption::Lease(1)), put("b", LeaseOption::TtlMillis(500))]),
            txn(vec![Op::Delete { keys: KeyRange::One(b"a"[..].into()), prev: false }]),
            Command::RecordBackup {
                term: 1,
                record: "{}",
                journal: JournalChange::Reset { bytes_max: 1 << 20 }.into(),
            },
            Command::Put { key: b"large", value: &large },
        ];
        let mut state = State::bootstrapped(1);
        for command in commands {
            state.apply_one(command);
        }
        state.apply_after(3, Envelope { idempotency_key: Some(b"id"), ..once.into() });
        state
    }

    fn state_with_users(large_bytes: usize) -> State {
        let root = || ROOT.to_owned();
        let role = || "app".to_owned();
        let keys = Bounds::of(&KeyRange::Prefix(b"app/".into()));
        let changes = [
            AuthChange::AddUser { user: root(), password: Some(PasswordHash("hash".into())) },
            AuthChange::GrantRole { user: root(), role: root() },
            AuthChange::AddRole { role: role() },
            AuthChange::GrantPermission { role: role(), keys, access: Access::Write },
            AuthChange::Enable,
        ];
        let mut state = state(large_bytes);
        for change in changes {
            state.auth.change(change).unwrap();
        }
        state.auth.tokens.add([7; 32], Token { user: root(), auth_version: 5, deadline_millis: 5 });
        state
    }

    fn encode(state: &State) -> Vec<u8> {
        let mut data = Vec::new();
        write_snapshot(state, &mut data).unwrap();
        data
    }

    /// Snapshots on disks contain these bytes, so the format must not change.
    #[test]
    fn snapshot_keeps_its_format() {
        let data = encode(&state_with_users(10_000));
        assert_eq!(read_snapshot(&data[..]).unwrap(), state_with_users(10_000));
        assert_eq!((data[0], data.len(), xxhash_rust::xxh3::xxh3_64(&data)), (FORMAT, GOLDEN.0, GOLDEN.1));
    }

    const GOLDEN: (usize, u64) = (51_224, 11_697_506_985_769_503_194);

    fn assert_damage_is_rejected(whole: &[u8], step: usize) {
        for at in (0..whole.len()).step_by(step) {
            assert!(read_snapshot(&whole[..at]).is_err(), "cut at {at}");
            let mut flipped = whole.to_vec();
            flipped[at] ^= 1 << (at % 8);
            assert!(read_snapshot(&flipped[..]).is_err(), "flipped at {at}");
        }
    }

    #[test]
    fn cut_or_flipped_snapshot_is_rejected() {
        // The history shares values of both sizes. Nearly all of the larger snapshot is their
        // bytes.
        let whole = encode(&state_with_users(300));
        assert_damage_is_rejected(&whole, 1);
        assert_damage_is_rejected(&encode(&state_with_users(10_000)), 997);
        let longer = [&whole[..], &[0]].concat();
        assert!(read_snapshot(&longer[..]).unwrap_err().to_string().contains("bytes follow"));
        let other = [&[FORMAT + 1], &whole[1..]].concat();
        assert!(read_snapshot(&other[..]).unwrap_err().to_string().contains("use the version that wrote it"));
    }

    #[test]
    #[ignore = "a long run, for scripts/check"]
    fn long_cut_or_flipped_large_snapshot_is_rejected() {
        assert_damage_is_rejected(&encode(&state_with_users(10_000)), 7);
    }

    #[test]
    fn copy_does_not_change_under_later_writes() {
        let mut state = state(10_000);
        let copy = state.clone();
        let before = encode(&state);
        state.apply_one(Command::Put { key: b"large", value: b"2" });
        assert_eq!(encode(&copy), before);
        assert_ne!(encode(&state), before);
    }

    #[test]
    fn unordered_results_or_deletions_are_rejected() {
        let mut state = state(1);
        state.stored_results.keep(b"later ID", 0, Bytes::new(), 0);
        let mut data = encode(&state);
        let at = data.windows(8).position(|bytes| bytes == b"later ID").unwrap();
        data[at] = b'a';
        assert!(read_snapshot(&data[..]).unwrap_err().to_string().contains("stored results are not in order"));
        state.deletions.insert(Span { first: b"b", last: b"a", revision: 1 });
        assert!(read_snapshot(&encode(&state)[..]).unwrap_err().to_string().contains("deletions are not in order"));
    }

    /// Another hash would look like a corrupt state during an upgrade.
    #[test]
    fn state_hash_keeps_its_format() {
        let restored = read_snapshot(&encode(&state(10_000))[..]).unwrap();
        for state in [state(10_000), restored] {
            assert_eq!(Store::from(state).state_hash(), 9_639_621_043_777_166_306);
        }
    }

    #[test]
    fn state_that_fails_its_hash_gives_no_snapshot() {
        let mut state = state(1);
        let mut data = Vec::new();
        state.content_hash ^= 1;
        assert_eq!(write_snapshot(&state, &mut data).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(read_snapshot(&data[..]).is_err());
    }
}
