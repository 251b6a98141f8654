//! Starts a member. The same flags work for a bootstrap, a restart and a lost disk.
//!
//! [`open`] gathers the facts, `address` chooses this member's URLs, and `decision` chooses between
//! bootstrapping, joining, setting unsafe files aside, and waiting. Once raft runs, [`Monitor`]
//! continues to compare this member's view with its peers'.
//!
//! A *survey* asks the peers whether they are empty, loading or running. It begins with the
//! *seeds*, the URLs in the flags, and the *former peers*, members of an existing cluster that have
//! dialed this address. A member whose directory is marked as unsafe may *heal*: it sets its files
//! aside, and joins under a new ID.

pub mod address;
pub mod decision;
pub mod environment;
mod listen;
mod listen_rule;
pub mod monitor;
mod own_network;
pub mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use raftkv_base::message::quote;
use raftkv_base::{Backoff, blocking};
use raftkv_channels::{ChangeFailure, Conflict, JoinRequest, JoinerDirectory};
use raftkv_cluster::discovery::{ClusterView, EmptyDirectory, Report};
use raftkv_cluster::settings::MemberSettings;
use raftkv_cluster::{Member, PeerUrl, bootstrap_hash};
use raftkv_transport::{InboundPeers, find_duplicate, record_inbound_peer};
use raftkv_wal as wal;
use raftkv_wal::identity::DirectoryIdentity;
use raftkv_wal::mark::{DirectoryOperation, Marked, Remedy};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use self::address::{Machine, StoredMember};
use self::decision::{Blocked, StartupStep, UnsafeDirectory, WaitsFor};
use self::environment::Environment;
pub use self::listen::local_urls;
use self::monitor::{DirectoryOrigin, Monitor};
pub use self::own_network::OtherMembers;
use self::survey::Survey;
use crate::data_dir::{DataDir, FormerMember, Opened, SET_ASIDE};
use crate::options::{StartError, Startup};
use crate::state_machine::StateMachine;

/// Maximum number of former peers that a member tracks. Any one of them is enough to block a
/// bootstrap.
const FORMER_PEERS_MAX: usize = 64;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A member that is ready to run raft.
pub struct Started<S> {
    pub opened: Opened<S>,
    /// The members to connect to.
    pub members: Vec<Member>,
    pub own_urls: Vec<PeerUrl>,
    pub monitor: Monitor,
    /// Whether the directory had data, as opposed to a bootstrap, a join or healing.
    pub has_resumed: bool,
    /// The shared settings that were in effect just before this member joined, if it has joined now.
    pub settings_before_join: Option<BTreeMap<String, u64>>,
}

/// Opens or creates the data directory. Waits for as long as starting would be unsafe.
pub async fn open<S: StateMachine>(
    flags: &Startup,
    settings: &MemberSettings,
    data_dir: &DataDir,
    environment: &impl Environment,
) -> Result<Started<S>, StartError> {
    environment.trust_hosts(&[]);
    let mut opener = Opener::new(flags, settings, data_dir, environment);
    let OpenedMember { mut opened, members, own_urls, has_resumed } = match opener.open::<S>().await {
        Ok(opened) => opened,
        Err(error) => {
            if let Some(mark) = error.mark() {
                data_dir.mark(mark, error.to_string()).await;
            }
            return Err(error);
        }
    };
    opened.replay.advertise(&own_urls).map_err(StartError::OwnUrls)?;

    let monitor = new_monitor(flags, &opened, &own_urls);
    Ok(Started { opened, members, own_urls, monitor, has_resumed, settings_before_join: opener.settings_before_join })
}

/// Returns the monitor that continues discovery once the member runs.
fn new_monitor<S: StateMachine>(flags: &Startup, opened: &Opened<S>, own_urls: &[PeerUrl]) -> Monitor {
    let mut invitations = Vec::new();
    let mut expected = Vec::new();
    let origin = if opened.is_restored() {
        // A restored member invites the hosts of its join URLs. The cluster's first machine has no
        // seeds, so it would otherwise bootstrap a second cluster.
        let remote_urls = flags.join.iter().flatten().filter(|url| !url.is_loopback());
        invitations.extend(remote_urls.map(|url| url.with_port(own_urls[0].port())));
        expected = flags.expected_members(opened.replay.former_members(), own_urls);
        DirectoryOrigin::Restored { replaces: opened.identity.replaces.clone() }
    } else if opened.recovered.initial_members.len() == 1 && opened.identity.cluster_id.is_none() {
        DirectoryOrigin::BootstrappedAlone
    } else {
        DirectoryOrigin::Cluster
    };

    Monitor { seeds: flags.seeds(), origin, invitations, expected, trusts_former_members: flags.replaces_etcd }
}

