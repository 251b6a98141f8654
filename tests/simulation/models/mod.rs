//! The reference models: simple, slow implementations that say what a command must return.
//!
//! A model knows nothing of the simulated world. Checkers, workloads and property tests compare the
//! shipped code with it.
//!
//! | Module | Content |
//! |---|---|
//! | [`store`] | Keys with all their versions, transactions and leases |
//! | [`entry_history`] | The clock and the leases after each entry, for the backup scenarios |
//! | [`auth`] | Users, roles and permissions |
//! | [`redis`] | The Redis commands that a Lua script may call |

pub mod auth;
#[cfg_attr(not(feature = "backups"), allow(dead_code))]
pub mod entry_history;
pub mod redis;
pub mod store;
