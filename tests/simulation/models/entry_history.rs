//! The clock and the leases of the store model after each entry. The model itself keeps only its
//! past keys, but a restore must also match the time and the leases of its moment.

use raftkv_store::state::State;
use raftkv_store::{StoreInstant, StoreTime};

use crate::models::store::StoreModel;

#[derive(Default)]
pub struct EntryHistory {
    /// In the order of the log.
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    revision: u64,
    /// Whether the entry has raised the revision.
    is_change: bool,
    time: StoreTime,
    leases: Vec<Lease>,
}

/// What a restore must keep of a lease.
#[derive(Debug, PartialEq)]
struct Lease {
    id: u64,
    ttl_millis: u64,
    /// Only the TTL of a key keeps its deadline.
    deadline: Option<StoreInstant>,
}

impl EntryHistory {
    /// Records the model after an entry.
    pub fn record(&mut self, model: &StoreModel) {
        let leases = model.leases.iter().map(|(&id, lease)| Lease {
            id,
            ttl_millis: lease.ttl_millis,
            deadline: lease.is_of_key.then_some(lease.deadline),
        });
        let is_change = model.revision > self.entries.last().map_or(1, |last| last.revision);
        self.entries.push(Entry { revision: model.revision, is_change, time: model.time, leases: leases.collect() });
    }

    /// Returns the revision at a reading of the store's clock.
    pub fn revision_at_clock(&self, clock: StoreInstant) -> u64 {
        self.last_change(|time| time.clock <= clock)
    }

    /// Returns the revision that a Unix time means in the history. If a clock correction has
    /// repeated the time, its last occurrence counts.
    pub fn revision_at_unix(&self, millis: u64) -> u64 {
        self.last_change(|time| time.unix_millis <= millis)
    }

    fn last_change(&self, matches: impl Fn(StoreTime) -> bool) -> u64 {
        let last = self.entries.iter().rfind(|entry| entry.is_change && matches(entry.time));
        last.map_or(1, |entry| entry.revision)
    }

    /// Returns the Unix time of a committed revision.
    pub fn unix_millis_of(&self, revision: u64) -> u64 {
        let first = self.entries.partition_point(|entry| entry.revision < revision);
        self.entries[first].time.unix_millis
    }

    /// Whether the cluster's Unix time was ever set back.
    pub fn has_correction(&self) -> bool {
        !self.entries.is_sorted_by_key(|entry| entry.time.unix_millis)
    }

    /// Checks that the model had the clock and the leases of a restored state at its revision.
    pub fn check_leases(&self, state: &State) -> Result<(), String> {
        let leases = Vec::from_iter(state.leases().iter().map(|(id, lease)| Lease {
            id,
            ttl_millis: lease.ttl_millis,
            deadline: lease.is_of_key.then_some(lease.deadline),
        }));
        let clock = state.time().clock;
        let expected = Vec::from_iter(self.entries.iter().filter(|entry| entry.revision == state.revision()));
        let is_equal = expected.iter().any(|entry| entry.time.clock == clock && entry.leases == leases);
        // A revision in the middle of an entry is not recorded.
        if is_equal || expected.is_empty() {
            return Ok(());
        }
        Err(format!("it has {leases:?} at {clock:?}, and the model {expected:?}"))
    }
}
