//! **raftkv** is a replicated key-value server: an in-memory store behind a raft log. Clients use
//! HTTP, the etcd v3 API or the Redis protocol.
//!
//! ```text
//!   client ──▶ api ──▶ raftkv_kv ──proposals──▶ raftkv_log ⇄ other members
//!                                                   │
//!                          store ◀────commits───────┘
//! ```
//!
//! `ARCHITECTURE.md` follows one write and one read through all of these.
//!
//! # Security
//!
//! [`raftkv_tls`] turns the cluster secret or certificate files into TLS for all ports. [`api`]
//! passes the credentials of a request to [`raftkv_kv`], which finds its user. The store checks that
//! user's permissions when it applies a write or serves a read, in one function for all protocols.
//!
//! # Where to start reading
//!
//! [`api`] translates the protocols, [`raftkv_kv`] implements the operations, and [`raftkv_log`]
//! replicates them. [`server`] wires them together, with the settings in [`config`]. [`cli`] has a
//! file for each command, and [`backup`] takes and restores backups.
//! `tests/repo/imports.rs` checks which module may import which.

pub mod api;
pub mod backup;
pub mod cli;
pub mod config;
mod duration;
#[cfg(any(test, fuzzing))]
#[path = "../fuzz/properties/mod.rs"]
pub mod fuzzing;
pub mod logging;
pub mod metrics;
pub mod moment;
pub mod server;
