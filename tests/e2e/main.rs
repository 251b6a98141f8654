//! The end-to-end suite, which tests `raftkv` as a user runs it: real processes that talk over real
//! sockets. `scripts/test e2e` runs it, and `cargo test` does not compile it.
//!
//! The tests start nodes on reserved ports. They kill, stop, pause, wipe and restart them, and
//! check that every member still has every acknowledged write. See [`requirements`] for tests that
//! need other tools or privileges.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod backups;
mod cli;
mod clients;
mod deadlines;
mod disk;
mod docs;
mod embedding;
mod etcd;
mod files;
mod formats;
mod http;
mod integrity;
mod machines;
mod membership;
mod operations;
mod redis;
mod replication;
mod security;
mod temporary;
mod undo;

use raftkv_history as history;
use raftkv_test_support::{harness, pages, redis_port, requirements, shell};
