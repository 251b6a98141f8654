//! The process tests of `cargo test`: a few for each capability, on real processes and sockets.
//!
//! They need no tools but bash and curl, and take a few seconds each. All other process tests are in
//! the end-to-end suite, `tests/e2e`.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod backups;
mod cli;
mod etcd;
mod failover;
mod first_steps;
mod greeting;
mod http;
mod input;
mod last_frame;
mod membership;
mod redis;
mod releases;
mod security;
mod single_node;

use raftkv_test_support::{harness, pages, requirements, shell};
