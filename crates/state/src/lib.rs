//! The in-memory key-value store of raftkv: the replicated [`State`], and the [`command`]s that
//! change it. `raftkv-store` connects it to the log, and serves clients from it.
//!
//! The state machine uses no system clock, randomness, I/O or local setting. Time comes from the
//! log entries. So all members that apply the same log have the same state.
//!
//! Old changes leave the history in two ways. A client can *compact* it explicitly, which raises
//! `next_compaction`. The store also drops them automatically when the history exceeds the largest
//! of `history_bytes_max`, `HISTORY_BYTES_MIN` and an eighth of the live data. Both ways raise
//! `compacted`, the oldest readable revision.
//!
//! All members must get the same result from an entry. So a constant that affects a result, the
//! counted work or the size of the history is part of the command format, and cannot be tuned. If
//! the simulation varies such a constant, its type is `ReplicatedThreshold` instead of `Threshold`.
//!
//! ```text
//! command/       what an entry contains   map/               the sorted map, its keys and values
//! commands/      apply entries to it      history/           past changes
//! queries/       ranges and the past      deletions.rs       what the history has dropped
//! copies/        snapshots and restores   leases.rs          leases
//! entry.rs       an entry's time          auth/              users and roles
//! clocks.rs      the kinds of time        journal.rs         unarchived changes
//! result.rs      results                  stored_results.rs  idempotency
//! cost.rs        limits the work          observer.rs        side effects
//! defragment.rs  frees pages              summary.rs         position and size
//! ```

#![warn(missing_docs, clippy::disallowed_methods, clippy::disallowed_types)]

mod auth;
pub mod clocks;
pub mod command;
mod commands;
mod copies;
mod cost;
mod defragment;
mod deletions;
mod entry;
mod history;
mod journal;
mod leases;
mod map;
mod observer;
mod queries;
mod result;
mod stored_results;
mod summary;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub mod testing;

use std::mem;
use std::sync::Arc;

use raftkv_base::rare_paths::{ReplicatedThreshold, count_reached};
use raftkv_cluster::{MemberId, Timestamp};

pub use self::auth::authorize::Requirement;
pub use self::auth::role::{Permissions, Role};
use self::auth::tokens::Tokens;
pub use self::auth::tokens::{TOKEN_TTL_MILLIS, Token};
pub use self::auth::{Auth, User};
pub use self::commands::expiry::EXPIRED_MAX;
pub use self::copies::builder::StateBuilder;
pub use self::copies::replay::ReplayError;
pub use self::copies::snapshot::{
    InvalidSnapshot, SnapshotCopy, check_snapshot, read_corrupt, read_key_count, read_revision, read_snapshot,
    write_snapshot,
};
pub use self::cost::{Cost, WorkLimit};
use self::deletions::Deletions;
pub use self::entry::EntryHeader;
use self::history::History;
pub use self::history::{Author, Change, RevisionOrigin, Version};
pub use self::history::{Chunk, FREED_INLINE_CHANGES_MAX};
pub use self::journal::{Journal, JournalCopy, JournalExtent};
pub use self::leases::Leases;
use self::leases::{ATTACHED_KEY_BYTES, LEASE_BYTES};
pub use self::leases::{Expiry, Lease};
use self::map::key::Key;
pub use self::map::relocation::Defragmentation;
pub use self::map::steps::{STEPS, count_step};
use self::map::tree::{Count, Max, Tree};
pub use self::map::value::{COPIED_VALUE_BYTES_MAX, KeyValue, Revisions};
use self::map::value::{Value, hash, hash_with};
pub use self::observer::Observer;
pub use self::queries::list::SavedVersions;
pub use self::queries::page::EntryRef;
pub use self::queries::past::{HistoryCursor, HistoryPage, HistoryQuery, Moment, OldestMoment, PastChange};
pub use self::result::{
    ApplyError, AuthError, CommandResult, Denial, KeyCount, KeyEntry, OpResult, Output, Page, Results, TxnResult,
};
pub use self::stored_results::KEPT_MILLIS;
use self::stored_results::StoredResults;
pub use self::summary::Summary;
use crate::clocks::StoreInstant;
use crate::command::{Command, Identity, KeyRange, LeaseOption, OPEN_LEASES_FORMAT, Op};