/// Listens at a stopped member's peer port for 3 s, and returns the URLs of the members of any
/// established cluster that have tried to connect.
///
/// # Errors
///
/// Fails if the port cannot be bound, or if the TLS handshake with a peer fails.
pub async fn listen_for_peers(port: u16, tls: &raftkv_net::Tls) -> Result<BTreeSet<PeerUrl>, ListenError> {
    let listener = raftkv_net::bind_all(port).await.map_err(ListenError::Bind)?;
    let inbound_peers = InboundPeers::default();
    let mut connections = JoinSet::new();
    let mut end = pin!(sleep(environment::LISTEN_PERIOD));
    loop {
        tokio::select! {
            biased;
            () = &mut end => return Ok(inbound_peers.take()),
            Ok((stream, from)) = listener.accept() => {
                let tls = tls.clone();
                let inbound_peers = inbound_peers.clone();
                connections.spawn(async move {
                    let accepted = tls.accept_member(stream).await;
                    let connection = accepted.map_err(|cause| ListenError::Handshake { from, cause })?;
                    record_inbound_peer(connection, inbound_peers).await;
                    Ok(())
                });
            }
            Some(served) = connections.join_next() => served.expect("a connection does not panic")?,
        }
    }
}

/// Why [`listen_for_peers`] cannot tell which members are running.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The port is not available.
    #[error(transparent)]
    Bind(io::Error),
    /// A peer uses TLS, but the handshake failed.
    #[error("the TLS handshake with a peer from {} failed: {cause}", from.ip().to_canonical())]
    Handshake {
        /// The peer's address.
        from: SocketAddr,
        /// Why the handshake failed.
        cause: io::Error,
    },
}

/// The result of [`Opener::open`]. The fields are those of [`Started`].
struct OpenedMember<S> {
    opened: Opened<S>,
    members: Vec<Member>,
    own_urls: Vec<PeerUrl>,
    has_resumed: bool,
}

/// The state of one start, which lasts across its attempts.
struct Opener<'a, E> {
    flags: &'a Startup,
    settings: &'a MemberSettings,
    /// The cluster-wide limits that this member would lower because it has less memory. They are
    /// stored so that the same warning is not logged again.
    reductions: Vec<String>,
    /// The settings in the first report that let this member join. A later report may lack those of
    /// the member that it replaces.
    settings_before_join: Option<BTreeMap<String, u64>>,
    data_dir: &'a DataDir,
    environment: &'a E,
    /// The lowest boot number that this process may use.
    boot: u64,
    /// The start of the first survey. Inbound peers have been recorded since then.
    listening_since: Option<Instant>,
    former_peers: BTreeSet<PeerUrl>,
    /// What the old files of a healing member say about it. Empty for any other member.
    healing: FormerMember,
    retry: StartupRetry,
}

impl<'a, E: Environment> Opener<'a, E> {
    fn new(flags: &'a Startup, settings: &'a MemberSettings, data_dir: &'a DataDir, environment: &'a E) -> Self {
        let boot = environment.now_micros();
        let former_peers = BTreeSet::new();
        Opener {
            flags,
            settings,
            reductions: Vec::new(),
            settings_before_join: None,
            data_dir,
            environment,
            boot,
            listening_since: None,
            former_peers,
            healing: FormerMember::default(),
            retry: StartupRetry::new(),
        }
    }

    async fn open<S: StateMachine>(&mut self) -> Result<OpenedMember<S>, StartError> {
        if let Some(marked) = self.data_dir.marked()? {
            match marked.mark.remedy() {
                Remedy::Heal => self.set_aside::<S>(marked).await?,
                Remedy::Finish(DirectoryOperation::SetAside) => self.data_dir.set_aside()?,
                Remedy::Finish(DirectoryOperation::Restore | DirectoryOperation::Recovery) | Remedy::MoveAside => {
                    return Err(wal::Error::Marked(marked).into());
                }
            }
        }
        match self.load().await? {
            Some(opened) => self.resume(opened).await,
            None => self.create().await,
        }
    }

