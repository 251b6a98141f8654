//! Tests `raftkv` as a user runs it: real processes that talk over real sockets.
//!
//! The tests start nodes on free ports. They kill, stop, pause, wipe and restart them, and check
//! that every member still has every acknowledged write.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod bench;
mod client;
mod connections;
mod corruption;
mod data_directory;
mod data_model;
mod etcd;
mod failover;
mod first_start;
mod formats;
mod full_disk;
mod harness;
#[path = "../history/mod.rs"]
mod history;
mod hung_disk;
mod joining;
mod linearizable;
mod logging;
mod membership;
mod proxy;
mod redis;
mod rejections;
mod requests;
mod rescue;
mod single_node;
mod snapshots;
