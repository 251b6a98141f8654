//! Tests `raftkv` as a user runs it: real processes that talk over real sockets.
//!
//! The tests start nodes on reserved ports. They kill, stop, pause, wipe and restart them, and
//! check that every member still has every acknowledged write. See [`requirements`] for tests that
//! need other tools or privileges.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod availability;
mod backups;
mod bench;
mod cli;
mod client;
mod configuration;
mod connections;
mod console;
mod corruption;
mod data_directory;
mod data_model;
mod disaster_recovery;
mod documentation;
mod etcd;
mod examples;
mod failover;
mod formats;
mod full_disk;
mod harness;
mod healing;
#[path = "../history/mod.rs"]
mod history;
mod hung_disk;
mod joining;
mod linearizable;
mod logging;
mod machines;
mod membership;
mod memory;
mod monitoring;
mod permissions;
mod proxy;
mod redis;
mod redis_databases;
mod redis_scripts;
mod rejections;
mod requests;
mod requirements;
mod secure_clients;
mod security;
mod sentinel;
mod single_node;
mod snapshots;
mod startup;
mod supervisors;
mod tidy;
mod tls;