    /// Replays the log, and reports that to the peers meanwhile. Returns `None` if the directory
    /// has never taken part in a cluster, and discards its unused log.
    async fn load<S: StateMachine>(&mut self) -> Result<Option<Opened<S>>, StartError> {
        let Some(identity) = self.data_dir.identity()? else { return Ok(None) };
        // Loading can take long. An empty peer must not mistake this member for one that is down.
        let report = Report::Loading { directory_id: identity.directory_id, boot: self.boot };
        if !self.flags.members.is_empty()
            && let Ok(own) = self.flags.identify(&self.machine(&[]).await)
            && self.environment.find_network(&own.urls, &OtherMembers::default()).await.is_ok()
            && let Err(error) = self.environment.listen(&own.urls, report).await
        {
            debug!(%error, "cannot listen at the listed address; the log may have another one");
        }

        let data_dir = self.data_dir.clone();
        let boot = self.boot;
        let opened: Opened<S> = blocking::run(move || data_dir.recover(identity, boot)).await?;
        if !opened.replay.is_fresh() || !opened.snapshots.list()?.is_empty() {
            return Ok(Some(opened));
        }

        // The log has no vote and no entry, and the decision that created it may be outdated.
        self.boot = opened.recovered.boot;
        self.data_dir.discard_unused_log(opened)?;
        Ok(None)
    }

    /// Continues as the member that owns the directory: chooses its URLs, and checks that starting
    /// is safe.
    async fn resume<S: StateMachine>(&mut self, opened: Opened<S>) -> Result<OpenedMember<S>, StartError> {
        let Opener { flags, environment, .. } = *self;
        let DirectoryIdentity { member: id, directory_id, .. } = opened.identity.clone();
        let boot = opened.recovered.boot;
        let is_restored = opened.is_restored();
        let initial_members = opened.recovered.initial_members.clone();
        let known = StoredMember { id, is_restored, initial_members, members: opened.replay.members_in_log() };
        environment.trust_hosts(&known.members);

        let logged = known.members.iter().find(|member| member.id == id).map_or(&[][..], |own| &own.urls);
        let own_urls = loop {
            match flags.urls_on_resume(&known, &self.machine(logged).await) {
                Ok(urls) => break urls,
                Err(blocked) => self.wait(blocked).await?,
            }
        };
        let others = OtherMembers::of(id, &known.members, &opened.replay.meta().voters);
        while let Err(why) = environment.find_network(&own_urls, &others).await {
            // The running member keeps trying. A restored one must first be reachable, because that
            // is how it finds its old cluster.
            if !known.is_restored_alone() {
                break;
            }
            self.wait(Blocked::Wait(WaitsFor::Address, why)).await?;
        }
        environment.listen(&own_urls, Report::Loading { directory_id, boot }).await?;

        // At a new address, this directory may be a copy whose original still runs. That is
        // harmless only for a single node, which has no peers to confuse the two.
        if own_urls != logged
            && known.members.len() > 1
            && let Some(url) = find_duplicate(logged, directory_id, boot, |url| environment.clone().discover(url)).await
        {
            return Err(StartError::Copy { id, url });
        }
        if known.is_restored_alone() {
            let expected = flags.expected_members(opened.replay.former_members(), &own_urls);
            self.wait_until_restored_may_serve(&known.members, &expected, &own_urls).await?;
        } else if known.members.len() == 1 && known.initial_members.len() == 1 && !flags.is_single() {
            // This member has a cluster of its own, but its flags now name other machines.
            let cluster_id = opened.replay.cluster_id();
            let own = ClusterView { cluster_id, initial_members: known.initial_members, ..ClusterView::default() };
            flags.check_growth(&own, &self.survey(flags.seeds(), &own_urls).await)?;
        }
        // If this start would lower a cluster-wide limit, check that the data still fits. The other
        // members have not seen the new settings yet, so refusing to start does not affect them.
        if let Some(local) = opened.requirements_if_lowered(self.settings) {
            let urls = known.members.iter().flat_map(|member| member.urls.clone()).collect();
            let survey = environment.survey(urls, &own_urls).await;
            // The data may have grown or shrunk while this member was down.
            let newer = survey.newest_view(opened.replay.cluster_id(), opened.replay.applied());
            newer.map_or(&local, |view| &view.requirements).check_restart(self.settings)?;
        }
        Ok(OpenedMember { opened, members: known.members, own_urls, has_resumed: true })
    }

