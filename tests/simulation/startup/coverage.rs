//! Counts how often each row of the startup decision and each reason to stop is reached.
//!
//! The names come from the tables in `docs/design/startup.md`, so a new row fails the tests
//! until a fault leads to it.

use raftkv_base::rare_paths::count_reached;
use raftkv_log::testing::startup::decision::WaitsFor;

use crate::reached::Counts;

/// The rows that only the integrity scenarios reach.
const INTEGRITY_ROWS: [&str; 2] = ["Diverged", "Corrupt state"];

/// Returns a count of 0 for each of the [`INTEGRITY_ROWS`].
pub fn integrity_rows() -> Counts {
    INTEGRITY_ROWS.map(|row| (row, 0)).into()
}

/// Returns a count of 0 for each other bold table cell.
pub fn table_rows() -> Counts {
    let rows = include_str!("../../../docs/design/startup.md").lines().filter(|line| line.starts_with('|'));
    let cells = rows.flat_map(|row| row.split('|'));
    let names = cells.filter_map(|cell| cell.trim().strip_prefix("**")?.strip_suffix("**"));
    names.filter(|name| !INTEGRITY_ROWS.contains(name)).map(|name| (name, 0)).collect()
}

/// Calls [`count_reached`] for a row, which must be in one of the tables.
pub fn count_row(row: &'static str) {
    assert!(INTEGRITY_ROWS.contains(&row) || table_rows().contains_key(row), "no table has the row {row}");
    count_reached(row);
}

pub fn row_of_wait(what: WaitsFor) -> &'static str {
    match what {
        WaitsFor::Address => "Wait for an address",
        WaitsFor::OtherCluster => "Wait for that cluster to stop",
        WaitsFor::OwnCluster => "Wait for its own cluster",
        WaitsFor::FreeUrl => "Wait for the URL",
        WaitsFor::Operator => "Wait for an operator",
        WaitsFor::Leader => "Wait for a leader",
        WaitsFor::PeerWithData => "Wait for that peer",
        WaitsFor::InitialMembers => "Wait for the initial members",
    }
}
