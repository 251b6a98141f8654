//! The first step of a start: opens the data directory, and finds the cluster. `wiring.rs` has the
//! second step.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use raftkv_base::blocking;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::{ClientUrl, MemberId, PeerUrl, Profile};
use raftkv_wal as wal;
use raftkv_wal::disk::{DiskError, RealDisk, replace_file};
use raftkv_wal::identity::DirectoryLock;
use raftkv_wal::locked_disk::LockedDisk;
use tokio::runtime;

use crate::data_dir::{DataDir, ReplayHook};
use crate::options::{Options, StartError};
use crate::startup::environment::{RealEnvironment, WaitReason};
use crate::startup::{self, Started};
use crate::state_machine::StateMachine;

/// A member that is ready to start: its data directory is open, and its peers can connect.
pub struct Prepared<S> {
    pub(crate) options: Options,
    pub(crate) data_dir: DataDir,
    pub(crate) started: Started<S>,
    pub(crate) environment: RealEnvironment,
    pub(crate) profile: Profile,
    /// The runtime for raft and the peer connections. The peer port is bound to it.
    pub(crate) raft_runtime: runtime::Handle,
}

impl<S> fmt::Debug for Prepared<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Prepared").field("data_dir", &self.data_dir.path).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Prepared<S> {
    /// Opens or creates the data directory and binds the peer port, without starting raft.
    ///
    /// A member with an empty data directory waits here until it can join a cluster, or until
    /// enough of the listed members are empty, too. So start the members of a new cluster
    /// concurrently.
    ///
    /// # Errors
    ///
    /// Fails if the options are invalid, the port is in use, or the cluster rejects this member.
    /// Also fails if the data directory is locked, corrupt, marked as unsafe or owned by another
    /// member. After corruption, the next call rejoins the cluster if the other members have a
    /// quorum.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime with I/O and timers enabled.
    pub async fn new(options: Options, metrics: Arc<Metrics>) -> Result<Self, StartError> {
        Prepared::open(options, metrics, None, WaitReason::default()).await
    }

    pub(crate) async fn open(
        mut options: Options,
        metrics: Arc<Metrics>,
        replay_hook: Option<ReplayHook>,
        wait_reason: WaitReason,
    ) -> Result<Self, StartError> {
        options.validate()?;
        let election_ticks = u32::try_from(options.election_ticks).unwrap_or(u32::MAX);
        options.tls.timeout_scale = raftkv_net::TimeoutScale::new(options.tick.saturating_mul(election_ticks));
        wal::reject_other_format(&RealDisk, &options.data_dir)?;
        let lock = lock(&options).await?;
        let data_dir = DataDir {
            disk: Arc::new(LockedDisk::new(lock, &options.data_dir, options.durability).map_err(wal::Error::from)?),
            path: options.data_dir.clone(),
            segment_bytes: options.segment_bytes,
            policy: options.snapshots.clone(),
            replay_hook,
            metrics,
        };

        let environment = RealEnvironment::new(&mut options, wait_reason.clone());
        let started: Started<S> = tokio::select! {
            biased;
            started = startup::open(&options.startup, &options.settings, &data_dir, &environment) => started?,
            // The volume with the member's real data may be mounted late, over the directory that
            // was opened. Fail in that case, instead of waiting for a cluster.
            error = data_dir.clone().watch(DataDir::check_path_at_startup) => return Err(error.into()),
        };
        wait_reason.send_replace(None);
        let checked = data_dir.clone();
        blocking::run(move || checked.check_path_at_startup()).await?;

        let name = format!("member-{}", started.opened.identity.member);
        let settings = options.settings.clone();
        let profile = Profile { name, command_format: S::newest_format(), settings, ..Profile::default() };
        let raft_runtime = runtime::Handle::current();
        Ok(Prepared { options, data_dir, started, environment, profile, raft_runtime })
    }

    /// Returns the ID of this member, which the cluster may have chosen.
    pub fn id(&self) -> MemberId {
        self.started.opened.identity.member
    }

    /// Returns the URLs at which other members reach this one.
    pub fn own_urls(&self) -> &[PeerUrl] {
        &self.started.own_urls
    }

    /// Returns whether the data directory held a member's log before this start, or was restored.
    #[doc(hidden)]
    pub fn has_resumed(&self) -> bool {
        self.started.has_resumed
    }

    /// Returns the value that a shared setting had before this start made the member join. Returns
    /// `None` if the member has resumed, or has bootstrapped a cluster.
    #[doc(hidden)]
    pub fn setting_before_join(&self, name: &str) -> Option<u64> {
        self.started.settings_before_join.as_ref()?.get(name).copied()
    }

    /// Sets the name and the client URLs that this member advertises. The default name is
    /// `member-ID`.
    pub fn describe(&mut self, name: String, client_urls: Vec<ClientUrl>) {
        self.profile.name = name;
        self.profile.client_urls = client_urls;
    }

    /// Advertises the `HOST:PORT` at which clients of another protocol reach this member.
    pub fn advertise(&mut self, protocol: &str, address: String) {
        self.profile.addresses.insert(protocol.to_owned(), address);
    }

    /// Creates or replaces a file of the application in the data directory, atomically and durably.
    ///
    /// The file goes into the directory that this member has opened, even if the same path now
    /// leads to another directory. The `name` must differ from the names of the log's own files.
    ///
    /// # Errors
    ///
    /// Fails on a disk error.
    pub async fn write_file(&mut self, name: &'static str, content: Vec<u8>) -> Result<(), DiskError> {
        self.files().write(name, content).await
    }

    /// Returns what [`Prepared::write_file`] needs, for use while the member runs.
    #[doc(hidden)]
    pub fn files(&self) -> ApplicationFiles {
        ApplicationFiles(self.data_dir.clone())
    }
}

/// Writes the application's files in the data directory, which stays locked until this is dropped.
#[derive(Clone)]
pub struct ApplicationFiles(DataDir);

impl ApplicationFiles {
    /// Like [`Prepared::write_file`].
    ///
    /// # Errors
    ///
    /// Fails on a disk error.
    pub async fn write(&self, name: &'static str, content: Vec<u8>) -> Result<(), DiskError> {
        let DataDir { disk, path, .. } = self.0.clone();
        blocking::run(move || replace_file(disk.as_ref(), &path, name, &content)).await
    }
}

/// Locks the data directory. It retries, because a process that was just killed may hold the lock a
/// moment longer.
async fn lock(options: &Options) -> Result<DirectoryLock, StartError> {
    let deadline = Instant::now() + raftkv_net::RETRY_TIMEOUT;
    loop {
        match DirectoryLock::take(&options.data_dir) {
            Err(wal::Error::Locked(_)) if Instant::now() < deadline => {
                tokio::time::sleep(raftkv_net::RETRY_INTERVAL).await
            }
            taken => return Ok(taken?),
        }
    }
}
