//! **raftkv** is a replicated key-value server: a store in memory behind a replicated log, with an
//! HTTP front end.
//!
//! ```text
//!   curl ──HTTP──▶ api ──▶ kv ──proposals──▶ raftkv_log ⇄ other members
//!                                               │
//!                          store ◀──commits─────┘
//! ```
//!
//! # The life of a write
//!
//! 1. [`api`] turns the path and the body of a `PUT` into a key and a value.
//! 2. [`kv`] checks their sizes, encodes a [`command`] and sends it into the propose channel.
//! 3. [`raftkv_log`] appends the command to the log and replicates it. Once a majority of the
//!    members has it on disk, it is committed and comes back on the commit channel.
//! 4. [`store`] applies it on every member. The member that took the request answers the client.
//!
//! If something fails on the way, the client learns one of two things: the write was *not applied*
//! and never will be, or its outcome is *unknown*.
//!
//! # The life of a read
//!
//! [`kv`] asks the log for a barrier. The barrier comes back when this member has applied every
//! write that was acknowledged before. Then the member's own state is current, and [`kv`] reads it.
//!
//! # Where to start reading
//! [`store`] is the state machine, [`kv`] implements the operations, [`api`] translates the
//! protocols, and [`server`] wires everything. [`raftkv_net`] accepts connections, and [`origin`]
//! decides which web pages may use them. The front page of [`raftkv_log`] explains the log.
//! [`offline`] restores backups and rescues lost clusters. [`cli`] has a file for each command, and
//! [`config`] defines the settings of the server. `tests/tidy.rs` checks which module may import
//! which.

pub mod api;
pub mod cli;
pub mod config;
#[cfg(any(test, fuzzing))]
#[path = "../fuzz/properties/mod.rs"]
pub mod fuzzing;
pub mod logs;
pub mod metrics;
pub mod offline;
pub mod origin;
pub mod server;
