//! The store's clock, and what expires with it. See `docs/design/store.md`.
//!
//! Each entry with commands carries the leader's time. To apply an entry, the store first advances
//! the clock and expires what is overdue, and then runs the entry's commands. For example:
//!
//! ```text
//! entry 7, at 100.000 s   writes a key with a TTL of 5 s
//! entry 8, at 104.000 s   writes another key
//! entry 9, at 105.001 s   a clock entry, because no client writes: the first key expires
//! ```
//!
//! A *clock entry* has no commands. The *cluster's time* is the time in the entries. The *store's
//! time* follows the cluster's time, but skips most of an outage while leases exist, because
//! clients cannot renew their leases during an outage. Deadlines refer to the store's time.
//!
//! The exception is an *absolute* deadline, which refers to Unix time. Many of those may pass
//! during an outage. The first entry after the outage expires them all, and reads wait for it.

use raftkv_base::rare_paths::{ReplicatedThreshold, count_reached};
use raftkv_cluster::Timestamp;

use crate::clocks::{
    ClusterInstant, ENTRY_INTERVAL_MILLIS_MAX, ENTRY_INTERVAL_MILLIS_MIN, GAP_MILLIS_MAX, StoreInstant, StoreTime,
};
use crate::command::{Block, Command, Envelope, Op};
use crate::history::Author;
use crate::journal::JournalRecord;
use crate::{EntryHeader, Expiry, State};

/// An entry stops expiring leases after this many keys or empty leases, because the entry's
/// commands have to wait for the expiry. The same limit applies to stored results, and to tokens.
pub const EXPIRED_MAX: ReplicatedThreshold = ReplicatedThreshold { normal: 1000, tiny: 1 };

/// After an unplanned election, clients find the new leader within this time. So the election
/// extends the leases by a *grace period*: this time, plus the gap since the last entry.
const GRACE_MILLIS: u64 = 5000;

/// If Unix time gains more than this on the cluster's clock between two entries, the members were
/// paused, or their system clocks were stepped.
const OUTAGE_MILLIS_MIN: u64 = 1000;

/// Returns the store's time at the cluster time `next`, given that the store's clock showed `clock`
/// at the cluster time `last`.
pub fn time_at(clock: StoreInstant, last: Timestamp, next: Timestamp, has_leases: bool) -> StoreTime {
    let next = last.advance_to(next);
    let (from, to) = (ClusterInstant::of(last), ClusterInstant::of(next));
    let counted_millis = if has_leases { to.counted_millis_since(from) } else { to.millis_since(from) };
    StoreTime { clock: clock.after(counted_millis), unix_millis: next.unix_millis }
}

impl State {
    /// Returns the store's time as of the last entry.
    pub fn time(&self) -> StoreTime {
        StoreTime { clock: self.clock, unix_millis: self.log_time.unix_millis }
    }

    /// Returns the cluster's time as of the last entry. Unlike [`State::time`], it includes the
    /// outages that the store's clock has skipped.
    pub fn log_time(&self) -> Timestamp {
        self.log_time
    }

    /// Returns the store's time for an entry with the cluster time `log_time`.
    pub fn time_at(&self, log_time: Timestamp) -> StoreTime {
        time_at(self.clock, self.log_time, log_time, !self.leases.is_empty())
    }

    /// Converts a cluster time from before the last entry to the store's time. A script's TTLs
    /// start at such a time, because the script ran before its entry was written.
    ///
    /// The conversion counts back from the last entry, so a TTL is reduced by exactly the time that
    /// has passed since the script ran. Calling [`State::time_at`] on the script's copy of the
    /// state could return a time that is too early, because it may skip part of a gap that later
    /// entries have filled.
    pub(crate) fn time_back_at(&self, log_time: Timestamp) -> StoreTime {
        StoreTime { clock: self.clock_back_at(ClusterInstant::of(log_time)), unix_millis: log_time.unix_millis }
    }

    /// Converts an instant to the store's clock, using the offset between the two clocks at the
    /// last entry.
    pub(crate) fn clock_back_at(&self, instant: ClusterInstant) -> StoreInstant {
        let skipped_millis = self.log_time.clock_millis - self.clock.0;
        StoreInstant(instant.before(skipped_millis).0)
    }

