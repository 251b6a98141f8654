//! **raftkv** is a replicated key-value server: an in-memory store behind a raft log. Clients use
//! HTTP, the etcd v3 API or the Redis protocol.
//!
//! ```text
//!   client ──▶ front end ──▶ raftkv_kv ──proposals──▶ raftkv_log ⇄ other members
//!                                                         │
//!                                store ◀────commits───────┘
//! ```
//!
//! `ARCHITECTURE.md` follows one write and one read through all of these.
//!
//! # Security
//!
//! [`raftkv_tls`] turns the cluster secret or certificate files into TLS for all ports. A front end
//! passes the credentials of a request to [`raftkv_kv`], which finds its user. The store checks that
//! user's permissions when it applies a write or serves a read, in one function for all protocols.
//!
//! # Where to start reading
//!
//! [`raftkv_http`] and [`raftkv_redis`] translate the protocols, [`raftkv_kv`] implements the
//! operations, [`raftkv_log`] replicates them, and [`raftkv_backup`] takes and restores backups.
//! This crate has the rest: [`server`] wires them together with the settings in [`config`], and
//! [`cli`] has a file for each command.

pub mod cli;
pub mod config;
pub mod logging;
pub mod server;
