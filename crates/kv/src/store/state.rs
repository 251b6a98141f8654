//! The replicated state, and how a command changes it.
//!
//! It reads no system clock, randomness, I/O or local setting. Time comes from the log, in
//! [`Command::Clock`]. So all members that apply the same log have the same state.

use std::mem;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::deadlines::Ends;
use super::history::{Before, Change, Chunk, History};
use super::leases::{Lease, Leases};
use super::outcomes::{Lookup, Outcomes};
use super::result::{ApplyError, CommandResult, Done};
use super::revision_times::RevisionTimes;
use super::tree::Tree;
use super::txn::Draft;
use super::value::{KeyValue, Revisions, Value, hash};
use crate::command::{self, Command, DecodeError, KeyRange};
use raftkv_log::state_machine::Entry;

/// The history keeps at least this much, however old it is.
pub const HISTORY_BYTES_MIN: u64 = 32 << 20;
/// It also keeps at least the size of the live data, divided by this.
const HISTORY_DIVISOR: u64 = 8;

/// A larger chunk of the history takes long to drop. The next write drops it, on a copy of the state.
pub(super) const DROPPED_CHANGES_MAX: usize = 10_000;

/// Memory for each key besides its name and its value.
const KEY_OVERHEAD_BYTES: u64 = 64;
/// Memory for each lease.
const LEASE_BYTES: u64 = 128;

/// A clock reading stops expiring leases once it has deleted this many keys, or ended this many
/// leases without keys. The next reading ends the others. Meanwhile, other writes wait.
const EXPIRED_KEYS_MAX: u64 = 5000;

/// Bytes of a key in an image, besides its name and its value.
const KEY_SNAPSHOT_BYTES: u64 = 40;

/// All replicated data. A clone is cheap, however many keys there are.
#[derive(Debug, Clone, PartialEq)]
pub struct State {
    /// The newest version of each key.
    pub(super) keys: Tree<Value>,
    /// The revision of the deletion, for each deleted key in the history.
    pub(super) deleted: Tree<u64>,
    pub(super) history: History,
    pub(super) leases: Leases,
    pub(super) outcomes: Outcomes,
    pub(super) revision: u64,
    /// The oldest revision that can be read. It rises when a client compacts the history, and when the
    /// state drops old changes.
    pub(super) compacted: u64,
    /// The lowest revision that a client may still compact to.
    pub(super) next_compaction: u64,
    pub(super) revision_times: RevisionTimes,
    /// Above this size, the history drops changes of the last 10 minutes.
    pub(super) history_bytes_max: u64,
    /// The replicated clock, in milliseconds.
    pub(super) clock_millis: u64,
    /// Bytes of all keys and values.
    pub(super) live_bytes: u64,
    pub(super) applied: u64,
    pub(super) content_hash: u64,
    pub(super) log_hash: u64,
}

impl State {
    /// Returns the state of a new cluster. Its first entry follows the index `applied`.
    pub fn bootstrapped(applied: u64) -> Self {
        State {
            keys: Tree::default(),
            deleted: Tree::default(),
            history: History::default(),
            leases: Leases::default(),
            outcomes: Outcomes::default(),
            revision: 1,
            compacted: 1,
            next_compaction: 0,
            revision_times: RevisionTimes::default(),
            history_bytes_max: u64::MAX,
            clock_millis: 0,
            live_bytes: 0,
            applied,
            content_hash: 0,
            log_hash: 0,
        }
    }

    /// Applies the commands of the next entry, and passes the answer to each to `tell`.
    ///
    /// An error means that this version does not know a command. Then nothing of the entry is
    /// applied, and the member must stop.
    pub fn apply(&mut self, entry: &Entry<'_>, mut tell: impl FnMut(CommandResult)) -> Result<(), DecodeError> {
        let commands = entry.commands().map(Command::decode).collect::<Result<Vec<_>, _>>()?;
        // Loads the keys of all writes into the CPU cache at the same time.
        if commands.len() > 1 || matches!(commands[..], [Command::Batch(_)]) {
            self.keys.prefetch(commands.iter().flat_map(Command::put_keys), Value::touch);
        }
        self.advance(entry);
        if !commands.is_empty() {
            self.shorten_history(usize::MAX);
        }
        for command in commands {
            tell(self.run(entry, command));
        }
        self.shorten_history(DROPPED_CHANGES_MAX);
        Ok(())
    }

