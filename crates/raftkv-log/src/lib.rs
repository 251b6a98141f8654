//! A replicated log: raft, a write-ahead log and an HTTP transport.
//!
//! A service supplies a state, and commands that change it. Every member of the cluster applies the
//! same commands in the same order, so every member holds the same state. The log sees only bytes;
//! it does not know what it replicates.
//!
//! # Replicate your own service
//!
//! Implement [`StateMachine`] and start a [`Replica`] on each machine. Here, the state is a number, and
//! a command adds eight bytes to it. The cluster has one member:
//!
//! ```
//! use std::io::Read;
//! use std::sync::Arc;
//!
//! use raftkv_log::{Entry, Error, Member, Options, PeerUrl, Replica, Start, StateMachine, WriteImage};
//!
//! struct Total(u64);
//!
//! impl StateMachine for Total {
//!     type Answer = u64;
//!
//!     fn initial(_index: u64) -> Self {
//!         Total(0)
//!     }
//!
//!     fn format(command: &[u8]) -> Option<u32> {
//!         (command.len() == 8).then_some(Self::FORMAT)
//!     }
//!
//!     fn apply(&mut self, entry: &Entry<'_>, mut answer: impl FnMut(u64)) -> Result<(), Error> {
//!         for command in entry.commands() {
//!             self.0 += u64::from_le_bytes(command.try_into()?);
//!             answer(self.0);
//!         }
//!         Ok(())
//!     }
//!
//!     fn snapshot(&self) -> WriteImage {
//!         let total = self.0;
//!         Box::new(move |file| file.write_all(&total.to_le_bytes()))
//!     }
//!
//!     fn restore(_index: u64, image: &mut dyn Read) -> Result<Self, Error> {
//!         let mut total = [0; 8];
//!         image.read_exact(&mut total)?;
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
//! let options = Options::new(1, Start::Found(vec![member]), dir.path().join("data"));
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
//! `examples/counters.rs` runs three members. You supply these functions:
//!
//! | function | duty |
//! |---|---|
//! | `initial` | Return the same state on every member. |
//! | `format` | Refuse what is no command. It runs at the leader, before the log. Its result tells which versions can apply the command. |
//! | `apply` | Be deterministic: no clock, no randomness, no local settings. Answer each command. |
//! | `snapshot` | Return quickly. The image is written while the state changes. |
//! | `restore` | Read an image that any member has written, or fail. |
//!
//! Two more are optional. `space` tells which commands free space: only these are accepted while
//! the disk is full. `copy_for` lets clients read while a long write is applied.
//!
//! A [`Handle`] writes, reads, changes the membership and tells who leads. A write has one of three
//! outcomes: it is applied, it was surely not applied ([`Failure::Rejected`]), or its outcome is
//! unknown ([`Failure::Unknown`]). The log never applies a write twice, but a client that repeats
//! it sends another one. So only the second outcome may be repeated without a thought.
//!
//! # Members and snapshots
//!
//! Members are added and removed through the log as well, one change at a time. A new member joins as a
//! learner. The leader promotes it to a voter once it has caught up.
//!
//! After a number of writes, or when the log has grown, the node writes the service's state to a
//! snapshot file and deletes the log entries that it covers. A member that lacks deleted entries
//! receives such a file.
//!
//! # How it works
//!
//! ```text
//!     service ──proposals──▶ node ⇄ transport ⇄ other members
//!        ▲                    │ ▲
//!        └─────commits────────┘ └──▶ wal
//! ```
//!
//! 1. A [`channel::Proposal`] carries the bytes of a command and a channel for the answer. The [`node`]
//!    assigns it a [`channel::RequestId`]. The leader collects writes for a few milliseconds at most
//!    and appends them as one batch ([`channel::Writes`]). A follower forwards its batch to the leader.
//! 2. The entry goes to the [`wal`] and, at the same time, through the [`transport`] to the other
//!    members. The node never waits for a disk or a peer: both report back as events.
//! 3. Once a majority has synced the entry, it is committed. Every member publishes it as a
//!    [`channel::Commit`], in the order of the log. [`replica`] passes it to the state machine, and the
//!    member that received the write answers the client.

#[doc(hidden)]
pub mod blocking;
#[doc(hidden)]
pub mod channel;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod replica;
#[doc(hidden)]
pub mod state_machine;
#[doc(hidden)]
pub mod status;
#[doc(hidden)]
pub mod transport;
#[doc(hidden)]
pub mod wal;
#[doc(hidden)]
pub mod window;

pub use channel::{Applied, Change, ChangeFailure, Failure, Leadership, Rejection, Space, WriteSnapshot};
pub use cluster::{ClusterId, Member, PeerUrl};
pub use metrics::Metrics;
pub use node::Policy as SnapshotPolicy;
pub use replica::{Handle, Options, Replica, Start, StartError, Stopped};
pub use state_machine::{Entry, Error, StateMachine};
pub use status::NodeStatus;
