//! A running member: opens its data directory, connects to the others, and replicates a
//! [`StateMachine`].

mod apply;
mod backup;
pub mod data_dir;
mod handle;
mod join;
mod listen;
pub mod offline;
mod seen;
mod start;

use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use self::apply::ApplyStopped;
#[cfg(any(test, feature = "testing"))]
pub use self::apply::{Applier, View};
pub use self::backup::Backup;
use self::data_dir::{DataDir, Opened};
pub use self::handle::Handle;
use self::listen::listen;
#[cfg(any(test, feature = "testing"))]
pub use self::seen::{set_window_size, window_size};
pub use self::start::{Options, Owner, Start, StartError, owner};
use crate::channel::{self, Directory, Leadership};
use crate::cluster::{ClientUrl, Introduction, LogPosition, Member, PeerUrl, Profile, bootstrap_hash, separation};
use crate::metrics::Metrics;
use crate::node::{self, Node, NodeIo, Rules};
use crate::state_machine::StateMachine;
use crate::transport::{self, SnapshotFiles, SnapshotSink, Transport};
use crate::wal::disk::RealDisk;
use crate::wal::identity::{Identity, Lock};
use crate::wal::snapshot::{Incoming, Snapshots};
use crate::wal::writer::Writer;
use crate::{blocking, wal};

/// Proposals on their way to the node. Further ones are rejected as busy.
const PROPOSALS_MAX: usize = 8192;

/// Events on their way from the peers to the node. Further ones wait in TCP's buffers.
const PEER_EVENTS_MAX: usize = 4096;

/// Log space that is held back when the disk is full. It is enough for any number of elections.
const LOG_RESERVE_BYTES: u64 = 1 << 20;

/// Timeout for recording that this member was removed.
const RECORD_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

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
    opened: Opened<S>,
    /// The members to connect to.
    members: Vec<Member>,
    own_urls: Vec<PeerUrl>,
    listeners: Vec<TcpListener>,
    profile: Profile,
}

impl<S: StateMachine> Prepared<S> {
    /// Opens or creates the data directory and binds the peer port, without starting raft.
    ///
    /// A joining member waits here until a member of the cluster responds.
    ///
    /// # Errors
    ///
    /// Fails if the options are invalid, the port is in use, or the cluster rejects this member.
    /// Also fails if the data directory is locked, corrupt or owned by another member.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime with I/O and timers enabled.
    pub async fn new(options: Options, metrics: Arc<Metrics>) -> Result<Self, StartError> {
        options.validate()?;
        // Checked before anything is created, so that a mistake leaves no trace.
        if owner(&options.data_dir)?.is_none() {
            match &options.start {
                // A mistyped directory must not bootstrap another cluster.
                Start::Resume | Start::Move { .. } => {
                    return Err(StartError::NothingToResume { data_dir: options.data_dir });
                }
                Start::Enter(_) if options.own_urls.is_none() => return Err(StartError::NoAddress { id: options.id }),
                Start::Bootstrap(members) | Start::Join(members) if urls_of(members, options.id).is_none() => {
                    return Err(StartError::NotListed { id: options.id });
                }
                Start::Enter(_) | Start::Bootstrap(_) | Start::Join(_) => {}
            }
        }
        let lock = Arc::new(lock(&options).await?);
        let data_dir = DataDir {
            disk: Arc::new(RealDisk),
            path: options.data_dir.clone(),
            segment_bytes: options.segment_bytes,
            policy: options.snapshots.clone(),
            metrics: metrics.clone(),
        };
        match data_dir.identity(options.id)? {
            Some(identity) => Prepared::again(options, metrics, lock, data_dir, identity).await,
            None => Prepared::first(options, metrics, lock, &data_dir).await,
        }
    }

    /// Returns the ID of this member, which the cluster may have chosen.
    pub fn id(&self) -> u64 {
        self.options.id
    }

    /// Returns the URLs at which other members reach this one.
    pub fn own_urls(&self) -> &[PeerUrl] {
        &self.own_urls
    }

    /// Sets the name and the client URLs that this member advertises. The default name is
    /// `member-ID`.
    pub fn describe(&mut self, name: String, client_urls: Vec<ClientUrl>) {
        self.profile = Profile { name, client_urls, ..self.profile };
    }

    /// Returns the initial members if the data directory has never taken part in a cluster.
    pub fn first_start(&self) -> Option<&[Member]> {
        self.opened.replay.is_fresh().then_some(&*self.opened.recovered.initial_members)
    }