    /// Waits until a member that was restored from a backup finds no sign that its old cluster
    /// still works. `members` come from its log. The `expected` ones extend the list in the flags.
    async fn wait_until_restored_may_serve(
        &mut self,
        members: &[Member],
        expected: &[Member],
        own_urls: &[PeerUrl],
    ) -> Result<(), StartError> {
        let Opener { flags, environment, .. } = *self;
        environment.trust_hosts(&[members, expected].concat());
        let flags = Startup { members: [&flags.members[..], expected].concat(), ..flags.clone() };
        while let Err(blocked) = flags.check_restored(own_urls, &self.survey(flags.seeds(), own_urls).await) {
            self.wait(blocked).await?;
        }
        Ok(())
    }

    /// Sets the files of a corrupt, rolled-back or replaced member aside, once it can rejoin.
    async fn set_aside<S: StateMachine>(&mut self, marked: Marked) -> Result<(), StartError> {
        let Opener { flags, data_dir, .. } = *self;
        self.read_former_member::<S>(data_dir.clone()).await?;
        let FormerMember { directory_id, cluster_id, .. } = self.healing;
        let mut old = UnsafeDirectory { marked, directory_id, cluster_id, listed_by: None, obstacle: None };
        let mut last_own = None;
        loop {
            let own = self.identify(&mut last_own).await?;
            // The empty directory has no ID yet. The boot number stands in for it, so that this
            // process recognizes its own report in the survey.
            let temporary_id = self.boot;
            let has_seen_cluster = true;
            let (directory, survey) = self.survey_as_empty(&own, temporary_id, has_seen_cluster).await?;
            old.obstacle = data_dir.set_aside_obstacle(old.marked.mark)?;
            match flags.check_healing(&own, &old, &directory, S::newest_format(), &survey) {
                Ok(()) => {
                    self.check_memory(&directory, &survey)?;
                    break;
                }
                Err(blocked) => self.wait(blocked).await?,
            }
            if let Some(cluster_id) = flags.listing_cluster(&own, &old, &directory, &survey) {
                old.listed_by = Some(cluster_id);
            }
        }

        data_dir.rename_set_aside(self.boot)?;
        Ok(data_dir.set_aside()?)
    }

    /// Adds the peers in the `old` files to all later surveys. The flags may name only machines
    /// that are gone, and no peer dials a replaced member.
    async fn read_former_member<S: StateMachine>(&mut self, old: DataDir) -> Result<(), wal::Error> {
        self.healing = blocking::run(move || old.former_member::<S>()).await?;
        self.environment.trust_hosts(&self.healing.peers);
        Ok(())
    }

    /// Surveys the peers until an empty directory can bootstrap or join a cluster, and creates its
    /// log.
    async fn create<S: StateMachine>(&mut self) -> Result<OpenedMember<S>, StartError> {
        let Opener { flags, data_dir, environment, .. } = *self;
        let mut last_own = None;
        // Nothing is written before the port is bound, so that a port conflict leaves no files.
        // Until then the directory has no ID, so the report has zeros as placeholders.
        let loading = Report::Loading { directory_id: 0, boot: 0 };
        let own = self.identify(&mut last_own).await?;
        environment.listen(&own.urls, loading).await?;

        let mut identity = data_dir.provisional_identity(None)?;
        let mut has_seen_cluster =
            self.flags.has_seen_cluster || identity.cluster_id.is_some() || data_dir.has_set_aside()?;
        // The member may have restarted between setting its files aside and joining.
        if self.healing.cluster_id.is_none() && data_dir.has_set_aside()? {
            self.read_former_member::<S>(DataDir { path: data_dir.path.join(SET_ASIDE), ..data_dir.clone() }).await?;
        }

        loop {
            let own = self.identify(&mut last_own).await?;
            let directory_id = identity.directory_id;
            let (directory, survey) = self.survey_as_empty(&own, directory_id, has_seen_cluster).await?;
            // A temporary member loses its data when it stops. A durable cluster would keep it as a
            // dead voter, and could lose its quorum for good.
            if data_dir.disk.is_temporary()
                && let Some((url, _)) = survey.views().find(|(_, view)| !view.is_temporary)
            {
                return Err(StartError::DurableCluster { url: url.clone() });
            }

            for view in survey.views().map(|(_, view)| view).filter(|view| view.cluster_id.is_some()) {
                has_seen_cluster = true;
                // Record only this member's own cluster on disk. A cluster at a mistyped URL must
                // not block the bootstrap once the list is corrected.
                if identity.cluster_id.is_none() && flags.belongs_to(&own, directory_id, view, &survey) {
                    identity = data_dir.provisional_identity(view.cluster_id)?;
                }
            }

            let step = flags.decide(&own, &directory, S::newest_format(), &survey);
            if step.is_ok() {
                self.check_memory(&directory, &survey)?;
                if let Ok(Some((_, newest))) = flags.find_cluster(&directory, &survey) {
                    self.settings_before_join.get_or_insert_with(|| newest.requirements.values.clone());
                }
            }
            let blocked = match step {
                Ok(StartupStep::Create { id, cluster_id, initial_members, members }) => {
                    let hash = bootstrap_hash(&initial_members);
                    let opened = data_dir.create(hash, id, cluster_id, &initial_members, self.boot)?;
                    let action =
                        if cluster_id.is_some() { "joined an existing cluster" } else { "bootstrapping a new cluster" };
                    info!("first start: {action}");
                    return Ok(OpenedMember { opened, members, own_urls: own.urls, has_resumed: false });
                }
                Ok(StartupStep::Join { url, member: Member { id, urls }, replaces }) => {
                    let directory = Some(JoinerDirectory { directory_id, command_format: S::newest_format() });
                    self.join(url, &JoinRequest { id, urls, stays_learner: false, directory, replaces }).await
                }
                Err(blocked) => blocked,
            };
            self.wait(blocked).await?;
        }
    }

