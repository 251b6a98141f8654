//! Tests `raftkv` as a user runs it: real processes that talk over real sockets.
//!
//! The tests start nodes on reserved ports. They kill, stop, pause, wipe and restart them, and
//! check that every member still has every acknowledged write. See [`requirements`] for tests that
//! need other tools or privileges.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod backups;
mod cli;
mod disk;
mod docs;
mod embedding;
mod etcd;
mod formats;
mod http;
mod integrity;
mod machines;
mod membership;
mod operations;
mod redis;
mod replication;
mod security;
mod shell;
mod temporary;
mod undo;

use raftkv_history as history;
use raftkv_test_support::{harness, pages, requirements};
