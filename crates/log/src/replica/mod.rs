//! A running member: opens its data directory, connects to the others, and replicates a
//! [`StateMachine`].

mod apply;
mod backup;
pub mod data_dir;
mod handle;
mod loader;
pub mod offline;
mod options;
mod seen;
mod snapshot_files;
pub mod startup;

use std::future::pending;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use raftkv_net::blocking;
use tokio::runtime;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::info;

pub use self::apply::ApplyStopped;
#[cfg(any(test, feature = "testing"))]
pub use self::apply::{Applier, View};
pub use self::backup::Backup;
use self::data_dir::{DataDir, Opened};
pub use self::handle::Handle;
pub use self::options::{Options, Owner, StartError, Startup, owner};
#[cfg(any(test, feature = "testing"))]
pub use self::seen::{set_window_size, window_size};
use self::snapshot_files::Files;
use self::startup::Started;
use self::startup::environment::RealEnvironment;
use crate::channel::{self, Leadership};
use crate::cluster::{ClientUrl, PeerUrl, Profile};
use crate::metrics::Metrics;
use crate::node::{self, Node, NodeIo, Rules};
use crate::state_machine::StateMachine;
use crate::transport::{self, Transport};
use crate::wal;
use crate::wal::disk::RealDisk;
use crate::wal::identity::Lock;
use crate::wal::writer::Writer;

/// Proposals on their way to the node. Further ones are rejected as busy.
const PROPOSALS_MAX: usize = 8192;

/// Events on their way from the peers to the node. Further ones wait in TCP's buffers.
const PEER_EVENTS_MAX: usize = 4096;

/// Log space that is held back when the disk is full. It is enough for any number of elections.
const LOG_RESERVE_BYTES: u64 = 1 << 20;

/// Bytes of entries in one message to a follower.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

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

/// A running member. Dropping it stops it.
pub struct Replica<S: StateMachine> {
    id: u64,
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

    /// Returns a future that runs `task` once for each term in which this member is the leader.
    ///
    /// The task receives the term, and is cancelled when the member learns that it has lost
    /// leadership. It may therefore overlap with the next leader's task. To fence it, put the term
    /// into its commands and compare it in [`StateMachine::apply`]. The future completes when the
    /// member stops.
    pub fn while_leading<T, F>(&self, mut task: T) -> impl Future<Output = ()> + use<S, T, F>
    where
        T: FnMut(u64) -> F,
        F: Future<Output = ()>,
    {
        let (id, mut leadership) = (self.id, self.handle.watch_leadership());
        async move {
            while let Ok(elected) = leadership.wait_for(|now| now.leader == id).await.map(|now| *now) {
                let run = task(elected.term);
                tokio::select! {
                    biased;
                    changed = leadership.wait_for(|now| *now != elected) => if changed.is_err() { return },
                    () = async { run.await; pending().await } => {}
                }
            }
        }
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
        if self.outcome.is_none() {
            self.outcome = Some(blocking::finished(&mut self.running).await.map_err(Arc::new));
        }
        self.outcome.clone().expect("it was just set")
    }
}

/// Waits until both tasks of a member have ended, or until one could not continue.
async fn run(
    mut node: JoinHandle<Result<(), node::Stopped>>,
    mut applier: JoinHandle<Result<(), ApplyStopped>>,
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
    }
}