    fn advance(&mut self, entry: &Entry<'_>) {
        let Entry { index, term, writes, .. } = *entry;
        assert_eq!(index, self.applied + 1, "entries are applied in order and without a gap");
        self.applied = index;
        let seed = xxh3_64_with_seed(writes.request_ids(), self.log_hash.rotate_left(1) ^ term);
        self.log_hash = xxh3_64_with_seed(writes.commands(), seed);
    }

    fn run(&mut self, entry: &Entry<'_>, command: Command<'_>) -> CommandResult {
        let Entry { index, term, .. } = *entry;
        let result = match command {
            Command::Put { key, value } => {
                self.put(key, value);
                Ok(Done::Put)
            }
            Command::Txn(blocks) => self.transact(index, &blocks, None),
            Command::Compact { revision } => self.compact(revision),
            Command::Grant { lease, ttl_millis } => self.grant(index, lease, ttl_millis),
            Command::Revoke { lease } => match self.leases.get(lease) {
                Some(_) => {
                    self.end_lease(lease);
                    Ok(Done::Revoked)
                }
                None => Err(ApplyError::LeaseNotFound(lease)),
            },
            Command::Renew { leases } => {
                Ok(Done::Renewed(leases.into_iter().map(|lease| self.leases.renew(lease, index)).collect()))
            }
            Command::Clock { term: proposed_in, applied, now_millis } => {
                // A deposed leader's reading says nothing: its successor has its own clock.
                if proposed_in == term {
                    self.set_clock(applied, now_millis);
                }
                Ok(Done::ClockRead)
            }
            // A repeated command gets the revision of its first answer, too.
            Command::Once { id, command } => return self.run_once(entry, id, command),
            Command::Batch(commands) => {
                let decode = |command| Command::decode(command).expect("decoding the outer command has checked it");
                Ok(Done::Batch(commands.into_iter().map(|command| self.run(entry, decode(command))).collect()))
            }
            Command::Settings { history_bytes_max } => {
                self.history_bytes_max = history_bytes_max;
                Ok(Done::SettingsChanged)
            }
        };
        CommandResult { revision: self.revision, result }
    }