/// The history may always grow to this size, even if its configured limit is lower.
pub const HISTORY_BYTES_MIN: ReplicatedThreshold<u64> = ReplicatedThreshold { normal: 32 << 20, tiny: 1 << 10 };
/// The history also keeps at least the size of the live data, divided by this.
pub const HISTORY_DIVISOR: u64 = 8;

/// Memory overhead per key, not counting the key and value bytes.
pub const KEY_OVERHEAD_BYTES: u64 = 88;
/// The part of [`KEY_OVERHEAD_BYTES`] that is in the nodes of the tree.
const KEY_SLOT_BYTES: u64 = 48;

/// Memory overhead of a deletion until the history drops it, not counting the key bytes.
const DELETION_MEMORY_BYTES: u64 = 96;

/// The most that a change counts toward the history's size limit, besides its key and its versions.
const CHANGE_HISTORY_BYTES: usize = 28;
/// The most that a version counts toward the history's size limit, besides its value.
const VERSION_HISTORY_BYTES: usize = 60;

/// Bytes per key in a snapshot, besides its name and its value.
const KEY_SNAPSHOT_BYTES: u64 = 40;

/// All replicated data. A clone is cheap, however many keys there are.
///
/// Start with [`State::bootstrapped`]: the default has revision 0, which no cluster has.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct State {
    /// The newest version of each key. The tree also counts the keys that have a lease.
    keys: Tree<Value, Count>,
    /// The revision of the deletion, for each deleted key in the history.
    tombstones: Tree<u64, Max>,
    history: History,
    /// The Unix time of the store's first revision, or of the revision at which the history was
    /// last reset, as in a restore.
    history_start_millis: u64,
    /// A summary of the deletions that the history has dropped because of its size limit.
    deletions: Deletions,
    leases: Leases,
    stored_results: StoredResults,
    auth: Auth,
    revision: u64,
    /// The oldest revision that can be read. It rises when a client compacts the history, and when
    /// the state drops old changes.
    compacted: u64,
    /// The lowest revision that a client may still compact to. Automatic compaction does not change
    /// it, so it may be below `compacted`.
    next_compaction: u64,
    /// The configured size limit of the history. The limit in effect is the larger of this and
    /// [`State::history_bytes_min`].
    history_bytes_max: u64,
    /// The store's clock, to which all deadlines refer.
    clock: StoreInstant,
    /// The time and the term of the last entry that had a time.
    log_time: Timestamp,
    time_term: u64,
    /// See [`State::format`].
    format: u8,
    /// The member for which an operator has raised the `NOSPACE` alarm.
    alarm: Option<MemberId>,
    /// The outcome of scheduled backups. The store does not interpret it.
    backup_record: Arc<str>,
    journal: Journal,
    /// Bytes of all keys and values.
    live_bytes: u64,
    /// Bytes of all keys, without their values.
    key_bytes: u64,
    /// The index of the last applied log entry.
    applied: u64,
    content_hash: u64,
    log_hash: u64,
    /// Not replicated. Its reference count shows whether a copy of this state exists.
    copies: Arc<()>,
}

impl State {
    /// Returns the state of a new cluster. Its first entry follows the index `applied`.
    pub fn bootstrapped(applied: u64) -> Self {
        State {
            revision: 1,
            compacted: 1,
            history_bytes_max: HISTORY_BYTES_MIN.get(),
            format: OPEN_LEASES_FORMAT,
            applied,
            ..State::default()
        }
    }

