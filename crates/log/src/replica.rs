//! A running member: opens its data directory, connects to the others, and replicates a
//! [`StateMachine`].
//!
//! A member starts in two steps. [`Prepared::new`] opens the data directory and finds the cluster.
//! [`Prepared::start`] then spawns two tasks: the *node* runs raft, and the *applier* applies the
//! committed entries to the state machine.

use std::sync::Arc;
use std::time::Instant;

use raftkv_base::blocking;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::{ClientUrl, PeerUrl, Profile};
use raftkv_node as node;
use raftkv_transport as transport;
use raftkv_transport::Transport;
use raftkv_wal as wal;
use raftkv_wal::disk::{DiskError, RealDisk, replace_file};
use raftkv_wal::identity::{Identity, Lock};
use raftkv_wal::locked_disk::LockedDisk;
use raftkv_wal::writer::Writer;
use tokio::runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::apply::ApplyStopped;
use crate::data_dir::{DataDir, ReplayHook};
use crate::handle::Handle;
use crate::options::{Options, StartError};
use crate::snapshot_files::SnapshotDirectory;
use crate::startup::Started;
use crate::startup::environment::RealEnvironment;
use crate::state_machine::StateMachine;
use crate::wiring::{WireOptions, Wired, wire};

/// Why a running member stopped on its own.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Stopped {
    /// The member was removed, or its log cannot continue.
    #[error(transparent)]
    Node(#[from] node::Stopped),
    /// The state machine cannot decode an entry or restore a snapshot.
    #[error(transparent)]
    Apply(#[from] ApplyStopped),
}

/// A running member. Dropping this value stops the member.
pub struct Replica<S: StateMachine> {
    handle: Handle<S>,
    running: JoinHandle<Result<(), Stopped>>,
    /// What `running` has returned.
    outcome: Option<Result<(), Arc<Stopped>>>,
    stop: CancellationToken,
}

impl<S: StateMachine> Drop for Replica<S> {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl<S: StateMachine> Replica<S> {
    /// Starts a member. The first start bootstraps or joins a cluster, and later starts resume from
    /// the data directory.
    ///
    /// # Errors
    ///
    /// Fails if [`Prepared::new`] or [`Prepared::start`] does.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime with I/O and timers enabled.
    pub async fn start(options: Options, metrics: Arc<Metrics>) -> Result<Self, StartError> {
        Prepared::new(options, metrics).await?.start()
    }

    /// Returns a handle for clients of this member.
    pub fn handle(&self) -> Handle<S> {
        self.handle.clone()
    }

    /// Begins a graceful shutdown, in which a leader first transfers leadership. [`Replica::ended`]
    /// waits for it to finish.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits until the member has stopped. This is cancel-safe, and later calls return the same
    /// result immediately.
    ///
    /// # Errors
    ///
    /// Fails if the member was removed or could not continue.
    ///
    /// # Panics
    ///
    /// Propagates a panic of the state machine.
    pub async fn ended(&mut self) -> Result<(), Arc<Stopped>> {
        if let Some(outcome) = &self.outcome {
            return outcome.clone();
        }
        let outcome = blocking::finished(&mut self.running).await.map_err(Arc::new);
        self.outcome = Some(outcome.clone());
        outcome
    }
}

/// Waits until both tasks of a member have ended, or until one could not continue.
///
/// `replaced` completes if the data directory is no longer this member's.
async fn run(
    mut node: JoinHandle<Result<(), node::Stopped>>,
    mut applier: JoinHandle<Result<(), ApplyStopped>>,
    replaced: impl Future<Output = wal::Error>,
) -> Result<(), Stopped> {
    tokio::select! {
        biased;
        outcome = blocking::finished(&mut node) => match outcome {
            // The node stops when the applier does, and the applier has the cause.
            Err(node::Stopped::ServiceGone(_)) | Ok(()) => Ok(blocking::finished(applier).await?),
            Err(stopped) => Err(stopped.into()),
        },
        outcome = blocking::finished(&mut applier) => {
            outcome?;
            // The commits end only when the node has ended.
            Ok(blocking::finished(node).await?)
        }
        error = replaced => {
            // A graceful stop would write to files that may be another member's.
            node.abort();
            Err(node::Stopped::Wal(error).into())
        }
    }
}

/// A member that is ready to start: its data directory is open, and its peers can connect.
pub struct Prepared<S> {
    options: Options,
    data_dir: DataDir,
    started: Started<S>,
    environment: RealEnvironment,
    profile: Profile,
    /// The runtime for raft and the peer connections. The peer port is bound to it.
    raft_runtime: runtime::Handle,
}

impl<S: StateMachine> Prepared<S> {
    /// Opens or creates the data directory and binds the peer port, without starting raft.
    ///
    /// An empty member waits here until it can join a cluster, or until enough of the listed
    /// members are empty, too. So start the members of a new cluster concurrently.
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
        Prepared::open(options, metrics, None).await
    }

    pub(crate) async fn open(
        mut options: Options,
        metrics: Arc<Metrics>,
        replay_hook: Option<ReplayHook>,
    ) -> Result<Self, StartError> {
        options.validate()?;
        wal::reject_directory_of_0_2(&RealDisk, &options.data_dir)?;
        let lock = lock(&options).await?;
        let data_dir = DataDir {
            disk: Arc::new(LockedDisk::new(lock, &options.data_dir, options.durability).map_err(wal::Error::from)?),
            path: options.data_dir.clone(),
            segment_bytes: options.segment_bytes,
            policy: options.snapshots.clone(),
            replay_hook,
            metrics,
        };

        let environment = RealEnvironment::new(&options.startup, options.tls.clone(), options.peer_listener.take());
        let started: Started<S> = tokio::select! {
            biased;
            started = crate::startup::open(&options.startup, &options.settings, &data_dir, &environment) => started?,
            // Stop waiting for a cluster if the volume with the real data is mounted late.
            error = data_dir.clone().watch(DataDir::check_path) => return Err(error.into()),
        };
        let checked = data_dir.clone();
        blocking::run(move || checked.check_path()).await?;

        let name = format!("member-{}", started.opened.identity.member);
        let settings = options.settings.clone();
        let profile = Profile { name, command_format: S::FORMAT, settings, ..Profile::default() };
        let raft_runtime = runtime::Handle::current();
        Ok(Prepared { options, data_dir, started, environment, profile, raft_runtime })
    }

    /// Returns the ID of this member, which the cluster may have chosen.
    pub fn id(&self) -> u64 {
        self.started.opened.identity.member
    }

    /// Returns the URLs at which other members reach this one.
    pub fn own_urls(&self) -> &[PeerUrl] {
        &self.started.own_urls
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
    /// The file goes into the directory that this member has opened, even if its path now leads to
    /// another one. The `name` must differ from those of the log's own files.
    ///
    /// # Errors
    ///
    /// Fails on a disk error.
    pub async fn write_file(&mut self, name: &'static str, content: Vec<u8>) -> Result<(), DiskError> {
        let DataDir { disk, path, .. } = self.data_dir.clone();
        blocking::run(move || replace_file(disk.as_ref(), &path, name, &content)).await
    }

    /// Starts the tasks. From now on the member takes part in the cluster.
    ///
    /// The state machine runs on the current runtime. Raft and the peer connections run on the one
    /// that ran [`Prepared::new`]. If that is a separate one, a busy service cannot delay
    /// heartbeats. A member that starts alone runs raft beside the state machine until another
    /// member is added.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot provide a thread or a random number.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime.
    pub fn start(self) -> Result<Replica<S>, StartError> {
        let Prepared { options, data_dir, started, environment, profile, raft_runtime } = self;
        let Started { opened, members, own_urls, monitor } = started;
        let Identity { member: id, bootstrap_hash, .. } = opened.identity;
        info!(
            id,
            bootstrap_hash = %format_args!("{bootstrap_hash:016x}"),
            members = members.len(),
            applied = opened.replay.applied(),
            "data directory open"
        );
        let replaced = data_dir.clone().watch_files(opened.identity.clone(), opened.applier.view().usage.clone());

        let seed = getrandom::u64().map_err(wal::Error::Random)?;
        let Options { tick, election_ticks, request_timeout, is_last_resort, tls, .. } = options;
        let defaults = WireOptions::new(&opened, profile, seed, data_dir.metrics.clone());
        let node = node::Settings {
            tick,
            election_ticks,
            request_timeout,
            is_last_resort,
            is_temporary: data_dir.disk.is_temporary(),
            ..defaults.node
        };
        let transport = transport::Settings {
            id,
            bootstrap_hash,
            process: node.process.clone(),
            cluster_id: opened.replay.cluster_id(),
            replaces: opened.identity.replaces.clone(),
            urls: own_urls.clone(),
            inbound_peers: environment.inbound_peers.clone(),
            tls: tls.clone(),
            snapshots: Arc::new(SnapshotDirectory(opened.snapshots.clone())),
            metrics: data_dir.metrics.clone(),
        };

        let stop_transport = CancellationToken::new();
        let Wired { handle, node, commits, applier } = wire(
            opened,
            WireOptions { node, own_urls, tls, ..defaults },
            // If the disk hangs, the log thread may outlive the node. Its events are then dropped.
            |wal, events| Writer::spawn(wal, move |event| drop(events.send(event))),
            |_, events| {
                let _entered = raft_runtime.enter();
                let listeners = environment.take_listeners();
                tokio::spawn(monitor.run(environment, events.clone()));
                Box::new(Transport::start(transport, listeners, members, events, stop_transport.clone()))
            },
        )?;

        let stop = CancellationToken::new();
        let node = node.run_and_migrate(raft_runtime, stop.clone());
        let view = applier.view();
        let node = async move {
            // A node that is aborted cannot close the transport itself.
            let _stop_transport = stop_transport.drop_guard();
            let outcome = node.await;
            if let Err(stopped) = &outcome {
                data_dir.mark_if_unsafe(stopped, view.cluster_id()).await;
            }
            outcome
        };
        let node = tokio::spawn(node);
        let applier = tokio::spawn(applier.run(commits));
        let running = tokio::spawn(run(node, applier, replaced));
        Ok(Replica { handle, running, outcome: None, stop })
    }
}

/// Locks the data directory. A process that was just killed may hold it a moment longer.
async fn lock(options: &Options) -> Result<Lock, StartError> {
    let deadline = Instant::now() + raftkv_net::RETRY_TIMEOUT;
    loop {
        match Lock::take(&options.data_dir) {
            Err(wal::Error::Locked(_)) if Instant::now() < deadline => {
                tokio::time::sleep(raftkv_net::RETRY_INTERVAL).await
            }
            taken => return Ok(taken?),
        }
    }
}
