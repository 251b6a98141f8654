//! The time and the leases of the model after each entry. The model itself keeps only past keys.

use std::cell::RefCell;

use raftkv_log::Timestamp;
use raftkv_store::state::State;

use crate::models::store::StoreModel;

thread_local! {
    /// `None` unless this thread runs a backup scenario.
    static ENTRIES: RefCell<Option<Vec<Entry>>> = const { RefCell::new(None) };
}

#[derive(Debug)]
struct Entry {
    revision: u64,
    /// Whether the entry has raised the revision.
    is_change: bool,
    time: Timestamp,
    leases: Vec<Lease>,
}

/// What a restore must keep of a lease.
#[derive(Debug, PartialEq)]
struct Lease {
    id: u64,
    ttl_millis: u64,
    /// Only the TTL of a key keeps its deadline.
    deadline_millis: Option<u64>,
}

pub fn start() {
    ENTRIES.set(Some(Vec::new()));
}

pub fn stop() {
    ENTRIES.set(None);
}

/// Records the model after an entry.
pub fn record(model: &StoreModel) {
    ENTRIES.with_borrow_mut(|entries| {
        let Some(entries) = entries else { return };
        let leases = model.leases.iter().map(|(&id, lease)| Lease {
            id,
            ttl_millis: lease.ttl_millis,
            deadline_millis: lease.is_of_key.then_some(lease.deadline),
        });
        let is_change = model.revision > entries.last().map_or(1, |last| last.revision);
        entries.push(Entry { revision: model.revision, is_change, time: model.time, leases: leases.collect() });
    });
}

fn with_entries<T>(read: impl FnOnce(&[Entry]) -> T) -> T {
    ENTRIES.with_borrow(|entries| read(entries.as_deref().expect("a backup scenario is running")))
}

/// Returns the revision at a reading of the cluster's clock.
pub fn revision_at_clock(millis: u64) -> u64 {
    last_change(|time| time.clock_millis <= millis)
}

/// Returns the revision that a Unix time means in the history. If a clock correction has repeated
/// the time, its last occurrence counts.
pub fn revision_at_unix(millis: u64) -> u64 {
    last_change(|time| time.unix_millis <= millis)
}

fn last_change(matches: impl Fn(Timestamp) -> bool) -> u64 {
    with_entries(|entries| {
        let last = entries.iter().rfind(|entry| entry.is_change && matches(entry.time));
        last.map_or(1, |entry| entry.revision)
    })
}

/// Returns the Unix time of a committed revision.
pub fn unix_millis_of(revision: u64) -> u64 {
    with_entries(|entries| entries[entries.partition_point(|entry| entry.revision < revision)].time.unix_millis)
}

/// Whether the cluster's Unix time was ever set back.
pub fn has_correction() -> bool {
    with_entries(|entries| !entries.is_sorted_by_key(|entry| entry.time.unix_millis))
}

/// Checks that the model had the clock and the leases of a restored state at its revision.
pub fn check_leases(state: &State) -> Result<(), String> {
    let leases = Vec::from_iter(state.leases().iter().map(|(id, lease)| Lease {
        id,
        ttl_millis: lease.ttl_millis,
        deadline_millis: lease.is_of_key.then_some(lease.deadline_millis),
    }));
    let clock_millis = state.time().clock_millis;
    with_entries(|entries| {
        let expected = Vec::from_iter(entries.iter().filter(|entry| entry.revision == state.revision()));
        let is_equal = expected.iter().any(|entry| entry.time.clock_millis == clock_millis && entry.leases == leases);
        // A revision in the middle of an entry is not recorded.
        if is_equal || expected.is_empty() {
            return Ok(());
        }
        Err(format!("it has {leases:?} at {clock_millis} ms, and the model {expected:?}"))
    })
}
