//! The model's clock, and the leases that expire by it. `docs/design/store.md` has the rules.
//!
//! Clients cannot renew their leases without a leader, so an unplanned election gives each lease
//! extra time, its *grace*. For example, a lease has its deadline at 10 s, the old leader's last
//! entry is at 7 s, and the new leader's first entry at 9 s. The grace is that gap of 2 s, plus 5 s
//! to find the new leader. Once 10 s have passed, the deadline moves to 17 s.
//!
//! An *open* lease does not expire, because the leader renews it in its memory. See
//! `docs/design/store.md`.

use std::mem;

use raftkv_log::Timestamp;
use raftkv_store::command::{Block, Closing, Command, KeyRange, LeaseOption, Op};
use raftkv_store::state::{ApplyError, EXPIRED_MAX, Output};
use raftkv_store::{StoreInstant, StoreTime};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::StoreModel;
use super::queries::entries;

/// While leases exist, the clock advances by at most this much between two entries. A longer gap
/// is an outage, in which clients could not renew.
const GAP_MILLIS_MAX: u64 = 6000;

/// The time that clients get to find a new leader.
const GRACE_MILLIS: u64 = 5000;

/// The most grace that a lease gets between two renewals.
const GRACE_MILLIS_MAX: u64 = 15_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub ttl_millis: u64,
    /// Whether the lease is the TTL of a single key. Such a lease gets no grace.
    pub is_of_key: bool,
    pub deadline: StoreInstant,
    /// The Unix time at which the lease expires, instead of `deadline`.
    pub absolute_deadline: Option<u64>,
    /// The index of the entry that has opened the lease, while it is open.
    pub opening: Option<u64>,
    /// The grace of all elections since the last renewal.
    total_grace_millis: u64,
    /// The part of that grace that `deadline` does not include yet.
    unused_grace_millis: u64,
}

impl Lease {
    fn new(ttl_millis: u64, is_of_key: bool, now: StoreTime) -> Self {
        let deadline = now.clock.after(ttl_millis);
        Lease {
            ttl_millis,
            is_of_key,
            deadline,
            absolute_deadline: None,
            opening: None,
            total_grace_millis: 0,
            unused_grace_millis: 0,
        }
    }

    /// Returns the order in which overdue leases expire. Absolute deadlines come first.
    fn expiry_order(&self) -> (bool, u64) {
        (self.absolute_deadline.is_none(), self.absolute_deadline.unwrap_or(self.deadline.0))
    }
}

impl StoreModel {
    /// Grants a lease. If `id` is 0, the store chooses the ID.
    pub(super) fn grant(&mut self, id: u64, ttl_millis: u64) -> Result<Output, ApplyError> {
        if self.leases.contains_key(&id) {
            return Err(ApplyError::LeaseExists(id));
        }
        let id = if id == 0 { self.choose_lease() } else { id };
        self.leases.insert(id, Lease::new(ttl_millis, false, self.time));
        Ok(Output::Granted { lease: id, ttl_millis })
    }

    /// Grants the lease for a key with a TTL, and returns its ID.
    pub(super) fn grant_to_key(&mut self, ttl_millis: u64, now: StoreTime) -> u64 {
        let id = self.choose_lease();
        self.leases.insert(id, Lease::new(ttl_millis, true, now));
        id
    }

    /// Like [`StoreModel::grant_to_key`], for a key that expires at a Unix time.
    pub(super) fn grant_until(&mut self, unix_millis: u64, now: StoreTime) -> u64 {
        let lease = Lease::new(unix_millis - now.unix_millis, true, now);
        let id = self.choose_lease();
        self.leases.insert(id, Lease { absolute_deadline: self.has_ttl_format.then_some(unix_millis), ..lease });
        id
    }

    /// Returns the ID of a new lease: 53 bits of the hash of a counter and the time.
    fn choose_lease(&mut self) -> u64 {
        loop {
            self.chosen_leases += 1;
            let id = xxh3_64_with_seed(&self.chosen_leases.to_le_bytes(), self.log_time.unix_millis) >> 11;
            if id > 0 && !self.leases.contains_key(&id) {
                return id;
            }
        }
    }

    /// Renews a lease, and returns its TTL if it exists.
    pub(super) fn renew(&mut self, id: u64, opens: bool) -> Option<u64> {
        let lease = self.leases.get_mut(&id)?;
        let is_open = lease.opening.is_some() || (opens && !lease.is_of_key);
        *lease = Lease {
            opening: is_open.then_some(self.index),
            ..Lease::new(lease.ttl_millis, lease.is_of_key, self.time)
        };
        Some(lease.ttl_millis)
    }

    /// Gives a lease the deadline from the leader's memory, unless it was opened again since.
    pub(super) fn close(&mut self, closing: &Closing) {
        if let Some(lease) = self.leases.get_mut(&closing.lease)
            && lease.opening == Some(closing.opening)
        {
            lease.opening = None;
            lease.deadline = StoreInstant(closing.deadline.before(self.log_time.clock_millis - self.time.clock.0).0);
        }
    }

    /// Gives the open leases a full TTL, because a new term begins. Of the grace of an unplanned
    /// election, they get only the time to find the new leader.
    pub(super) fn close_all(&mut self) {
        for lease in self.leases.values_mut().filter(|lease| lease.opening.is_some()) {
            let grace_millis = mem::take(&mut lease.unused_grace_millis).min(GRACE_MILLIS);
            lease.opening = None;
            lease.deadline = self.time.clock.after(lease.ttl_millis + grace_millis);
        }
    }

