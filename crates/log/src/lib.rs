//! A replicated log: raft, a write-ahead log and an HTTP transport.
//!
//! Your service supplies a state and the commands that change it. Every member of the cluster
//! applies the same commands in the same order, so every member holds the same state. Commands are
//! opaque bytes to the log.
//!
//! # Replicate your own service
//!
//! Implement [`StateMachine`] and start a [`Replica`] on each machine. Here, the state is a number,
//! each command adds to it, and the cluster has one member:
//!
//! ```
//! use std::io::Read;
//! use std::sync::Arc;
//!
//! use raftkv_log::{Error, LogPosition, StateMachine, Timestamp, WriteSnapshot};
//! use raftkv_log::{Member, Options, PeerUrl, Replica, Startup};
//!
//! struct Total(u64);
//!
//! impl StateMachine for Total {
//!     type Command<'a> = u64;
//!     type Output = u64;
//!
//!     fn initial(_index: u64) -> Self {
//!         Total(0)
//!     }
//!
//!     fn decode(bytes: &[u8]) -> Result<u64, Error> {
//!         Ok(u64::from_le_bytes(bytes.try_into()?))
//!     }
//!
//!     fn apply(&mut self, _position: LogPosition, amount: u64, _now: Timestamp) -> u64 {
//!         self.0 = self.0.wrapping_add(amount);
//!         self.0
//!     }
//!
//!     fn snapshot(&self) -> WriteSnapshot {
//!         let total = self.0;
//!         Box::new(move |file| file.write_all(&total.to_le_bytes()))
//!     }
//!
//!     fn restore(_index: u64, data: &mut dyn Read) -> Result<Self, Error> {
//!         let mut total = [0; 8];
//!         data.read_exact(&mut total)?;
//!         Ok(Total(u64::from_le_bytes(total)))
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Error> {
//! # let dir = tempfile::tempdir()?;
//! # let port = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
//! # let url = format!("http://127.0.0.1:{port}");
//! let member = Member { id: 1, urls: vec![PeerUrl::parse(&url)?] };
//! let startup = Startup::new(vec![member]);
//! let options = Options::new(startup, dir.path().join("data"));
//! let mut replica = Replica::<Total>::start(options, Arc::default()).await?;
//! let log = replica.handle();
//! log.write(5u64.to_le_bytes().to_vec().into()).await?;
//! assert_eq!(log.read(|total| total.0).await?, 5);
//! replica.stop();
//! replica.ended().await?;
//! # Ok(())
//! # }
//! ```
//!
//! `examples/counters.rs` runs three members with TLS, through a failover and a restart. The
//! crate's `README.md` is a guide to time, leader tasks, joining, upgrades and testing.
//!
//! A [`Handle`] writes, reads, changes the membership and reports the leader. A write has one of
//! three outcomes: applied, not applied ([`Failure::Rejected`]), or unknown ([`Failure::Unknown`]).
//! The log never applies a write twice, but a client's retry is a new write. So only a rejected
//! write is always safe to retry.
//!
//! # Time
//!
//! A state machine must not read a system clock. Instead, each entry with writes carries the
//! leader's [`Timestamp`], and [`Handle::now`] returns the current one.
//!
//! # Members and snapshots
//!
//! Members are added and removed through the log as well, one change at a time. A new member joins
//! as a learner. The leader promotes it to a voter once it has caught up.
//!
//! After a number of writes, or when the log has grown, the node writes the service's state to a
//! snapshot file and deletes the log entries that it covers. A member that lacks deleted entries
//! receives such a file. [`Handle::backup`] and [`offline`] cover disaster recovery.
//!
//! # How it works
//!
//! ```text
//!     service ──propose channel──▶ node ⇄ transport ⇄ other members
//!        ▲                          │ ▲
//!        └─────commit channel───────┘ └──▶ wal
//! ```
//!
//! 1. A proposal carries a command and a channel for its result. The node assigns it a request ID.
//!    The leader collects writes for a few milliseconds at most and appends them as one batch. A
//!    follower forwards its batch to the leader.
//! 2. The entry goes to the WAL and, concurrently, through the transport to the other members. The
//!    node never waits for a disk or a peer: both report back as events.
//! 3. The entry is committed once a majority has synced it. Every member passes it to the state
//!    machine in log order, and the member that received the write returns the result.
//!
//! The node, the WAL, the transport and the channels each have a crate. This one connects them, and
//! is the only one that you need. `ARCHITECTURE.md` in the repository follows a write through them.
//!
//! # Testing
//!
//! `TestCluster` runs members in memory, and can crash, isolate, wipe and add them. It fails the
//! test if a snapshot is broken or `apply` is not deterministic. A debug build always has it, and a
//! release build with the feature `testing`.

// A debug build exports private parts to the tests, so these lints run only in a release build.
#![cfg_attr(
    not(any(debug_assertions, feature = "testing")),
    warn(missing_docs, unnameable_types, clippy::missing_errors_doc)
)]
#![warn(clippy::disallowed_types)]

mod apply;
mod backup;
mod batcher;
mod data_dir;
mod disk_usage;
mod handle;
#[doc(hidden)]
pub mod internal;
pub mod offline;
mod options;
mod prepared;
mod replica;
mod seen;
mod snapshot_files;
mod startup;
mod state_machine;
mod wiring;

#[cfg(any(debug_assertions, feature = "testing"))]
#[path = "../testing/cluster.rs"]
mod test_cluster;
#[cfg(any(debug_assertions, feature = "testing"))]
#[doc(hidden)]
#[path = "../testing/exports.rs"]
pub mod testing;

pub use raftkv_channels::clock::Timestamp;
pub use raftkv_channels::{
    Applied, COMMAND_BYTES_MAX, Change, ChangeFailure, Conflict, Directory, Failure, Fitness, JoinRequest, Leadership,
    Rejection, ServiceGone, Space, WriteSnapshot,
};
pub use raftkv_cluster::{
    ClientUrl, ClusterId, HOST_BYTES_MAX, InvalidPeerUrl, LogPosition, Member, PeerUrl, Profile, ReplacedMember,
    URLS_MAX, discovery, health, metrics, settings, status,
};
pub use raftkv_net::{KeyFiles, PeerFiles, SecretSource, Tls, TlsError, TlsSources, resolve};
pub use raftkv_node::{Policy as SnapshotPolicy, Stopped as NodeStopped};
pub use raftkv_transport::{VersionedReport, discover};
pub use raftkv_wal::disk::DiskError;
pub use raftkv_wal::locked_disk::Durability;
pub use raftkv_wal::mark::{Mark, Marked, Operation, Remedy};
pub use raftkv_wal::snapshot::MAGIC as SNAPSHOT_MAGIC;
pub use raftkv_wal::{Error as WalError, SEGMENT_BYTES_MIN};

pub use self::apply::ApplyStopped;
pub use self::backup::Backup;
pub use self::disk_usage::DiskUsage;
pub use self::handle::Handle;
pub use self::options::{Options, Owner, StartError, Startup, owner};
pub use self::prepared::Prepared;
pub use self::replica::{Replica, Stopped};
pub use self::startup::{ListenError, listen_for_peers};
pub use self::state_machine::{Entry, Error, StateMachine, snapshot_round_trip};
#[cfg(any(debug_assertions, feature = "testing"))]
pub use self::test_cluster::TestCluster;