    /// Sets a key. This is what a transaction with one `Put` does, without its detours.
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.revision += 1;
        let revision = self.revision;
        let lease = match self.keys.get_mut(key) {
            Some(entry) => {
                let (before, old_value) = entry.parts();
                let revisions = before.next(revision);
                let (old, new) = (hash(key, old_value, before), hash(key, value, revisions));
                self.content_hash = self.content_hash.wrapping_sub(old).wrapping_add(new);
                self.live_bytes = self.live_bytes + value.len() as u64 - old_value.len() as u64;
                self.history.begin(revision, key, Before::Value(entry));
                entry.replace(value, revisions);
                self.history.end(Some(entry));
                before.lease
            }
            None => {
                let revisions = Revisions::first(revision);
                self.content_hash = self.content_hash.wrapping_add(hash(key, value, revisions));
                self.live_bytes += (key.len() + value.len()) as u64;
                let entry = Value::new(value, revisions);
                let deleted = self.deleted.remove(key).unwrap_or(0);
                self.history.begin(revision, key, Before::DeletedAt(deleted));
                self.history.end(Some(&entry));
                self.keys.insert(key.into(), entry);
                0
            }
        };
        if lease != 0 {
            self.leases.detach(lease, key);
        }
    }

    /// Records a change that was made in `keys` at the present revision.
    pub(super) fn record(&mut self, key: &[u8], before: Option<&Value>, after: Option<&Value>) {
        let size_bytes = |value: &[u8]| (key.len() + value.len()) as u64;
        let (mut old_lease, mut new_lease) = (0, 0);
        if let Some((revisions, value)) = before.map(Value::parts) {
            self.content_hash = self.content_hash.wrapping_sub(hash(key, value, revisions));
            self.live_bytes -= size_bytes(value);
            old_lease = revisions.lease;
        }
        if let Some((revisions, value)) = after.map(Value::parts) {
            self.content_hash = self.content_hash.wrapping_add(hash(key, value, revisions));
            self.live_bytes += size_bytes(value);
            new_lease = revisions.lease;
        }
        let before = match before {
            Some(value) => Before::Value(value),
            None => Before::DeletedAt(self.deleted.remove(key).unwrap_or(0)),
        };
        self.history.begin(self.revision, key, before);
        self.history.end(after);
        if after.is_none() {
            self.deleted.insert(key.into(), self.revision);
        }
        if old_lease != new_lease {
            if new_lease != 0 {
                self.leases.attach(new_lease, key);
            }
            if old_lease != 0 {
                self.leases.detach(old_lease, key);
            }
        }
    }

    fn compact(&mut self, revision: u64) -> Result<Done, ApplyError> {
        if revision > self.revision {
            return Err(ApplyError::FutureRevision { revision, newest: self.revision });
        }
        if revision < self.next_compaction {
            return Err(ApplyError::Compacted { revision, oldest: self.compacted });
        }
        self.next_compaction = revision + 1;
        // The state may have dropped more by itself.
        if revision >= self.compacted {
            self.compacted = revision;
            let mut dropped = Vec::new();
            dropped.extend(std::iter::from_fn(|| self.history.drop_oldest(|chunk| chunk.last() < revision)));
            // The changes of the revision itself stay, because a watcher may start with them.
            dropped.extend(self.history.trim(revision));
            self.forget_deletions(&dropped, revision);
        }
        Ok(Done::Compacted)
    }

    /// Returns whether the history is larger than what it always keeps.
    fn has_long_history(&self) -> bool {
        // The newest chunk stays, too.
        let is_long = self.history.bytes() > self.history_bytes_min();
        is_long && self.history.chunks().len() > 1
    }

    /// Returns whether the history must drop changes at this time of the clock: they are old, or
    /// the history exceeds its limit.
    pub(super) fn must_drop_changes(&self, now_millis: u64) -> bool {
        let expired = |chunk: &Chunk| chunk.last() < self.revision_times.expired(now_millis);
        self.has_long_history()
            && (self.history.bytes() > self.history_bytes_max || self.history.chunks().next().is_some_and(expired))
    }

    /// Drops old chunks. Stops at a chunk with more than `changes_max` changes.
    pub(super) fn shorten_history(&mut self, changes_max: usize) {
        let mut dropped = Vec::new();
        while self.must_drop_changes(self.clock_millis)
            && let Some(chunk) = self.history.drop_oldest(|chunk| chunk.len() <= changes_max)
        {
            dropped.push(chunk);
        }
        if !dropped.is_empty() {
            let first = self.history.first().expect("the newest chunk stays");
            self.compacted = self.compacted.max(first);
            self.forget_deletions(&dropped, first);
        }
    }

    /// Forgets the deletions before a revision. Their changes were in chunks that have left the
    /// history.
    fn forget_deletions(&mut self, dropped: &[Arc<Chunk>], revision: u64) {
        let changes: usize = dropped.iter().map(|chunk| chunk.len()).sum();
        if changes > self.deleted.len() / 4 {
            let all = mem::take(&mut self.deleted);
            let kept = all.iter().filter(|(_, deleted)| *deleted >= revision);
            kept.for_each(|(key, deleted)| self.deleted.insert(key.clone(), *deleted));
            return;
        }
        let changes = dropped.iter().flat_map(|chunk| chunk.since(0, 0));
        for change in changes.filter(|change| change.revision < revision && !change.after.exists()) {
            if self.deleted.get(change.key) == Some(&change.revision) {
                self.deleted.remove(change.key);
            }
        }
    }

    fn grant(&mut self, index: u64, lease: u64, ttl_millis: u64) -> Result<Done, ApplyError> {
        let lease = match lease {
            0 => self.leases.choose_id(),
            id if self.leases.get(id).is_some() => return Err(ApplyError::LeaseExists(id)),
            id => id,
        };
        self.leases.add(lease, Lease { ttl_millis, is_of_key: false, ends: Ends::AfterEntry(index) });
        Ok(Done::Granted { lease, ttl_millis })
    }

    /// Removes a lease and its keys, in one revision. Returns the number of keys.
    fn end_lease(&mut self, lease: u64) -> u64 {
        let keys: Vec<Vec<u8>> = self.leases.keys(lease).map(<[u8]>::to_vec).collect();
        let mut draft = Draft::new(self, 0);
        for key in &keys {
            draft.delete(&KeyRange::One(key.into()));
        }
        draft.commit();
        // The lease of a single key ends with the key.
        if self.leases.get(lease).is_some() {
            self.leases.remove(lease);
        }
        keys.len() as u64
    }

    fn set_clock(&mut self, applied: u64, now_millis: u64) {
        self.clock_millis = self.clock_millis.max(now_millis);
        self.revision_times.note(self.clock_millis, self.revision);
        self.outcomes.on_clock(applied, self.clock_millis);
        self.leases.on_clock(applied, self.clock_millis);
        let mut keys = 0;
        while let Some(lease) = self.leases.due(self.clock_millis).filter(|_| keys < EXPIRED_KEYS_MAX) {
            // A lease without keys takes time, too.
            keys += self.end_lease(lease).max(1);
        }
    }

    fn run_once(&mut self, entry: &Entry<'_>, id: &[u8], command: &[u8]) -> CommandResult {
        if let Some(answer) = self.stored_result(id, command) {
            return answer;
        }
        if self.outcomes.is_full() {
            return CommandResult { revision: self.revision, result: Err(ApplyError::TooManyResults) };
        }
        let answer = match Command::decode(command).expect("decoding the outer command has checked it") {
            Command::Txn(blocks) => {
                let result = self.transact(entry.index, &blocks, Some(id));
                CommandResult { revision: self.revision, result }
            }
            // The answers to all others are small.
            other => self.run(entry, other),
        };
        if !matches!(answer.result, Err(ApplyError::TooManyLargeResults)) {
            self.outcomes.keep(id, command, command::to_bytes(&answer), entry.index);
        }
        answer
    }

    /// Continues as the state of a new store.
    ///
    /// Clients of the old store may have seen later revisions. So the present one rises by more
    /// than the old store can have had, and all earlier ones count as compacted. Then no client
    /// takes an old answer for a new one, and watchers hear that they have missed something.
    ///
    /// Clients may also hold later leases. `random` gives the new leases other IDs than those.
    pub fn begin_new_cluster(&mut self, skipped_revisions: u64, random: u64) {
        // The upper half of the numbers is left for counting.
        self.leases.chosen = random >> 1;
        self.revision += skipped_revisions;
        self.compacted = self.revision;
        self.next_compaction = self.revision + 1;
        (self.history, self.deleted, self.revision_times) = Default::default();
    }

    /// Returns the keys with their values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], KeyValue)> {
        self.keys.iter().map(|(key, value)| (&key[..], value.read()))
    }

    /// Returns about how long an image of the state is.
    pub fn snapshot_bytes(&self) -> u64 {
        self.live_bytes + self.keys.len() as u64 * KEY_SNAPSHOT_BYTES + self.history.bytes()
    }

    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.keys.get(key).map(Value::read)
    }

    /// Returns whether a key exists, or existed as far as the history reaches.
    pub fn knows(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some() || self.deleted.get(key).is_some()
    }

    /// Returns the key at this place in the order. That takes time for each key before it.
    pub fn key_at(&self, place: usize) -> Option<&[u8]> {
        self.keys.iter().nth(place).map(|(key, _)| &key[..])
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns about how much memory all keys, values and leases take, with the part of the history
    /// that compaction can free.
    pub fn size_bytes(&self) -> u64 {
        let live_bytes = self.live_bytes + self.keys.len() as u64 * KEY_OVERHEAD_BYTES;
        let history_bytes = self.history.bytes().saturating_sub(self.history_bytes_min());
        live_bytes + self.leases.len() as u64 * LEASE_BYTES + history_bytes
    }

    /// Returns how much of the history stays, however old it is.
    fn history_bytes_min(&self) -> u64 {
        HISTORY_BYTES_MIN.max(self.live_bytes / HISTORY_DIVISOR)
    }

    /// Returns whether the limit of the history has dropped changes of the last 10 minutes.
    pub fn has_short_history(&self) -> bool {
        let is_compacted = self.compacted < self.next_compaction;
        !is_compacted && self.compacted > self.revision_times.expired(self.clock_millis).max(1)
    }

    /// Returns whether the history needs this limit, and has another one.
    pub fn lacks_history_limit(&self, bytes_max: u64) -> bool {
        self.history_bytes_max != bytes_max && self.has_long_history()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the oldest revision that can be read and watched.
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns the changes from this revision on, without the first `skip` of that revision.
    pub fn changes(&self, revision: u64, skip: usize) -> impl Iterator<Item = Change<'_>> {
        self.history.since(revision, skip)
    }

    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    pub fn clock_millis(&self) -> u64 {
        self.clock_millis
    }

    /// Returns the answer to the first write with this `Idempotency-Key`, or `None` if there was
    /// none. If that write had another command, the answer is [`ApplyError::OtherCommand`].
    pub fn stored_result(&self, id: &[u8], command: &[u8]) -> Option<CommandResult> {
        match self.outcomes.look_up(id, command) {
            Lookup::New => None,
            Lookup::Duplicate(answer) => Some(command::from_bytes(&answer).expect("the answer was encoded here")),
            Lookup::OtherCommand => {
                Some(CommandResult { revision: self.revision, result: Err(ApplyError::OtherCommand) })
            }
        }
    }

    /// Returns whether something waits for a clock reading at this time.
    pub fn needs_clock(&self, now_millis: u64) -> bool {
        [self.leases.deadlines(), self.outcomes.deadlines()]
            .iter()
            .any(|deadlines| deadlines.are_waiting() || deadlines.first().is_some_and(|first| first <= now_millis))
    }

    /// Returns whether anything depends on the clock: a lease, an answer, or the age of a change.
    pub fn uses_clock(&self) -> bool {
        // A short history drops nothing soon. So a small store that is idle writes nothing.
        let has_new_changes =
            self.revision_times.newest() < self.revision && self.history.bytes() > HISTORY_BYTES_MIN / 2;
        !self.leases.is_empty() || !self.outcomes.is_empty() || has_new_changes || self.has_long_history()
    }

    /// Returns the index of the last entry applied.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns a hash of all keys with their values, revisions and leases.
    pub fn content_hash(&self) -> u64 {
        self.content_hash
    }

    /// Returns a hash of all entries applied, in order.
    pub fn log_hash(&self) -> u64 {
        self.log_hash
    }

    /// Applies an entry with one write.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn apply_one(&mut self, command: &bytes::Bytes) -> Result<CommandResult, DecodeError> {
        let request = raftkv_log::channel::RequestId { node: 1, boot: 1, counter: self.applied };
        let writes = raftkv_log::channel::Writes::one(request, command.clone());
        let mut told = None;
        self.apply(&Entry::new(self.applied + 1, 1, &writes), |answer| told = Some(answer))?;
        Ok(told.expect("each command has an answer"))
    }
}

#[cfg(test)]
mod tests;