    /// Fails if this member is too small for the cluster's data, and warns if it would lower a
    /// limit.
    fn check_memory(&mut self, directory: &EmptyDirectory, survey: &Survey) -> Result<(), StartError> {
        let Ok(Some((_, newest))) = self.flags.find_cluster(directory, survey) else { return Ok(()) };
        newest.requirements.check(self.settings)?;
        let reductions = newest.requirements.reductions(self.settings);
        if !reductions.is_empty() && reductions != self.reductions {
            let limits = reductions.join(", and ");
            warn!("this member has less memory than the voters; once promoted, it will lower the cluster's {limits}");
        }
        self.reductions = reductions;
        Ok(())
    }

    /// Returns this member according to the flags, and stores it in `last`.
    ///
    /// With a member list, each call looks the entry up again, because DNS may have been stale.
    /// Without one, later calls return `last`, so that the member keeps the port that it has bound.
    ///
    /// This waits for a listen address, because a member that no former peer can reach might
    /// bootstrap a second cluster.
    async fn identify(&mut self, last: &mut Option<Member>) -> Result<Member, StartError> {
        let others = OtherMembers { voters: self.healing.peers.clone(), learners: Vec::new() };
        loop {
            let identified = match last {
                Some(own) if self.flags.members.is_empty() => Ok(own.clone()),
                _ => self.flags.identify(&self.machine(&[]).await),
            };
            let blocked = match identified {
                Ok(own) => match self.environment.find_network(&own.urls, &others).await {
                    Ok(()) => return Ok(last.insert(own).clone()),
                    Err(why) => Blocked::Wait(WaitsFor::Address, why),
                },
                Err(blocked) => blocked,
            };
            self.wait(blocked).await?;
        }
    }

    /// Reports an empty directory to the peers, and collects their reports.
    async fn survey_as_empty(
        &mut self,
        own: &Member,
        directory_id: u64,
        has_seen_cluster: bool,
    ) -> Result<(EmptyDirectory, Survey), StartError> {
        let listed = self.flags.members.clone();
        let former_peers = self.collect_former_peers();
        let may_bootstrap = self.flags.join.is_none() && !has_seen_cluster;
        let obstacle = if may_bootstrap { self.environment.bootstrap_obstacle() } else { None };
        let forbids_bootstrap = obstacle.is_some();
        let directory = EmptyDirectory { directory_id, listed, has_seen_cluster, former_peers, forbids_bootstrap };
        self.environment.listen(&own.urls, Report::Empty(directory.clone())).await?;
        let survey = self.survey(self.flags.seeds(), &own.urls).await;
        let reported = survey.views().flat_map(|(_, view)| &view.members);
        self.environment.trust_hosts(&Vec::from_iter(reported.chain(&self.healing.peers).cloned()));

        // More peers may have connected since the report.
        let former_peers = self.former_peers.iter().cloned().collect();
        Ok((EmptyDirectory { former_peers, ..directory }, Survey { obstacle, ..survey }))
    }

