//! Counts how often each row of the startup decision and each reason to stop is reached.
//!
//! The names come from the tables in `docs/design/startup.md`, so a new row fails the tests until a
//! fault leads to it.

use raftkv_log::replica::startup::decision::WaitsFor;

use crate::reached::Counts;
use crate::world::World;

/// Returns a count of 0 for each bold table cell.
pub fn table_rows() -> Counts {
    let rows = include_str!("../../../docs/design/startup.md").lines().filter(|line| line.starts_with('|'));
    let cells = rows.flat_map(|row| row.split('|'));
    cells.filter_map(|cell| Some((cell.trim().strip_prefix("**")?.strip_suffix("**")?, 0))).collect()
}

impl World {
    /// Counts that a row was reached.
    pub fn count(&mut self, row: &'static str) {
        *self.deployment.counts.get_mut(row).unwrap_or_else(|| panic!("no table has the row {row}")) += 1;
    }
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