    /// Returns the term of the last entry that had a time.
    pub fn time_term(&self) -> u64 {
        self.time_term
    }

    /// Returns whether an entry at `now` would expire a key.
    pub fn is_overdue(&self, key: &[u8], now: StoreInstant) -> bool {
        let last = self.time();
        if !self.leases.has_overdue(StoreTime { clock: now, unix_millis: last.unix_millis_at(now) }) {
            return false;
        }
        let Some(value) = self.keys.get(key) else { return false };
        match self.leases.expiry(value.revisions().lease) {
            Some(Expiry::Open { .. }) | None => false,
            Some(expiry) => expiry.deadline(last) < now,
        }
    }

    /// Returns whether an absolute deadline has passed during an outage, and no entry has followed
    /// yet. `term` and `log_time` are those that the next entry would have.
    pub fn has_missed_deadline(&self, term: u64, log_time: Timestamp) -> bool {
        self.leases.absolute_deadlines().has_overdue(self.time_at(log_time).unix())
            && self.follows_outage(term, log_time)
    }

    /// Returns whether an election or a pause precedes an entry with this term and this time.
    fn follows_outage(&self, term: u64, log_time: Timestamp) -> bool {
        let counted_millis = log_time.clock_millis.saturating_sub(self.log_time.clock_millis);
        let expected_unix_millis = self.log_time.after(counted_millis).unix_millis;
        term > self.time_term || log_time.unix_millis.saturating_sub(expected_unix_millis) > OUTAGE_MILLIS_MIN
    }

    /// Returns when the leader must write a clock entry, or `None` if nothing can expire.
    pub fn next_clock_entry(&self) -> Option<StoreInstant> {
        let now = self.clock;
        let absolute = self.leases.absolute_deadlines().first().map(|first| self.time().clock_at(first));
        let first_lease = self.leases.deadlines().first().into_iter().chain(absolute).min();
        let all = [first_lease, self.stored_results.first_deadline(), self.auth.tokens.deadlines().first()];
        let Some(earliest) = all.into_iter().flatten().min() else {
            // An open lease has no deadline in the state, but it still needs clock entries. Without
            // them, the store's clock would treat the gap as an outage.
            return (!self.leases.is_empty()).then_some(now.after(ENTRY_INTERVAL_MILLIS_MAX));
        };
        if earliest < now {
            return Some(now);
        }
        // Only leases must expire on time. Stored results and tokens wait for the next entry.
        // A lease is overdue 1 ms after its deadline.
        let wait = first_lease.map_or(u64::MAX, |first| first.millis_since(now).saturating_add(1));
        Some(now.after(wait.clamp(ENTRY_INTERVAL_MILLIS_MIN, ENTRY_INTERVAL_MILLIS_MAX)))
    }

    /// Sets the clock to the time of an entry, and expires a bounded part of what is overdue then.
    pub(crate) fn advance_time(&mut self, entry: &EntryHeader) {
        let Some(log_time) = entry.time else { return };
        let now = self.time_at(log_time).clock;
        let has_missed_deadline = self.has_missed_deadline(entry.position.term, log_time);
        // A planned election is a leadership transfer with no other term in between.
        let is_planned = entry.is_transferred && entry.position.term == self.time_term + 1;
        if entry.position.term > self.time_term && !is_planned {
            // The previous leader may have lacked a quorum since its last entry, so the grace
            // period includes the gap since that entry.
            let grace_millis = GRACE_MILLIS + GAP_MILLIS_MAX.min(now.millis_since(self.clock));
            self.leases.on_election(entry.position.term, grace_millis as u32);
            // The open leases get a full TTL from now, which already makes up for that gap.
            self.leases.close_all(now.after(GRACE_MILLIS), grace_millis as u32);
        } else if entry.position.term > self.time_term {
            self.leases.close_all(now, 0);
        }

        let is_first_entry = self.revision == 1 && self.time_term == 0;
        if is_first_entry {
            self.history_start_millis = log_time.unix_millis;
        }
        let log_time = self.log_time.advance_to(log_time);
        if log_time.unix_millis < self.log_time.unix_millis {
            // The leader has set Unix time back. A point-in-time restore must know at which entry
            // that happened.
            self.journal.step_back = (entry.position.index, log_time.unix_millis);
        }
        self.clock = now;
        self.log_time = log_time;
        self.time_term = entry.position.term;

        self.stored_results.expire(now, EXPIRED_MAX.get());
        self.auth.tokens.expire(now, EXPIRED_MAX.get());
        if has_missed_deadline {
            self.expire_absolute();
        }
        self.expire_leases(EXPIRED_MAX.get());
    }

