//! The reference models: simple, slow implementations that say what a command must return.
//!
//! A model knows nothing of the simulated world. Checkers, workloads and property tests compare the
//! shipped code with it.
//!
//! | Module | Content |
//! |---|---|
//! | [`store`] | Keys with all their versions, transactions and leases |
//! | [`auth`] | Users, roles and permissions |
//! | [`redis`] | The Redis commands that a Lua script may call |

pub mod auth;
pub mod redis;
pub mod store;
