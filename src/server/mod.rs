//! Starts and stops a member. Begin with [`Server::start`].
//!
//! `setup` has the startup steps, `parts` has the shutdown steps, and `supervisor` has the threads
//! on which both run. This module changes no process-wide state: that is the job of `daemon`.

mod advertise;
mod backup_mount;
mod certificates;
mod directory_advice;
mod earlier_backups;
mod error;
mod etcd_directory;
mod listen;
mod memory;
mod parts;
mod protections;
mod resources;
mod setup;
mod supervisor;
mod temporary;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use raftkv_base::Backoff;
use raftkv_config::Config;
use raftkv_front_end::Api;
use raftkv_log::{Leadership, MemberId};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

pub use self::advertise::Addresses;
use self::certificates::Reloader;
pub use self::error::Error;
pub(crate) use self::memory::allocator;
use self::parts::Parts;
use self::setup::Opened;
use self::supervisor::Supervisor;

/// The backoff between readiness checks. Each check sends a request to the leader, and a learner
/// may wait a long time for its promotion.
const READY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// A running member.
///
/// It has its own threads, so its methods work with any async runtime. It installs no signal
/// handler, and changes no limit of the process. It logs through `tracing`, if the program has a
/// subscriber.
///
/// Dropping it stops the member at once, without a leadership transfer. No acknowledged write is
/// lost. The drop blocks until the ports are closed, for at most 3 s.
pub struct Server {
    supervisor: Supervisor,
    member: RunningMember,
}

/// The parts of a running member that the methods of [`Server`] use.
struct RunningMember {
    api: Arc<Api>,
    addresses: Addresses,
    data_dir: PathBuf,
    certificates: Reloader,
    runtime: Handle,
}

impl Server {
    /// Starts a member, and returns once its ports are open. [`Server::ready`] waits for a quorum.
    ///
    /// A member with an empty data directory waits here for the others, so start the members of a
    /// new cluster concurrently. To give up, drop the future.
    ///
    /// # Errors
    ///
    /// Fails if a setting is invalid, a port is in use, the data directory is locked or unsafe, or
    /// the cluster rejects this member.
    pub async fn start(config: Config) -> Result<Server, Error> {
        let start = Supervisor::start(config, |setup| async move {
            // The log: a raft node with its WAL and its transport. It reads writes from the propose
            // channel, and sends each committed one into the commit channel, to the store. `start`
            // creates both channels, in crates/log/src/wiring.rs.
            let Opened { log, store_dir, pending_auth, ports, advertised } = setup.open().await?;
            let log = log.start()?;

            // The store: it changes only through the commit channel. Its service serves reads, and
            // sends writes into the propose channel, through the handle.
            let store = setup.start_store(log.handle(), pending_auth);

            // The backups: the leader copies the store and its changes to the target.
            let backups = setup.start_backups(&store, store_dir)?;

            // The ports: each front end translates HTTP, etcd or Redis into calls on the service.
            let (clients, member) = setup.serve_clients(ports, advertised, store)?;

            Ok((Parts { log, backups, clients }, member))
        });
        let (supervisor, member) = start.await?;
        Ok(Server { supervisor, member })
    }

    /// Returns this member's ID. A member that has joined a cluster gets it from the leader.
    pub fn id(&self) -> MemberId {
        self.member.api.service.id()
    }

    /// Returns the addresses at which clients and other members reach this member.
    pub fn addresses(&self) -> &Addresses {
        &self.member.addresses
    }

    /// Returns the data directory, which a temporary member has chosen itself.
    pub fn data_dir(&self) -> &Path {
        &self.member.data_dir
    }

    /// Returns the ID of the leader that this member follows or is, or `None` during an election.
    pub fn leader(&self) -> Option<MemberId> {
        self.member.api.service.leadership().leader
    }

    pub(crate) fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.member.api.service.watch_leadership()
    }

    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.member.api.service.is_auth_enabled()
    }

    /// Waits until `/readyz` would succeed: the cluster has a leader, and this member has caught up
    /// and votes. Without a quorum, it waits indefinitely.
    ///
    /// # Errors
    ///
    /// Fails if the member stops first. [`Server::shutdown`] then returns the reason.
    pub async fn ready(&self) -> Result<(), Error> {
        let api = self.member.api.clone();
        let ready = self.member.runtime.spawn(async move {
            let mut backoff = READY_BACKOFF;
            while !matches!(api.is_ready().await, Ok(true)) {
                sleep(backoff.next_delay()).await;
            }
        });
        AbortOnDropHandle::new(ready).await.map_err(|_| Error::NotRunning)
    }

    /// Makes the member read its secret and its certificates again, in the background. It also
    /// notices a changed file by itself, within 2 s.
    pub fn reload_certificates(&self) {
        self.member.runtime.spawn(self.member.certificates.clone().reload());
    }

    /// Waits until the member stops by itself, because it was removed or has failed.
    /// [`Server::shutdown`] then returns the reason.
    pub async fn stopped(&self) {
        self.supervisor.ended().await;
    }

    /// Stops the member gracefully.
    ///
    /// The member stops accepting requests, finishes those in flight, transfers leadership, syncs
    /// the log and archives the last writes. Afterwards, its ports and its data directory are free,
    /// and a temporary directory is deleted.
    ///
    /// # Errors
    ///
    /// Fails if the member has stopped because of a fault, now or earlier. Being removed from the
    /// cluster is not a fault.
    ///
    /// # Panics
    ///
    /// Propagates a panic of the log or the store.
    pub async fn shutdown(mut self) -> Result<(), Error> {
        let outcome = self.supervisor.stop().await;
        // Freeing a large store takes seconds, which must delay neither the caller nor an exit. If
        // the thread cannot start, the store is freed here.
        thread::Builder::new().spawn(move || drop(self.member)).ok();
        outcome
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("id", &self.id()).field("addresses", self.addresses()).finish_non_exhaustive()
    }
}