/// A member that is ready to start: its data directory is open, and its peers can connect.
pub struct Prepared<S> {
    options: Options,
    metrics: Arc<Metrics>,
    /// Nothing else may use the directory until the last task of this member has ended.
    lock: Arc<Lock>,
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
    /// An empty member waits here until it can join a cluster, or until enough of the listed members
    /// are empty, too. So start the members of a new cluster concurrently.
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
        options.validate()?;
        let lock = Arc::new(lock(&options).await?);
        let data_dir = DataDir {
            disk: Arc::new(RealDisk),
            path: options.data_dir.clone(),
            segment_bytes: options.segment_bytes,
            policy: options.snapshots.clone(),
            metrics: metrics.clone(),
            _lock: Some(lock.clone()),
        };
        let environment = RealEnvironment::new(&options.startup, options.tls.clone());
        let started: Started<S> = startup::open(&options.startup, &data_dir, &environment).await?;
        let name = format!("member-{}", started.opened.identity.member);
        let profile = Profile { name, command_format: S::FORMAT, ..Profile::default() };
        Ok(Prepared {
            options,
            metrics,
            lock,
            data_dir,
            started,
            environment,
            profile,
            raft_runtime: runtime::Handle::current(),
        })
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
        (self.profile.name, self.profile.client_urls) = (name, client_urls);
    }

    /// Advertises the `HOST:PORT` at which clients of another protocol reach this member.
    pub fn advertise(&mut self, protocol: &str, address: String) {
        self.profile.addresses.insert(protocol.to_owned(), address);
    }

    /// Starts the tasks. From now on the member takes part in the cluster.
    ///
    /// The state machine runs on the current runtime. Raft and the peer connections run on the one that
    /// ran [`Prepared::new`]. If that is a separate one, a busy service cannot delay heartbeats. A
    /// member that starts alone runs raft beside the state machine until another member is added.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot provide a thread or a random number.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime.
    pub fn start(self) -> Result<Replica<S>, StartError> {
        let Prepared { options, metrics, lock, data_dir, started, environment, profile, raft_runtime } = self;
        let Started { opened, members, own_urls, monitor } = started;
        let id = opened.identity.member;
        let process = opened.process(profile);
        let Opened { identity, wal, snapshots, replay, applier, .. } = opened;
        info!(
            id,
            bootstrap_hash = %format_args!("{:016x}", identity.bootstrap_hash),
            members = members.len(),
            applied = replay.applied(),
            "data directory open"
        );
        let (proposals_in, proposals) = mpsc::channel(PROPOSALS_MAX);
        let (peer_events_in, peer_events) = mpsc::channel(PEER_EVENTS_MAX);
        let (wal_events_in, wal_events) = mpsc::unbounded_channel();
        let (commits, commits_out) = channel::commits();
        let (leadership_in, leadership) = watch::channel(Leadership::default());
        // The node may be gone before its log, if the disk hangs. Then the events go nowhere, and
        // the directory stays locked.
        let log_lock = lock.clone();
        let wal = Writer::spawn(wal, move |event| {
            let _held = &log_lock;
            drop(wal_events_in.send(event));
        })?;
        let entered = raft_runtime.enter();
        let transport = Transport::start(
            transport::Settings {
                id,
                bootstrap_hash: identity.bootstrap_hash,
                process: process.clone(),
                cluster_id: replay.cluster_id(),
                replaces: identity.replaces.clone(),
                urls: own_urls.clone(),
                callers: environment.callers.clone(),
                tls: options.tls.clone(),
                snapshots: Arc::new(Files { snapshots: snapshots.clone(), loader: applier.loader.clone() }),
                metrics: metrics.clone(),
            },
            environment.take_listeners(),
            members,
            peer_events_in.clone(),
            CancellationToken::new(),
        );
        drop(entered);
        let settings = node::Settings {
            id,
            bootstrap_hash: identity.bootstrap_hash,
            process,
            tick: options.tick,
            election_ticks: options.election_ticks,
            seed: getrandom::u64().map_err(wal::Error::Random)?,
            request_timeout: options.request_timeout,
            reserve_bytes: LOG_RESERVE_BYTES,
            message_bytes_max: MESSAGE_BYTES_MAX,
        };
        let io = NodeIo {
            proposals,
            commits,
            rules: Rules { format: S::format, space: S::space },
            leadership: leadership_in,
            wal,
            wal_events,
            peers: Box::new(transport),
            peer_events,
            snapshots,
            metrics,
        };
        let stop = CancellationToken::new();
        let handle = Handle {
            proposals: proposals_in,
            leadership,
            view: applier.view(),
            own_urls: own_urls.into(),
            tls: options.tls,
        };
        let node = Node::new(settings, replay, io).run_and_migrate(raft_runtime.clone(), stop.clone());
        let view = applier.view();
        let node = async move {
            let outcome = node.await;
            if let Err(stopped) = &outcome {
                data_dir.mark_if_unsafe(stopped, view.cluster_id()).await;
            }
            outcome
        };
        raft_runtime.spawn(monitor.run(environment, peer_events_in));
        let node = tokio::spawn(holding(lock.clone(), node));
        let applier = tokio::spawn(holding(lock, applier.run(commits_out)));
        Ok(Replica { id, handle, running: tokio::spawn(run(node, applier)), outcome: None, stop })
    }
}

/// Runs a task and keeps the data directory locked until it has ended.
async fn holding<T>(lock: Arc<Lock>, task: impl Future<Output = T>) -> T {
    let outcome = task.await;
    drop(lock);
    outcome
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

fn now_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}
