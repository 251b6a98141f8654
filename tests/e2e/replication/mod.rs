//! Tests that members keep every acknowledged write through crashes and elections.

mod availability;
mod linearizable;
mod snapshots;
