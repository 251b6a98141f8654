//! How a log entry changes the state.
//!
//! `apply` runs each command, and `txn` a transaction. `expiry` advances the store's clock.
//! `slow_entries` detects entries that take long to apply.

pub mod apply;
pub mod expiry;
pub mod slow_entries;
pub mod txn;