    /// Collects the reports of the seeds, the former peers, and the peers in a healing member's
    /// log.
    async fn survey(&mut self, seeds: Vec<PeerUrl>, own_urls: &[PeerUrl]) -> Survey {
        let listened = self.listening_since.get_or_insert_with(Instant::now).elapsed();
        let has_listened = listened >= self.environment.listen_period();
        let mut urls = BTreeSet::from_iter(self.collect_former_peers());
        urls.extend(seeds);
        urls.extend(self.healing.peers.iter().flat_map(|peer| peer.urls.clone()));
        let survey = self.environment.survey(urls, own_urls).await;
        Survey { has_listened, former_cluster: self.healing.cluster_id, ..survey }
    }

    /// Returns the members of established clusters that have tried to connect to this process.
    fn collect_former_peers(&mut self) -> Vec<PeerUrl> {
        let capacity = FORMER_PEERS_MAX - self.former_peers.len();
        self.former_peers.extend(self.environment.take_inbound_peers().into_iter().take(capacity));
        self.former_peers.iter().cloned().collect()
    }

    /// Requests a member ID. Returns `Wait` even on success: the next survey finds the ID, so a
    /// lost response needs no special handling.
    async fn join(&self, url: PeerUrl, request: &JoinRequest) -> Blocked {
        let message = match self.environment.join(&url, request).await {
            Ok(Ok(id)) => {
                if let Some(old) = request.replaces {
                    let data_dir = self.data_dir.path.display();
                    warn!(
                        %data_dir,
                        "this machine no longer has the data of member {old}, so member {id} replaces member {old}"
                    );
                } else if let Some(wanted) = self.flags.id.filter(|wanted| *wanted != id) {
                    warn!(
                        "this member gets the ID {id}, because {wanted} is already taken. If member {wanted} was added \
                         with a wrong peer URL, remove it"
                    );
                }
                format!("joining the cluster as member {id}")
            }
            Ok(Err(failure @ ChangeFailure::Invalid(_))) => return StartError::JoinRejected { url, failure }.into(),
            Ok(Err(ChangeFailure::Conflict(Conflict::AddressInUse { url, id }))) => {
                format!(
                    "{url} is the address of member {id}, which the leader will replace once it finds that member \
                     unreachable"
                )
            }
            Ok(Err(ChangeFailure::Conflict(conflict @ Conflict::NotAdded))) => {
                let url = quote(request.urls[0].to_url(self.environment.uses_tls()));
                let why = format!(
                    "{conflict}; to admit it, run `raftkv member add {url} --user root` on a member's machine, or \
                     elsewhere with a member's client URL in --endpoints"
                );
                return Blocked::Wait(WaitsFor::Operator, why);
            }
            // Clients see the message, and must not take this outcome for that of their own write.
            Ok(Err(ChangeFailure::Unknown)) => format!("the request to join through {url} has timed out"),
            Ok(Err(failure)) => format!("cannot join through {url} yet: {failure}"),
            Err(error) => error.to_string(),
        };
        Blocked::Wait(WaitsFor::Leader, message)
    }

    /// Waits until the next attempt is due, or fails if none can succeed.
    async fn wait(&mut self, blocked: Blocked) -> Result<(), StartError> {
        match blocked {
            Blocked::Fail(error) => Err(error),
            Blocked::Wait(what, reason) => {
                self.environment.record_wait(what, &reason);
                self.retry.after(reason).await;
                Ok(())
            }
        }
    }

    /// Looks up the URLs in the flags, and this member's URLs in the log.
    async fn machine(&self, logged: &[PeerUrl]) -> Machine {
        let Startup { members, advertise, join, .. } = self.flags;
        let urls = members.iter().flat_map(|entry| &entry.urls).chain(advertise.iter().flatten()).chain(logged);
        self.environment.machine(urls.cloned().collect(), join.as_deref().unwrap_or_default()).await
    }
}

/// Paces the attempts to start, and logs why the member waits.
struct StartupRetry {
    backoff: Backoff,
    reason: String,
    logged_at: Instant,
}

impl StartupRetry {
    fn new() -> Self {
        StartupRetry { backoff: BACKOFF, reason: String::new(), logged_at: Instant::now() }
    }

    async fn after(&mut self, reason: String) {
        if reason != self.reason {
            info!("waiting to start: {reason}");
            self.reason = reason;
            self.logged_at = Instant::now();
        } else if self.logged_at.elapsed() >= LOG_INTERVAL {
            warn!("still waiting to start: {reason}");
            self.logged_at = Instant::now();
        }
        sleep(self.backoff.next_delay()).await;
    }
}