    pub(super) fn revoke(&mut self, id: u64) -> Result<Output, ApplyError> {
        if !self.leases.contains_key(&id) {
            return Err(ApplyError::LeaseNotFound(id));
        }
        let keys = self.newest.values().filter(|found| found.revisions.lease == id).count() as u64;
        self.end_lease(id);
        Ok(Output::Revoked { keys })
    }

    /// Removes a lease, and deletes its keys in one revision.
    fn end_lease(&mut self, id: u64) {
        let mut draft = self.draft();
        for (key, found) in &self.newest {
            if found.revisions.lease == id {
                draft.delete(key);
            }
        }
        self.commit(draft);
        self.leases.remove(&id);
    }

    /// Advances the store's clock for an entry, and returns by how many milliseconds.
    pub(super) fn advance_clock(&mut self, entry_time: Timestamp) -> u64 {
        let log_time = self.log_time.advance_to(entry_time);
        let gap_millis = log_time.clock_millis - self.log_time.clock_millis;
        let elapsed_millis = if self.leases.is_empty() { gap_millis } else { gap_millis.min(GAP_MILLIS_MAX) };
        self.time = StoreTime { clock: self.time.clock.after(elapsed_millis), unix_millis: log_time.unix_millis };
        self.log_time = log_time;
        elapsed_millis
    }

    /// Gives the leases the grace of an election that has left this gap between two entries.
    pub(super) fn add_grace(&mut self, gap_millis: u64) {
        for lease in self.leases.values_mut().filter(|lease| !lease.is_of_key) {
            let grace_millis = (gap_millis + GRACE_MILLIS).min(GRACE_MILLIS_MAX - lease.total_grace_millis);
            lease.total_grace_millis += grace_millis;
            lease.unused_grace_millis += grace_millis;
        }
    }

    fn is_overdue(&self, id: u64) -> bool {
        self.leases.get(&id).is_some_and(|lease| match lease.absolute_deadline {
            Some(unix_millis) => unix_millis < self.time.unix_millis,
            None => lease.opening.is_none() && lease.deadline < self.time.clock,
        })
    }

    /// Expires all leases whose absolute deadline has passed.
    pub(super) fn expire_absolute(&mut self) {
        while self.leases.iter().any(|(id, lease)| lease.absolute_deadline.is_some() && self.is_overdue(*id)) {
            self.expire_oldest(1);
        }
    }

    /// Expires overdue leases until this many keys are deleted. Each lease counts as at least one.
    pub(super) fn expire_oldest(&mut self, mut keys_left: usize) {
        while keys_left > 0
            && let Some((_, id)) = self
                .leases
                .iter()
                .filter(|(id, _)| self.is_overdue(**id))
                .map(|(id, lease)| (lease.expiry_order(), *id))
                .min()
        {
            let keys_before = self.newest.len();
            self.expire(id);
            keys_left = keys_left.saturating_sub((keys_before - self.newest.len()).max(1));
        }
    }

    /// Extends an overdue lease by its unused grace, or else ends it.
    fn expire(&mut self, id: u64) {
        let lease = self.leases.get_mut(&id).expect("the lease is overdue");
        if lease.unused_grace_millis > 0 {
            lease.deadline = lease.deadline.after(mem::take(&mut lease.unused_grace_millis));
        } else {
            self.end_lease(id);
        }
    }

    /// Expires the overdue keys and leases that these commands could see.
    pub(super) fn expire_named(&mut self, commands: &[Command<'_>]) {
        if !self.leases.keys().any(|id| self.is_overdue(*id)) {
            return;
        }
        let ranges = named_ranges(commands);
        let keys = ranges.iter().flat_map(|range| entries(self.newest.clone(), range));
        let mut named = Vec::from_iter(keys.map(|entry| entry.found.revisions.lease));
        // Instead of searching a large range, the store expires all overdue leases.
        if named.len() > ranges.len() + EXPIRED_MAX.get() {
            return self.expire_oldest(usize::MAX);
        }
        named.extend(commands.iter().flat_map(named_leases));
        for id in named {
            // The first round may only add grace, which may have passed as well.
            while self.is_overdue(id) {
                self.expire(id);
            }
        }
    }
}

/// Returns the ranges that the commands write, compare or read.
fn named_ranges<'c>(commands: &'c [Command<'_>]) -> Vec<KeyRange<'c>> {
    let blocks = || commands.iter().flat_map(Command::blocks);
    let written = commands.iter().flat_map(Command::written_keys);
    let compared = blocks().flat_map(|block| &block.when).map(|compare| compare.keys.clone());
    let read = blocks().flat_map(Block::ops).filter(|op| matches!(op, Op::Get(_))).filter_map(Op::keys);
    written.chain(compared).chain(read).collect()
}

/// Returns the lease IDs in a command.
fn named_leases(command: &Command<'_>) -> Vec<u64> {
    let mut named = Vec::new();
    match command {
        Command::Grant { lease, .. } | Command::Revoke { lease } => named.push(*lease),
        Command::Renew { leases } | Command::OpenLeases { leases } => named.extend(leases),
        _ => {}
    }
    for op in command.blocks().iter().flat_map(Block::ops) {
        if let Op::Put { lease: LeaseOption::Lease(lease), .. } = op {
            named.push(*lease);
        }
    }
    named
}