    /// Returns a copy for running transactions on the current keys. Its history is empty, so a
    /// write does not have to clone a shared history chunk.
    pub fn without_history(&self) -> Self {
        State {
            keys: self.keys.clone(),
            tombstones: Tree::default(),
            history: History::default(),
            deletions: Deletions::default(),
            backup_record: self.backup_record.clone(),
            journal: Journal::default(),
            leases: self.leases.clone(),
            stored_results: StoredResults::default(),
            auth: self.auth.clone(),
            compacted: self.revision,
            copies: self.copies.clone(),
            ..*self
        }
    }

    /// Returns a copy for a backup. It omits replaced and deleted values, because a restore does
    /// not need them.
    pub fn for_backup(&self) -> Self {
        let mut copy = State { journal: Journal::at(self.journal.end()), ..self.clone() };
        copy.forget_history();
        copy
    }

    /// Sets a key. This is the fast path for a transaction with a single `Put`.
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.revision += 1;
        let revision = self.revision;
        let lease = match self.keys.get_mut(key) {
            Some(entry) => {
                let (before, old_value) = entry.parts();
                let revisions = before.next(revision);
                let old_hash = hash_with(key, entry.bytes_hash(), before);
                let new_hash = hash(key, value, revisions);
                self.content_hash = self.content_hash.wrapping_sub(old_hash).wrapping_add(new_hash);
                self.live_bytes = self.live_bytes + value.len() as u64 - old_value.len() as u64;
                self.history.begin(revision, key, before.modify, Some(entry));
                entry.replace(value, revisions);
                self.history.end(Some(entry));
                before.lease
            }
            None => {
                let revisions = Revisions::first(revision);
                self.content_hash = self.content_hash.wrapping_add(hash(key, value, revisions));
                self.live_bytes += (key.len() + value.len()) as u64;
                self.key_bytes += key.len() as u64;
                let entry = Value::new(value, revisions);
                let deleted = self.tombstones.remove(key).unwrap_or(0);
                self.history.begin(revision, key, deleted, None);
                self.history.end(Some(&entry));
                self.keys.insert(key.into(), entry);
                0
            }
        };
        // A plain put detaches the key from its lease.
        if lease != 0 {
            self.leases.detach(lease, key);
            // Decrement the tree's count of keys with a lease.
            self.keys.update_count(key, Count(1), Count(0));
        }
    }

    /// Updates the hash, the sizes, the history and the leases after the caller has changed a key
    /// in `keys` at the current revision.
    fn record_change(&mut self, key: &Key, before: Option<&Value>, after: Option<&Value>) {
        let size_bytes = |value: &[u8]| (key.len() + value.len()) as u64;
        let mut old_lease = 0;
        let mut new_lease = 0;
        let mut previous = None;
        if let Some(before) = before {
            let (revisions, value) = before.parts();
            self.content_hash = self.content_hash.wrapping_sub(hash_with(key, before.bytes_hash(), revisions));
            self.live_bytes -= size_bytes(value);
            self.key_bytes -= key.len() as u64;
            old_lease = revisions.lease;
            previous = Some(revisions.modify);
        }
        if let Some(after) = after {
            let (revisions, value) = after.parts();
            self.content_hash = self.content_hash.wrapping_add(hash_with(key, after.bytes_hash(), revisions));
            self.live_bytes += size_bytes(value);
            self.key_bytes += key.len() as u64;
            new_lease = revisions.lease;
        }

        let previous = previous.or_else(|| self.tombstones.remove(key)).unwrap_or(0);
        if let Some((before, after)) = before.zip(after).filter(|(_, after)| after.has_kept_bytes()) {
            self.history.add_kept(self.revision, key, previous, [before, after]);
        } else {
            self.history.begin(self.revision, key, previous, before);
            self.history.end(after);
        }
        if after.is_none() {
            self.tombstones.insert(key.clone(), self.revision);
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

    /// Discards the history before a revision.
    fn compact(&mut self, revision: u64, observer: &dyn Observer) -> Result<Output, ApplyError> {
        if revision > self.revision {
            return Err(ApplyError::FutureRevision { revision, newest: self.revision });
        }
        if revision < self.next_compaction {
            return Err(ApplyError::Compacted { revision, oldest: self.compacted });
        }
        self.next_compaction = revision + 1;
        // Automatic compaction may already be further ahead.
        if revision >= self.compacted {
            self.compacted = revision;
            self.deletions = Deletions::default();
            let mut dropped = Vec::new();
            while let Some(chunk) = self.history.drop_oldest(|chunk| chunk.last() < revision) {
                dropped.push(chunk);
            }
            // The changes of the revision itself stay, because a watcher may start with them.
            dropped.extend(self.history.trim(revision));
            observer.on_dropped(&dropped, self.compacted);
            self.remove_tombstones(&dropped, revision);
        }
        Ok(Output::Compacted)
    }

    /// Returns whether the history exceeds its limit. The newest chunk always stays.
    fn must_drop_changes(&self) -> bool {
        self.history.bytes() > self.history_bytes_max.max(self.history_bytes_min()) && self.history.chunk_count() > 1
    }

    /// Returns how much the history can grow before it drops a change after `revision`.
    pub fn history_room_bytes(&self, revision: u64) -> u64 {
        self.history_bytes_max.max(self.history_bytes_min()).saturating_sub(self.history.bytes_after(revision))
    }

    /// Returns whether the history would keep a deletion of these keys until its undo is complete.
    /// The history must therefore hold each value twice.
    pub fn history_holds_deletion(&self, keys: &KeyRange<'_>, work_limit: &WorkLimit) -> Result<bool, ApplyError> {
        // Unlike `history_bytes_min`, this ignores the live data, which the deletion shrinks.
        let limit_bytes = self.history_bytes_max.max(HISTORY_BYTES_MIN.get());
        // Leave 1/16 free. Otherwise the next writes would immediately push the deletion out of the
        // history.
        let room_bytes = limit_bytes - limit_bytes / 16;
        let mut bytes = 0;
        for found in self.range_at(keys, self.revision, work_limit) {
            let (key, version) = found?;
            bytes += 2 * change_history_bytes(key.len(), version.parts().map(|(_, value)| value.len()), None);
            if bytes > room_bytes {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Drops old chunks until the history is within its limit. It stops early at a chunk with more
    /// than `changes_max` changes, which would take long to free.
    pub fn shorten_history(&mut self, changes_max: usize, observer: &dyn Observer) {
        let mut dropped = Vec::new();
        while self.must_drop_changes()
            && let Some(chunk) = self.history.drop_oldest(|chunk| chunk.len() <= changes_max)
        {
            for change in chunk.deletions() {
                self.deletions.add(change.key, change.revision);
            }
            dropped.push(chunk);
        }
        if !dropped.is_empty() {
            count_reached("store: the history reaches its limit");
            let first = self.history.first().expect("the newest chunk stays");
            self.compacted = self.compacted.max(first);
            observer.on_dropped(&dropped, self.compacted);
            self.remove_tombstones(&dropped, first);
        }
    }

    /// Removes the tombstones before `revision`, after the history has `dropped` their chunks.
    fn remove_tombstones(&mut self, dropped: &[Arc<Chunk>], revision: u64) {
        let changes: usize = dropped.iter().map(|chunk| chunk.len()).sum();
        // Rebuilding the tree is faster than removing a large part of it.
        if changes > self.tombstones.len() / 4 {
            let all = mem::take(&mut self.tombstones);
            for (key, deleted_at) in all.iter() {
                if *deleted_at >= revision {
                    self.tombstones.insert(key.clone(), *deleted_at);
                }
            }
            return;
        }
        let changes = dropped.iter().flat_map(|chunk| chunk.deletions());
        for change in changes.filter(|change| change.revision < revision) {
            if self.tombstones.get(change.key) == Some(&change.revision) {
                self.tombstones.remove(change.key);
            }
        }
    }

    /// Creates a lease with the ID `lease`, or with a generated ID if that is 0.
    fn grant(&mut self, term: u64, lease: u64, ttl_millis: u64, user: &str) -> Result<Output, ApplyError> {
        let lease = match lease {
            0 => self.leases.choose_id(self.time().unix_millis),
            id if self.leases.get(id).is_some() => return Err(ApplyError::LeaseExists(id)),
            id => id,
        };
        self.leases.add(lease, Lease::renewable(ttl_millis, self.clock, term));
        // Without authentication, the name is unverified.
        self.leases.set_owner(lease, if self.auth.is_enabled() { user } else { "" });
        Ok(Output::Granted { lease, ttl_millis })
    }

    /// Prepares the state for a new cluster that starts at a higher `revision`, at the time
    /// `unix_millis`.
    ///
    /// Clients of the old cluster may have seen later revisions. So the revision jumps past any
    /// revision that the old cluster can have reached, and all earlier revisions count as
    /// compacted. Clients then cannot mistake an old result for a new one, and watchers learn that
    /// they missed events.
    ///
    /// All tokens are invalidated, because a backup cannot know which of them were revoked after it
    /// was taken.
    pub fn begin_new_cluster(&mut self, revision: u64, unix_millis: u64) {
        self.auth.tokens = Tokens::default();
        self.backup_record = Arc::default();
        self.journal = Journal::default();
        self.leases.close_all(self.clock, 0);
        self.leases.begin_new_cluster();
        self.time_term = 0;
        assert!(revision > self.revision, "revision {revision} does not follow {}", self.revision);
        self.revision = revision;
        self.forget_history();
        self.history_start_millis = unix_millis;
    }

    /// Makes the current revision the only readable one.
    fn forget_history(&mut self) {
        self.compacted = self.revision;
        self.history_start_millis = self.log_time.unix_millis;
        self.next_compaction = self.revision + 1;
        self.history = History::default();
        self.tombstones = Tree::default();
        self.deletions = Deletions::default();
    }

    /// Returns the keys with their values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], KeyValue)> {
        self.keys.iter().map(|(key, value)| (&key[..], value.read()))
    }

    /// Visits all keys in order, and frees each key afterward. So a caller that copies the keys
    /// never holds the store in memory twice.
    pub fn drain(mut self, mut visit: impl FnMut(&[u8], KeyValue)) {
        let mut keys = mem::take(&mut self.keys);
        drop(self);
        while let Some((key, value)) = keys.nth(0) {
            let key = key.clone();
            visit(&key, value.read());
            keys.remove(&key);
        }
    }

    /// Returns the approximate size of a snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        self.live_bytes + self.keys.len() as u64 * KEY_SNAPSHOT_BYTES + self.history.bytes() + self.journal.size_bytes()
    }

    /// Returns the current version of a key.
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.keys.get(key).map(Value::read)
    }

    /// Returns the revision of a key's last write, or 0 if it is missing.
    pub fn mod_revision(&self, key: &[u8]) -> u64 {
        self.keys.get(key).map_or(0, |value| value.revisions().modify)
    }

    /// Returns the revision of a key's last write or deletion. It is 0 for a missing key whose
    /// deletion is not in the history.
    pub fn last_change(&self, key: &[u8]) -> u64 {
        self.tombstones.get(key).copied().unwrap_or_else(|| self.mod_revision(key))
    }

    /// Returns whether a key exists, or existed at any revision in the history.
    pub fn exists_or_existed(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some() || self.tombstones.get(key).is_some()
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the approximate memory usage of all keys, values and leases, which the quota limits.
    pub fn size_bytes(&self) -> u64 {
        self.live_bytes + self.keys.len() as u64 * KEY_OVERHEAD_BYTES + self.leases.size_bytes()
    }

    /// Returns the part of [`State::size_bytes`] that the values take.
    pub fn value_bytes(&self) -> u64 {
        self.live_bytes - self.key_bytes
    }

    /// Returns the approximate memory usage of the history and its index of deleted keys.
    pub fn history_memory_bytes(&self) -> u64 {
        self.history.bytes() + self.tombstones.len() as u64 * KEY_SLOT_BYTES
    }

    /// Returns the additional memory needed to delete an average key.
    pub fn deletion_bytes_per_key(&self) -> u64 {
        DELETION_MEMORY_BYTES + self.key_bytes.checked_div(self.keys.len() as u64).unwrap_or(0)
    }

    /// Returns the approximate memory usage of the results that are stored for retries.
    pub fn stored_results_bytes(&self) -> u64 {
        self.stored_results.size_bytes()
    }

    /// Returns each stored result with the time at which it was written. A result that cannot be
    /// decoded is `None`.
    pub fn stored_results(&self) -> impl Iterator<Item = (StoreInstant, Option<CommandResult>)> {
        let stored = self.stored_results.iter();
        stored.map(|stored| (stored.deadline.before(KEPT_MILLIS), command::from_bytes(stored.result)))
    }

    /// Returns when the oldest stored result was written.
    pub fn oldest_result_time(&self) -> Option<StoreInstant> {
        Some(self.stored_results.first_deadline()?.before(KEPT_MILLIS))
    }

    /// Returns a work limit, in keys, that is enough to count and sort all keys at any revision.
    pub fn full_read_keys_max(&self) -> usize {
        // This allows at least 11 visits per key, because a key takes 88 bytes or more. It also
        // allows 4 visits per change in the history, which takes 16 bytes or more.
        Cost::LONG.keys + (self.size_bytes() / 8 + self.history.bytes() / 4) as usize
    }

    /// Returns how many bytes of history are retained even if the configured limit is lower.
    fn history_bytes_min(&self) -> u64 {
        HISTORY_BYTES_MIN.get().max(self.live_bytes / HISTORY_DIVISOR)
    }

    /// Returns the configured limit of the history. The limit in effect may be higher.
    pub fn history_bytes_max(&self) -> u64 {
        self.history_bytes_max
    }

    /// Returns whether the configured limit should be set to `bytes_max`. That is the case if the
    /// current limit differs, and the history is large enough that the limit will soon matter.
    pub fn needs_history_limit(&self, bytes_max: u64) -> bool {
        self.history_bytes_max != bytes_max && self.history.bytes() > HISTORY_BYTES_MIN.get() / 8
    }

    /// Returns whether the store has no keys.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the current revision. A new store has revision 1.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the oldest revision that can be read. Explicit compactions and the history's limit
    /// raise it.
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns the changes from this revision on, without the first `skip` of that revision.
    pub fn changes(&self, revision: u64, skip: usize) -> impl Iterator<Item = Change<'_>> {
        self.history.since(revision, skip)
    }

    /// Returns the chunks of the history that have changes from this revision on.
    pub fn chunks_from(&self, revision: u64) -> impl Iterator<Item = &Chunk> {
        self.history.chunks_from(revision)
    }

    /// Returns the record of scheduled backups, which is empty until a leader has written one.
    pub fn backup_record(&self) -> &str {
        &self.backup_record
    }

    /// Returns the revision of the last explicit compaction, or 0. Besides a client's request, this
    /// includes a restore and the copy for a backup, which both discard the history.
    pub fn explicitly_compacted(&self) -> u64 {
        self.next_compaction.saturating_sub(1)
    }

    /// Returns the member for which an operator has raised the `NOSPACE` alarm.
    pub fn alarm(&self) -> Option<MemberId> {
        self.alarm
    }

    /// Checks that a client may do something in this state.
    pub fn authorize(&self, identity: Identity<'_>, requirement: Requirement<'_>) -> Result<(), Denial> {
        self.auth.authorize(&self.leases, identity, requirement)
    }

    /// Returns the users, roles and tokens.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Returns whether no client has ever changed a key, a user or a role.
    pub fn is_new(&self) -> bool {
        self.revision == 1 && self.auth.version() == 0
    }

    /// Returns all leases, including the single-key lease of each key with a TTL.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the result of the first write with this `Idempotency-Key`, if any. If that write had
    /// another command, the result is [`ApplyError::OtherCommand`].
    pub fn stored_result(&self, id: &[u8], command_hash: u64, work_limit: &WorkLimit) -> Option<CommandResult> {
        let stored = self.stored_results.get(id)?;
        if stored.command != command_hash {
            return Some(CommandResult::new(self.revision, Err(ApplyError::OtherCommand)));
        }
        if let Err(error) = work_limit.copy(stored.result.len()) {
            return Some(CommandResult::new(self.revision, Err(error)));
        }
        let first = command::from_bytes(stored.result).expect("the result was encoded here");
        Some(CommandResult { is_retry: true, ..first })
    }

    /// Returns the command format whose rules the store follows: the highest that it has applied.
    ///
    /// It is at least 14. The older format has the same rules, and a snapshot does not tell them
    /// apart.
    pub fn format(&self) -> u8 {
        self.format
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
}

/// Returns the most that a change adds to the history, from the sizes of its key and its values.
pub fn change_history_bytes(key_bytes: usize, before_bytes: Option<usize>, after_bytes: Option<usize>) -> u64 {
    let version_bytes = |value_bytes: Option<usize>| value_bytes.map_or(0, |bytes| VERSION_HISTORY_BYTES + bytes);
    (CHANGE_HISTORY_BYTES + key_bytes + version_bytes(before_bytes) + version_bytes(after_bytes)) as u64
}

/// Returns how much a command can add to [`State::size_bytes`], if each key is new.
pub fn added_bytes(command: &Command<'_>) -> u64 {
    let of_key = |key: &[u8], value: &[u8]| (key.len() + value.len()) as u64 + KEY_OVERHEAD_BYTES;
    let of_lease = |key: &[u8], lease| match lease {
        LeaseOption::None | LeaseOption::Keep { .. } => 0,
        LeaseOption::Lease(_) => key.len() as u64 + ATTACHED_KEY_BYTES,
        LeaseOption::TtlMillis(_) | LeaseOption::UnixMillis(_) => key.len() as u64 + ATTACHED_KEY_BYTES + LEASE_BYTES,
    };
    let of_op = |op: &Op<'_>| match op {
        Op::Put { key, value, lease, .. } => of_key(key, value.as_deref().unwrap_or_default()) + of_lease(key, *lease),
        Op::Append { key, value } => of_key(key, value),
        // The longest possible sum is `i64::MIN`.
        Op::Add { key, .. } => of_key(key, b"-9223372036854775808"),
        Op::Delete { .. } | Op::Get(_) | Op::Txn(_) | Op::Step(_) => 0,
    };
    let of_ops = |ops: &[Op<'_>]| ops.iter().map(of_op).sum::<u64>();
    match command {
        Command::Put { key, value } => of_key(key, value),
        Command::Txn(_) | Command::Script(_) => {
            command.blocks().iter().map(|block| of_ops(&block.then).max(of_ops(&block.or_else))).sum()
        }
        Command::Grant { .. } => LEASE_BYTES,
        Command::Compact { .. }
        | Command::Revoke { .. }
        | Command::Renew { .. }
        | Command::OpenLeases { .. }
        | Command::CloseLeases(_)
        | Command::Settings { .. }
        | Command::Alarm { .. }
        | Command::Auth(_)
        | Command::IssueToken(_)
        | Command::RenewTokens(_)
        | Command::RecordBackup { .. }
        | Command::RevokeToken(_) => 0,
    }
}

#[cfg(test)]
mod tests;
