//! **raftkv** is a replicated key-value server: an in-memory store behind a raft log. Clients use
//! HTTP, the etcd v3 API or the Redis protocol.
//!
//! ```text
//!   client ──▶ api ──▶ raftkv_kv ──proposals──▶ raftkv_log ⇄ other members
//!                                                   │
//!                          store ◀────commits───────┘
//! ```
//!
//! # The life of a write
//!
//! 1. [`api`] turns the path and the body of a `PUT` into a key and a value.
//! 2. [`raftkv_kv`] checks their sizes, encodes a command and sends it into the propose channel.
//! 3. [`raftkv_log`] appends the command to the log and replicates it. Once a majority of the
//!    voters has it on disk, it is committed and comes back on the commit channel.
//! 4. The [store](raftkv_kv::store) applies it on every member. The member that received the
//!    request responds to the client.
//!
//! If a step fails, the client learns one of two things: the write was *not applied* and never will
//! be, or its outcome is *unknown*.
//!
//! # The life of a read
//!
//! [`raftkv_kv`] waits at a read barrier until this member has applied every write that was
//! acknowledged before the read began. Then it reads the local store.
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
//! file for each command, [`backup`] takes scheduled backups, and [`offline`] implements restore and
//! disaster recovery.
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
pub mod server;