    async fn again(
        options: Options,
        metrics: Arc<Metrics>,
        lock: Arc<Lock>,
        data_dir: DataDir,
        identity: Identity,
    ) -> Result<Self, StartError> {
        // A long log takes seconds. The process can still be stopped meanwhile.
        let held = lock.clone();
        let recover = move || {
            let recovered = data_dir.recover(identity, now_micros());
            drop(held);
            recovered
        };
        let mut opened: Opened<S> = blocking::run(recover).await?;
        if let Start::Move { from, to } = &options.start {
            opened.replay.relocate(from, to).map_err(|id| StartError::NoNewAddress { id })?;
        }
        if let Some(urls) = &options.own_urls {
            opened.replay.relocate_self(urls).map_err(StartError::OwnUrls)?;
        }
        let members = opened.replay.members_in_log();
        check_cluster(&options, &members, &opened.recovered.initial_members)?;
        let own_urls = urls_of(&members, options.id).or_else(|| urls_of(options.start.members(), options.id));
        // A new member that was killed before it received the log does not find itself there.
        let own_urls = own_urls.or_else(|| options.own_urls.clone()).unwrap_or_default();
        if own_urls.is_empty() && options.listen.is_none() {
            return Err(StartError::NoAddress { id: options.id });
        }
        let listeners = listen(&options, &own_urls, &members).await?;
        let profile = profile(options.id, S::FORMAT);
        Ok(Prepared { options, metrics, lock, opened, members, own_urls, listeners, profile })
    }

    async fn first(
        mut options: Options,
        metrics: Arc<Metrics>,
        lock: Arc<Lock>,
        data_dir: &DataDir,
    ) -> Result<Self, StartError> {
        let listed = options.start.members();
        let own_urls = options.own_urls.clone().or_else(|| urls_of(listed, options.id));
        let own_urls = own_urls.ok_or(StartError::NotListed { id: options.id })?;
        if matches!(options.start, Start::Bootstrap(_)) {
            let separated = |one| listed.iter().find_map(|other| separation(one, other));
            if let Some(reason) = listed.iter().find_map(separated) {
                return Err(StartError::Separated(reason));
            }
        }
        // Nothing is written before the port is bound, so that a port in use leaves no trace.
        let listeners = listen(&options, &own_urls, listed).await?;
        let others = match &options.start {
            Start::Enter(others) => {
                let directory = Directory { directory_id: data_dir.directory_id()?, command_format: S::FORMAT };
                options.id = join::ask_for_id(others, own_urls.clone(), directory).await?;
                Some(others.clone())
            }
            Start::Join(listed) => {
                let others = listed.iter().filter(|member| member.id != options.id);
                Some(others.flat_map(|member| member.urls.clone()).collect())
            }
            Start::Bootstrap(_) | Start::Resume | Start::Move { .. } => None,
        };
        let Introduction { bootstrap_hash, cluster_id, initial_members, members } = match others {
            Some(others) => {
                let own = Member { id: options.id, urls: own_urls.clone() };
                join::find_cluster(&own, &others, S::FORMAT, options.request_timeout).await?
            }
            None => {
                let initial_members = options.start.members().to_vec();
                Introduction {
                    bootstrap_hash: bootstrap_hash(&initial_members),
                    cluster_id: None,
                    members: initial_members.clone(),
                    initial_members,
                }
            }
        };
        let mut opened: Opened<S> =
            data_dir.create(bootstrap_hash, options.id, cluster_id, &initial_members, now_micros())?;
        opened.replay.relocate_self(&own_urls).map_err(StartError::OwnUrls)?;
        info!(data_dir = %options.data_dir.display(), "first start: the data directory is new");
        let profile = profile(options.id, S::FORMAT);
        Ok(Prepared { options, metrics, lock, opened, members, own_urls, listeners, profile })
    }

