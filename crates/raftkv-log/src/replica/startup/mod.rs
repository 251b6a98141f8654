//! Starts a member with flags that stay the same on the first day and after any accident.
//!
//! [`open`] gathers the facts, and `decision` chooses between resuming, bootstrapping, joining and
//! waiting. Once raft runs, [`Monitor`] continues to compare this member's view with its peers'.

pub mod decision;
pub mod environment;
mod listen;
pub mod monitor;
pub mod survey;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use self::decision::{Blocked, Machine, Step, StoredMember};
use self::environment::Environment;
use self::monitor::Monitor;
use self::survey::Survey;
use super::data_dir::{DataDir, Opened};
use super::options::{StartError, Startup};
use crate::blocking;
use crate::channel::{ChangeFailure, Conflict, Directory, JoinRequest};
use crate::cluster::{Member, PeerUrl, bootstrap_hash};
use crate::discovery::{EmptyDirectory, Report};
use crate::state_machine::StateMachine;
use crate::transport::{Callers, record_caller};

/// How long an empty member listens for former peers. They reconnect at least every 2 s.
const LISTEN_PERIOD: Duration = Duration::from_secs(3);
/// Former peers that a member tracks. Any one of them is enough to block a bootstrap.
const FORMER_PEERS_MAX: usize = 64;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A member that is ready to run raft.
pub struct Started<S> {
    pub opened: Opened<S>,
    /// The members to connect to.
    pub members: Vec<Member>,
    pub own_urls: Vec<PeerUrl>,
    pub monitor: Monitor,
}

/// Opens or creates the data directory. Waits for as long as starting would be unsafe.
pub async fn open<S: StateMachine>(
    flags: &Startup,
    data_dir: &DataDir,
    environment: &impl Environment,
) -> Result<Started<S>, StartError> {
    environment.trust_hosts(&[]);
    let mut opener = Opener { flags, data_dir, environment, boot: environment.now_micros(), retry: Retry::new() };
    let (mut opened, members, own_urls) = match opener.load().await? {
        Some(opened) => opener.resume(opened).await?,
        None => opener.create().await?,
    };
    opened.replay.advertise(&own_urls).map_err(StartError::OwnUrls)?;
    let bootstrapped_alone = opened.recovered.initial_members.len() == 1 && opened.identity.cluster_id.is_none();
    // A restored member invites the hosts of its join URLs. The cluster's first machine has no
    // seeds, so it would otherwise bootstrap a second cluster.
    let join = flags.join.iter().flatten().filter(|url| opened.is_restored() && !url.is_loopback());
    let invitations = join.map(|url| url.with_port(own_urls[0].port())).collect();
    let monitor = Monitor { seeds: flags.seeds(), data_dir: data_dir.clone(), bootstrapped_alone, invitations };
    Ok(Started { opened, members, own_urls, monitor })
}

/// Listens at a stopped member's peer port for 3 s, and returns the URLs of the members of any
/// established cluster that have tried to connect.
///
/// # Errors
///
/// Fails if the port cannot be bound, or if the TLS handshake with a caller fails.
pub async fn listen_for_callers(port: u16, tls: &raftkv_net::Tls) -> Result<BTreeSet<PeerUrl>, ListenError> {
    let listener = raftkv_net::bind_all(port).await.map_err(ListenError::Bind)?;
    let (callers, mut connections) = (Callers::default(), JoinSet::new());
    let mut end = pin!(sleep(LISTEN_PERIOD));
    loop {
        tokio::select! {
            biased;
            () = &mut end => return Ok(callers.take()),
            Ok((stream, from)) = listener.accept() => {
                let (tls, callers) = (tls.clone(), callers.clone());
                connections.spawn(async move {
                    let connection = tls.accept_member(stream).await;
                    record_caller(connection.map_err(|cause| ListenError::Handshake { from, cause })?, callers).await;
                    Ok(())
                });
            }
            Some(served) = connections.join_next() => served.expect("a connection does not panic")?,
        }
    }
}

