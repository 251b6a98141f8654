//! **raftkv** is a replicated key-value server: an in-memory store behind a raft log. Clients use
//! HTTP, the etcd v3 API or the Redis protocol.
//!
//! ```text
//!   client ──▶ front end ──propose channel──▶ raft node ◀──HTTP──▶ other members
//!                  │                           │     │
//!                reads                         │     └──▶ write-ahead log (WAL)
//!                  ▼                           │
//!                store ◀────commit channel─────┘
//!                  │
//!                  └──▶ backups
//! ```
//!
//! [`Server::start`] starts these parts, in the `raftkv` program or in one of your own.
//! `ARCHITECTURE.md` follows one write and one read through all of them.
//!
//! # Security
//!
//! [`raftkv_tls`] turns the cluster secret or certificate files into TLS for all ports. A front end
//! passes the credentials of a request to [`raftkv_store`], which finds its user. The store checks
//! that user's permissions when it applies a write or serves a read, in one function for all
//! protocols.
//!
//! # Where to start reading
//!
//! [`raftkv_http`], [`raftkv_etcd`] and [`raftkv_redis`] translate the protocols, and
//! [`raftkv_store`] implements the operations. [`raftkv_log`] replicates them, with a node, a WAL
//! and a transport. [`raftkv_backup`] takes and restores backups. This crate is the server:
//!
//! - [`server`] starts and stops a member, with the settings in [`config`].
//! - `daemon` and `logging` add what belongs to the process: signals, limits, systemd and the log
//!   output. They are public only for the `raftkv` program.

#![warn(missing_docs, missing_debug_implementations, unnameable_types, clippy::missing_errors_doc)]

#[doc(hidden)]
pub mod daemon;
#[doc(hidden)]
pub mod logging;
pub mod server;

pub use raftkv_config::{self as config, Config};
pub use raftkv_log::{DiskError, MemberId, StartError, Stopped, TlsError};

pub use self::server::{Addresses, Error, Server};