    /// Starts the tasks. From now on the member takes part in the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot provide a thread or a random number.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime.
    pub fn start(self) -> Result<Replica<S>, StartError> {
        let Prepared { options, metrics, lock, opened, members, own_urls, listeners, profile } = self;
        let process = opened.process(profile);
        let Opened { identity, wal, snapshots, replay, applier, .. } = opened;
        info!(
            id = options.id,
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
        let transport = Transport::start(
            transport::Settings {
                id: options.id,
                bootstrap_hash: identity.bootstrap_hash,
                process: process.clone(),
                cluster_id: replay.cluster_id(),
                replaces: identity.replaces.clone(),
                urls: own_urls.clone(),
                snapshots: Arc::new(Files(snapshots.clone())),
                metrics: metrics.clone(),
            },
            listeners,
            members,
            peer_events_in,
            CancellationToken::new(),
        );
        let settings = node::Settings {
            id: options.id,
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
        let handle = Handle { proposals: proposals_in, leadership, view: applier.view(), own_urls: own_urls.into() };
        let (node, view) = (Node::new(settings, replay, io).run(stop.clone()), applier.view());
        let node = async move {
            let outcome = node.await;
            // Without a cluster ID, the removal notice may have come from an older cluster.
            if matches!(outcome, Err(node::Stopped::Removed)) && view.cluster_id().is_some() {
                record_removal(identity, options.data_dir).await;
            }
            outcome
        };
        let node = tokio::spawn(holding(lock.clone(), node));
        let applier = tokio::spawn(holding(lock, applier.run(commits_out)));
        Ok(Replica { id: options.id, handle, running: tokio::spawn(run(node, applier)), outcome: None, stop })
    }
}

/// Returns a member's default profile.
fn profile(id: u64, command_format: u32) -> Profile {
    Profile { name: format!("member-{id}"), client_urls: Vec::new(), command_format }
}

/// Runs a task and keeps the data directory locked until it has ended.
async fn holding<T>(lock: Arc<Lock>, task: impl Future<Output = T>) -> T {
    let outcome = task.await;
    drop(lock);
    outcome
}

/// Records this member's removal in the data directory, so that a restart detects it even if the
/// other members are gone.
async fn record_removal(identity: Identity, data_dir: PathBuf) {
    let noted = blocking::run(move || identity.record_removal(&RealDisk, &data_dir));
    let why = match timeout(RECORD_REMOVAL_TIMEOUT, noted).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the disk does not respond".to_owned(),
    };
    warn!("the removal is not recorded, so a later start has to ask the other members: {why}");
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

/// Checks that a data directory belongs to the cluster in the options. Their list may be out of
/// date, because the log knows the members. But if they share no address, another cluster is meant,
/// and serving this one instead would be wrong.
fn check_cluster(options: &Options, members: &[Member], initial_members: &[Member]) -> Result<(), StartError> {
    // A new member that was killed before it received the log knows only the initial members, which
    // may all be gone.
    let is_listed = |known: &[Member]| known.iter().any(|member| member.id == options.id);
    let expected = options.start.members();
    if expected.is_empty() || (!is_listed(members) && !is_listed(initial_members)) {
        return Ok(());
    }
    let is_known = |url: &PeerUrl| members.iter().chain(initial_members).any(|member| member.urls.contains(url));
    if expected.iter().flat_map(|member| &member.urls).any(is_known) {
        return Ok(());
    }
    let urls: Vec<String> = members.iter().flat_map(|member| &member.urls).map(ToString::to_string).collect();
    Err(StartError::AnotherCluster { data_dir: options.data_dir.clone(), members: urls.join(",") })
}

fn urls_of(members: &[Member], id: u64) -> Option<Vec<PeerUrl>> {
    members.iter().find(|member| member.id == id).map(|member| member.urls.clone())
}

fn now_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// The snapshot files as the transport sees them.
struct Files(Arc<Snapshots>);

impl SnapshotFiles for Files {
    fn open(&self, index: u64, term: u64) -> io::Result<(u64, Box<dyn io::Read + Send>)> {
        let file = self.0.open_file(index, term).map_err(io::Error::other)?;
        Ok((file.size_bytes(), Box::new(file)))
    }

    fn receive(&self) -> io::Result<Box<dyn SnapshotSink>> {
        Ok(Box::new(Sink(self.0.receive().map_err(io::Error::other)?)))
    }
}

/// An incoming snapshot.
struct Sink(Incoming);

impl SnapshotSink for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write(bytes).map_err(io::Error::other)
    }

    fn finish(self: Box<Self>) -> io::Result<LogPosition> {
        let meta = self.0.finish().map_err(|error| match error {
            wal::Error::IncomingCorrupt { .. } => io::Error::new(io::ErrorKind::InvalidData, error),
            error => io::Error::other(error),
        })?;
        Ok(meta.position())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, url: &str) -> Member {
        Member { id, urls: vec![PeerUrl::parse(url).expect("a URL")] }
    }

    fn options(id: u64, urls: &[&str]) -> Options {
        let members = (1..).zip(urls).map(|(id, url)| member(id, url));
        Options::new(id, Start::Bootstrap(members.collect()), PathBuf::new())
    }

    #[test]
    fn list_without_a_known_member_is_rejected() {
        let initial_members = [member(1, "http://a:1")];
        let members = [member(2, "http://b:1")];
        let is_accepted = |urls| check_cluster(&options(2, urls), &members, &initial_members).is_ok();
        assert!(is_accepted(&["http://a:1", "http://x:1"]), "out of date, but of this cluster");
        assert!(is_accepted(&["http://x:1", "http://b:1"]));
        assert!(is_accepted(&["http://b:1", "http://x:1"]), "member 2 has moved up, as member 1 was removed");
        assert!(!is_accepted(&["http://x:1", "http://y:1"]));
    }

    /// The list has the current members. The directory knows only initial members that are gone.
    #[test]
    fn new_member_killed_early_may_start_again() {
        let initial_members = [member(1, "http://a:1")];
        assert!(
            check_cluster(&options(3, &["http://x:1", "http://b:1", "http://c:1"]), &initial_members, &initial_members)
                .is_ok()
        );
    }
}
