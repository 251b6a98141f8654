//! The key-value service of raftkv. It gives each operation one meaning, whatever protocol a client
//! uses.
//!
//! ```text
//!   front end ──▶ Session ──command──▶ raftkv_log ──commit──▶ Store
//! ```
//!
//! A front end (HTTP, etcd or Redis) translates a request into a call on a [`Session`]. A write
//! becomes a [`command`] in the replicated log, and every member applies it to its [`state`]. A
//! read waits at a *read barrier*, until this member has applied all acknowledged writes, and then
//! uses the local store. The commands and the state are the crate `raftkv-state`.
//!
//! All decisions about ordering, consistency and time are made in these two crates, where the
//! simulation tests them. Front ends use the names at the crate root. The backup crate mainly uses
//! [`backup`], [`settings`] and [`moment`], which parses a point in the store's past.

#![warn(missing_docs, clippy::disallowed_types)]

mod auto_compaction;
pub mod backup;
pub mod duration;
pub mod moment;
mod service;
pub mod settings;
mod state_machine;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;

pub use raftkv_state::{self as state, clocks, command};

pub use self::auto_compaction::AutoCompaction;
pub use self::service::*;
pub use self::state_machine::{Loading, SnapshotCopies, Store};
