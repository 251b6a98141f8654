//! Tests that members keep every acknowledged write through crashes and elections.

mod availability;
mod hung_store;
mod linearizable;
mod snapshots;
