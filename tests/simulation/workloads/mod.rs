//! The workloads: simulated clients that use the cluster during the faults.
//!
//! Each workload checks its own responses, or passes them to the [checkers](crate::checkers).
//!
//! | Module | Content |
//! |---|---|
//! | [`clients`] | Plain reads and writes, recorded for the linearizability check |
//! | [`operations`] | Transactions, leases, lists and the rest of the data model |
//! | [`watchers`] | Fast and slow watchers |
//! | [`locks`] | Clients that contend for a lock or an election |
//! | [`jobs`] | The lease renewal of `raftkv lock` |
//! | [`redis_scripts`] | Random Lua scripts |
//! | [`users`] | Logins while passwords and permissions change |
//! | [`undos`] | Undos beside another writer and compactions |
//! | [`archive`] | Archiving of the journal, and restores from the archive |

pub mod archive;
pub mod clients;
pub mod jobs;
pub mod locks;
pub mod operations;
pub mod redis_scripts;
pub mod undos;
pub mod users;
pub mod watchers;