/// Why [`listen_for_callers`] cannot tell which members are running.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The port is not available.
    #[error(transparent)]
    Bind(io::Error),
    /// A caller uses TLS, but the handshake failed.
    #[error("the TLS handshake with a caller from {} failed: {cause}", from.ip().to_canonical())]
    Handshake {
        /// The caller's address.
        from: SocketAddr,
        /// Why the handshake failed.
        cause: io::Error,
    },
}

/// An open directory, the members to connect to, and this member's URLs.
type OpenedMember<S> = (Opened<S>, Vec<Member>, Vec<PeerUrl>);

struct Opener<'a, E> {
    flags: &'a Startup,
    data_dir: &'a DataDir,
    environment: &'a E,
    /// The lowest boot number that this process may use.
    boot: u64,
    retry: Retry,
}

impl<E: Environment> Opener<'_, E> {
    /// Reads the data directory. Returns `None` if it has never taken part in a cluster.
    async fn load<S: StateMachine>(&mut self) -> Result<Option<Opened<S>>, StartError> {
        let Some(identity) = self.data_dir.identity()? else { return Ok(None) };
        // Loading can take long. An empty peer must not mistake this member for one that is down.
        if !self.flags.members.is_empty()
            && let Ok(own) = self.flags.identify(&self.machine(&[]).await)
            && let Err(error) = self.environment.listen(&own.urls, Report::Loading).await
        {
            debug!(%error, "cannot listen at the listed address; the log may have another one");
        }
        let (data_dir, boot) = (self.data_dir.clone(), self.boot);
        let opened: Opened<S> = blocking::run(move || data_dir.recover(identity, boot)).await?;
        if !opened.replay.is_fresh() || !opened.snapshots.list()?.is_empty() {
            return Ok(Some(opened));
        }
        // The log has no vote and no entry, and the decision that created it may be outdated.
        self.boot = opened.recovered.boot;
        self.data_dir.discard_unused_log(opened)?;
        Ok(None)
    }

    async fn resume<S>(&mut self, opened: Opened<S>) -> Result<OpenedMember<S>, StartError> {
        let (id, initial_members) = (opened.identity.member, opened.recovered.initial_members.clone());
        let is_restored = opened.is_restored();
        let known = StoredMember { id, is_restored, initial_members, members: opened.replay.members_in_log() };
        self.environment.trust_hosts(&known.members);
        let logged = known.members.iter().find(|member| member.id == id).map_or(&[][..], |own| &own.urls);
        let own_urls = loop {
            match self.flags.resume(&known, &self.machine(logged).await) {
                Ok(urls) => break urls,
                Err(blocked) => self.retry.after(blocked).await?,
            }
        };
        self.environment.listen(&own_urls, Report::Loading).await?;
        Ok((opened, known.members, own_urls))
    }

    async fn create<S: StateMachine>(&mut self) -> Result<OpenedMember<S>, StartError> {
        let Opener { flags, data_dir, environment, .. } = *self;
        let own = loop {
            match flags.identify(&self.machine(&[]).await) {
                Ok(own) => break own,
                Err(blocked) => self.retry.after(blocked).await?,
            }
        };
        // Nothing is written before the port is bound, so that a port conflict leaves no files.
        environment.listen(&own.urls, Report::Loading).await?;
        let (listening_since, mut former_peers) = (Instant::now(), BTreeSet::new());
        let mut identity = data_dir.provisional_identity(None)?;
        loop {
            let has_listened = listening_since.elapsed() >= LISTEN_PERIOD;
            let capacity = FORMER_PEERS_MAX - former_peers.len();
            former_peers.extend(environment.take_callers().into_iter().take(capacity));
            let directory = EmptyDirectory {
                directory_id: identity.directory_id,
                listed: flags.members.clone(),
                has_seen_cluster: identity.cluster_id.is_some(),
                former_peers: former_peers.iter().cloned().collect(),
            };
            environment.listen(&own.urls, Report::Empty(directory.clone())).await?;
            let urls = former_peers.iter().cloned().chain(flags.seeds()).collect();
            let survey = Survey::take(urls, &own.urls, |url| environment.clone().discover(url)).await;
            environment.trust_hosts(&Vec::from_iter(survey.views().flat_map(|(_, view)| view.members.clone())));
            if let Some(cluster_id) = survey.views().find_map(|(_, view)| view.cluster_id) {
                identity = data_dir.provisional_identity(Some(cluster_id))?;
            }
            let blocked = match flags.decide(&own, &directory, S::FORMAT, &Survey { has_listened, ..survey }) {
                Ok(Step::Create { id, cluster_id, initial_members, members }) => {
                    let hash = bootstrap_hash(&initial_members);
                    let opened = data_dir.create(hash, id, cluster_id, &initial_members, self.boot)?;
                    let action =
                        if cluster_id.is_some() { "joined an existing cluster" } else { "bootstrapping a new cluster" };
                    info!(id, data_dir = %data_dir.path.display(), "first start: {action}");
                    return Ok((opened, members, own.urls));
                }
                Ok(Step::Join { url, member }) => {
                    let directory = Directory { directory_id: identity.directory_id, command_format: S::FORMAT };
                    self.join(url, &member, directory).await
                }
                Err(blocked) => blocked,
            };
            self.retry.after(blocked).await?;
        }
    }

    /// Requests a member ID. Returns `Wait` even on success: the next survey finds the ID, so a
    /// lost response needs no special handling.
    async fn join(&self, url: PeerUrl, own: &Member, directory: Directory) -> Blocked {
        let request =
            JoinRequest { id: own.id, urls: own.urls.clone(), stays_learner: false, directory: Some(directory) };
        Blocked::Wait(match self.environment.join(&url, &request).await {
            Ok(Ok(id)) => format!("joining the cluster as member {id}"),
            Ok(Err(failure @ ChangeFailure::Invalid(_))) => return StartError::JoinRejected { url, failure }.into(),
            Ok(Err(ChangeFailure::Conflict(Conflict::AddressInUse { url, id }))) => {
                format!("{url} is the address of member {id}, which the leader will replace once it has been silent")
            }
            Ok(Err(failure)) => format!("cannot join through {url} yet: {failure}"),
            Err(error) => error.to_string(),
        })
    }

    /// Looks up the URLs in the flags, and this member's URLs in the log.
    async fn machine(&self, logged: &[PeerUrl]) -> Machine {
        let Startup { members, advertise, join, .. } = self.flags;
        let urls = members.iter().flat_map(|entry| &entry.urls).chain(advertise.iter().flatten()).chain(logged);
        self.environment.machine(urls.cloned().collect(), join.as_deref().unwrap_or_default()).await
    }
}

/// Paces the attempts to start, and logs why the member waits.
struct Retry {
    delay: Duration,
    reason: String,
    logged_at: Instant,
}

impl Retry {
    fn new() -> Self {
        Retry { delay: RETRY_DELAY_MIN, reason: String::new(), logged_at: Instant::now() }
    }

    /// Waits until the next attempt is due, or fails if none can succeed.
    async fn after(&mut self, blocked: Blocked) -> Result<(), StartError> {
        match blocked {
            Blocked::Fail(error) => return Err(error),
            Blocked::Wait(reason) if reason != self.reason => {
                info!("waiting to start: {reason}");
                (self.reason, self.logged_at) = (reason, Instant::now());
            }
            Blocked::Wait(reason) if self.logged_at.elapsed() >= LOG_INTERVAL => {
                warn!("still waiting to start: {reason}");
                self.logged_at = Instant::now();
            }
            Blocked::Wait(_) => {}
        }
        sleep(self.delay).await;
        self.delay = (2 * self.delay).min(RETRY_DELAY_MAX);
        Ok(())
    }
}