    /// Expires the overdue leases and keys that an envelope refers to.
    ///
    /// An entry expires only [`EXPIRED_MAX`] keys, so others may still be overdue. No command may
    /// see such a key.
    pub(crate) fn expire_named(&mut self, envelope: &Envelope<'_>) {
        if !self.leases.has_overdue(self.time()) {
            return;
        }

        let blocks = || envelope.commands.iter().flat_map(Command::blocks);
        let compared = blocks().flat_map(|block| &block.when).map(|compare| compare.keys.clone());
        let read = blocks().flat_map(Block::ops).filter(|op| !op.is_write()).filter_map(Op::keys);
        let written = envelope.commands.iter().flat_map(Command::written_keys);
        let ranges = Vec::from_iter(written.chain(compared).chain(read));

        let leases_of_keys =
            ranges.iter().flat_map(|keys| self.current_values(keys)).map(|value| value.revisions().lease);
        let keys_max = ranges.len() + EXPIRED_MAX.get();
        let mut leases = Vec::from_iter(leases_of_keys.take(keys_max + 1));
        if leases.len() > keys_max {
            count_reached("expiry: a large range expires all overdue leases");
            // Each command would have to search the large range again. Expiring all overdue leases
            // is cheaper, because that work is done only once.
            return self.expire_leases(usize::MAX);
        }

        for command in &envelope.commands {
            command.add_named_leases(&mut leases);
        }
        for lease in leases {
            // The first iteration may only add a grace period. If that period has also passed, a
            // second iteration ends the lease.
            while self.leases.is_due(lease, self.time()) {
                count_reached("expiry: a command names an overdue lease");
                self.expire_lease(lease);
            }
        }
    }

    /// Expires the leases that an envelope has closed after their deadlines, which saves a clock
    /// entry.
    pub(crate) fn expire_closed(&mut self, envelope: &Envelope<'_>) {
        if let [Command::CloseLeases(_)] = envelope.commands[..] {
            self.expire_leases(EXPIRED_MAX.get());
        }
    }

    /// Expires all keys whose absolute deadline has passed.
    fn expire_absolute(&mut self) {
        while self.leases.absolute_deadlines().has_overdue(self.time().unix()) {
            self.expire_leases(1);
        }
    }

    fn expire_leases(&mut self, keys_max: usize) {
        let mut keys = 0;
        while keys < keys_max
            && let Some(lease) = self.leases.first_overdue(self.time())
        {
            // A lease without keys counts as one key, because expiring it also takes time.
            keys += self.expire_lease(lease).max(1);
        }
    }

    /// Ends an overdue lease, unless an election has extended it. Returns the number of deleted
    /// keys.
    ///
    /// A key costs about five times the CPU that Redis needs. Its expiry is a revision with a change
    /// in the history, and updates five trees, two of them in the random order of the lease IDs. A
    /// mass expiry also runs on a copy of the state, so each entry copies the nodes that it changes.
    fn expire_lease(&mut self, lease: u64) -> usize {
        if self.leases.apply_grace(lease) {
            count_reached("expiry: an election has extended a lease");
            return 0;
        }
        let keys = self.end_lease(lease);
        if keys > 0 {
            self.history.record_origin(self.revision, self.log_time.unix_millis, Author::Expiry);
        }
        self.journal_changes(None, vec![JournalRecord::LeaseEnd(lease)]);
        keys
    }
}

#[cfg(test)]
mod tests;
