//! A replicated log: raft, a write-ahead log and an HTTP transport.
//!
//! Your service supplies a state and the commands that change it. Every member of the cluster
//! applies the same commands in the same order, so every member holds the same state.
//!
//! # Replicate your own type
//!
//! Derive serde's traits, write [`apply`](Replicated::apply), and start a [`Replica`] on each
//! machine. Here, the state is a job queue, and the cluster has one member:
//!
//! ```
//! use std::collections::VecDeque;
//!
//! use raftkv_log::{Member, MemberId, Options, PeerUrl, Replica, Replicated, Startup, Timestamp, Typed};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Queue {
//!     jobs: VecDeque<String>,
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! enum Command {
//!     Push(String),
//!     Pop,
//! }
//!
//! impl Replicated for Queue {
//!     type Command = Command;
//!     type Output = Option<String>;
//!
//!     fn apply(&mut self, command: Command, _now: Timestamp) -> Option<String> {
//!         match command {
//!             Command::Push(job) => {
//!                 self.jobs.push_back(job);
//!                 None
//!             }
//!             Command::Pop => self.jobs.pop_front(),
//!         }
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), raftkv_log::Error> {
//! # let dir = tempfile::tempdir()?;
//! # let port = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
//! # let url = format!("http://127.0.0.1:{port}");
//! # let data_dir = dir.path().join("data");
//! let members = vec![Member { id: MemberId(1), urls: vec![PeerUrl::parse(&url)?] }];
//! let options = Options::new(Startup::new(members), data_dir);
//! let mut replica = Replica::<Typed<Queue>>::start(options).await?;
//!
//! let log = replica.handle();
//! log.propose(Command::Push("send mail".into())).await?;
//! assert_eq!(log.read(|queue| queue.jobs.len()).await?, 1);
//! assert_eq!(log.propose(Command::Pop).await?, Some("send mail".into()));
//!
//! replica.stop();
//! replica.ended().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Replicated`] says how these types may change between versions. It is a thin layer over
//! [`StateMachine`], which you can implement instead for a large state or your own encoding.
//!
//! `examples/raftexample.rs` in the repository is a complete key-value server. The crate's
//! `README.md` is a guide to time, leader tasks, joining, upgrades and testing.
//!
//! A [`Handle`] writes, reads, changes the membership and reports the leader. A write has one of
//! three outcomes: applied, not applied ([`Failure::Rejected`]), or unknown ([`Failure::Unknown`]).
//! The log never applies a write twice, but a client's retry is a new write. So only a rejected
//! write is always safe to retry.
//!
//! # Time
//!
//! A state machine must not read a system clock. Instead, each entry with writes carries the
//! leader's [`Timestamp`], which `apply` receives. [`Handle::now`] returns the current one.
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
#[cfg(any(debug_assertions, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
mod typed;
mod wiring;

pub use raftkv_channels::clock::Timestamp;
pub use raftkv_channels::{
    Applied, COMMAND_BYTES_MAX, ChangeFailure, ClusterChange, Conflict, Failure, JoinRequest, JoinerDirectory,
    LeaderPriority, Leadership, Rejection, ServiceGone, Space, WriteSnapshot,
};
pub use raftkv_cluster::{
    BOOTSTRAP, ClientUrl, ClusterId, HOST_BYTES_MAX, InvalidPeerUrl, LogPosition, Member, MemberId, PeerUrl, Profile,
    ReplacedMember, URLS_MAX, discovery, health, metrics, quorum, settings, status,
};
pub use raftkv_net::{KeyFiles, PeerFiles, SecretSource, Tls, TlsError, TlsSources, resolve};
pub use raftkv_node::{SnapshotPolicy, Stopped as NodeStopped};
pub use raftkv_transport::{VersionedReport, discover};
pub use raftkv_wal::disk::DiskError;
pub use raftkv_wal::locked_disk::Durability;
pub use raftkv_wal::mark::{DirectoryOperation, Mark, Marked, Remedy};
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
pub use self::testing::TestCluster;
pub use self::typed::{Replicated, Typed};
