//! Tests that members keep every acknowledged write through crashes and elections.

mod availability;
mod failover;
mod linearizable;
mod single_node;
mod snapshots;
