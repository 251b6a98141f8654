//! Starts the server: connects the log, the service and the client port.
//!
//! At a stop, the server takes no new requests, finishes those in flight, hands over its leadership
//! and syncs the log.

mod bind;
mod describe;
mod first_start;
mod join;
pub(crate) mod plan;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use raftkv_log::cluster::PeerUrl;
use raftkv_log::node::{self, Policy};
use raftkv_log::replica::{self, Options, Prepared, Replica, StartError};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::system::{sysinfo, uname};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::first_start::FirstStart;
use self::plan::Plan;
use crate::api::http::{Api, Limits};
use crate::api::{port, redis};
use crate::config::{Config, HISTORY_BYTES_DEFAULT, Join, NotAnInitialMember};
use crate::logs;
use crate::metrics::Metrics;
use crate::origin::OriginPolicy;
use raftkv_kv::Service;
use raftkv_kv::store::State;

/// Time for the last answers to reach their clients at a stop, in addition to the request time-out.
const GRACE: Duration = Duration::from_secs(1);

/// Why a server did not start, or ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    NotAnInitialMember(#[from] NotAnInitialMember),
    #[error(
        "--id {0} cannot be used with --join URL, because the cluster chooses the ID; leave --id away, or give --join \
         without a URL"
    )]
    ChosenId(u64),
    #[error(
        "{} has the data of a cluster that this machine has founded, so --join {url} has no effect; give a new --data-dir \
         to join another cluster, or leave --join away", data_dir.display()
    )]
    OwnCluster { data_dir: PathBuf, url: PeerUrl },
    #[error("{error}{}", hint(error))]
    Start { error: StartError },
    #[error("{flag} {address} cannot be bound: {source}")]
    Bind { flag: &'static str, address: String, source: io::Error },
    #[error(transparent)]
    Stopped(#[from] Arc<replica::Stopped>),
    #[error("the runtime does not start: {0}")]
    Runtime(io::Error),
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        Error::Start { error }
    }
}

/// Returns a hint which flag helps.
fn hint(error: &StartError) -> String {
    match error {
        StartError::NotTheOwner { owner, .. } => format!("; give --id {owner} or another --data-dir"),
        StartError::AnotherCluster { members, .. } => format!(
            "; if these members have moved to the addresses in --cluster, add --moved-from {members} on each of them; if \
             not, correct --cluster or --data-dir"
        ),
        StartError::NoNewAddress { .. } => "; --cluster needs the new URLs of all members".to_owned(),
        StartError::NothingToResume { .. } => "; correct --data-dir, or leave --moved-from away".to_owned(),
        StartError::NoAddress { .. } => "; give it as --advertise-peer, or as --listen-peer".to_owned(),
        StartError::OtherMachine { here, .. } => format!("; give --id {here}, or correct --cluster"),
        StartError::NotAdded { id, .. } => format!("; add it with PUT /v1/members/{id} first"),
        StartError::Entering { .. } => "; give --join URL again, or delete the directory".to_owned(),
        StartError::Bind { source, .. } if source.kind() == io::ErrorKind::AddrNotAvailable => {
            "; check that --id is the place of this machine in --cluster. If the network translates its address, \
             give --listen-peer. If all members have moved, see --moved-from"
                .to_owned()
        }
        _ => String::new(),
    }
}

impl Error {
    /// Returns 2 for a mistake on the command line, 0 for a member that was removed, and 1 for
    /// everything else.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Start { error: StartError::AlreadyRemoved { .. } } => 0,
            Error::NotAnInitialMember(_)
            | Error::ChosenId(_)
            | Error::OwnCluster { .. }
            | Error::Start {
                error:
                    StartError::NotTheOwner { .. }
                    | StartError::AnotherCluster { .. }
                    | StartError::NoNewAddress { .. }
                    | StartError::NothingToResume { .. }
                    | StartError::NotListed { .. }
                    | StartError::Separated(_)
                    | StartError::NoAddress { .. }
                    | StartError::WasRemoved { .. }
                    | StartError::NotAdded { .. }
                    | StartError::NotTaken { .. }
                    | StartError::OwnUrls(_)
                    | StartError::Entering { .. },
            } => 2,
            Error::Start { .. } | Error::Bind { .. } | Error::Stopped(_) | Error::Runtime(_) => 1,
        }
    }
}

/// Returns the options of the log.
pub(crate) fn options(config: &Config, Plan { id, start, own_urls }: Plan) -> Options {
    Options {
        id,
        start,
        own_urls,
        listen: config.listen_peer.clone(),
        data_dir: config.data_dir(),
        segment_bytes: config.wal_segment_bytes,
        tick: config.tick,
        election_ticks: config.election_ticks,
        request_timeout: config.request_timeout,
        snapshots: Policy {
            writes: config.snapshot_count,
            log_bytes: config.snapshot_log_bytes,
            interval: config.snapshot_interval,
            files: config.snapshot_keep,
        },
    }
}

/// Files that the server needs besides the connections of clients.
const OWN_FILES_MAX: u64 = 512;

/// Raises the limit of open files as far as the system allows. Returns how many clients may connect,
/// so that the log can always open its next segment.
fn connections_max() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(error) => {
            warn!(%error, "the limit of open files stays as it is");
            limit.current
        }
    };
    let files = files.unwrap_or(u64::MAX);
    let clients = files.saturating_sub(OWN_FILES_MAX).max(files / 4);
    let wanted = raftkv_net::Limits::default().connections_max;
    let allowed = usize::try_from(clients).unwrap_or(usize::MAX).min(wanted);
    if allowed < wanted {
        warn!(files, "few files may be open: at most {allowed} client connections are taken");
    }
    allowed
}

/// Returns the memory that this process may use: that of the machine, or the limit of its container.
fn memory_bytes() -> u64 {
    let machine = sysinfo();
    let machine = (machine.totalram as u64).saturating_mul(machine.mem_unit.into());
    let container = fs::read_to_string("/sys/fs/cgroup/memory.max").ok();
    container.and_then(|limit| limit.trim().parse().ok()).map_or(machine, |limit: u64| limit.min(machine))
}

/// Runs a server until TERM or INT stops it, or until it cannot continue. A second signal ends the
/// process at once.
pub fn run(config: Config) -> Result<(), Error> {
    let started = Instant::now();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(Error::Runtime)?;
    let outcome = runtime.block_on(serve(config, started));
    // A thread may still read a long log or write a snapshot. Nothing waits for that.
    runtime.shutdown_background();
    outcome
}

/// Opens the data directory. The disk may hang, so another thread waits for it.
async fn prepare(options: Options, metrics: &Metrics) -> Result<Prepared<State>, StartError> {
    tokio::spawn(Prepared::new(options, metrics.log.clone())).await.expect("a start does not panic")
}

async fn serve(config: Config, started: Instant) -> Result<(), Error> {
    let mut signals = Signals::listen().map_err(Error::Runtime)?;
    // A first start binds the client port before it writes anything, so that a port in use leaves
    // no trace. A later start has to read this member's URLs from the data directory first.
    let metrics = Arc::new(Metrics::new());
    let preparing = async {
        let (plan, ports) = match replica::owner(&config.data_dir())? {
            Some(owner) => (Plan::again(&config, owner)?, None),
            None => {
                let plan = Plan::first(&config).await?;
                let ports = bind::ports(&config, plan.own_urls.as_deref().unwrap_or_default()).await?;
                (plan, Some(ports))
            }
        };
        let options = options(&config, plan);
        let prepared = match (prepare(options.clone(), &metrics).await, &config.join) {
            // A member that was killed before it received the log does not know its address yet.
            (Err(StartError::NoAddress { .. }), Join::Through(url)) => {
                let own_urls = Some(join::find(url, None).await.own_urls);
                prepare(Options { own_urls, ..options }, &metrics).await
            }
            (prepared, _) => prepared,
        };
        Ok::<_, Error>((prepared?, ports))
    };
    let (mut prepared, ports) = tokio::select! {
        prepared = preparing => prepared?,
        // A joining member may wait long for its cluster.
        _ = signals.next() => {
            info!("stopped before it had started");
            return Ok(());
        }
    };
    let id = prepared.id();
    let ports = match ports {
        Some(ports) => ports,
        None => bind::ports(&config, prepared.own_urls()).await?,
    };
    let mut addresses = Vec::new();
    for listener in &ports.http {
        addresses.push(listener.local_addr().map_err(Error::Runtime)?);
    }
    let name = config.name.clone().unwrap_or_else(|| describe::name(id, prepared.own_urls()));
    let client_urls = config.advertise_client.clone();
    let client_urls = client_urls.unwrap_or_else(|| vec![describe::client_url(addresses[0], prepared.own_urls())]);
    prepared.describe(name, client_urls);
    let first_start = prepared.first_start().map(|initial_members| FirstStart {
        id,
        own_urls: prepared.own_urls().to_vec(),
        initial_members: initial_members.to_vec(),
    });
    let replica = prepared.start()?;
    let log = replica.handle();
    if let Some(first_start) = first_start {
        let (data_dir, leadership) = (config.data_dir(), log.watch_leadership());
        // It ends with the runtime.
        tokio::spawn(async move { first_start.explain(&data_dir, leadership).await });
    }
    info!(id, clients = ?addresses, "started in {:.1?}", started.elapsed());
    if config.listen.is_none() && addresses.iter().all(|address| address.ip().is_loopback()) {
        let port = addresses[0].port();
        info!("clients on this machine only; --listen 0.0.0.0:{port} serves other machines, or a container's host");
    }
    let quota_bytes = config.quota_bytes.unwrap_or_else(|| memory_bytes() / 2);
    let history_bytes = config.history_bytes.unwrap_or(HISTORY_BYTES_DEFAULT.min(quota_bytes / 4));
    let service = Service::new(id, log, config.max_value_bytes as usize).quota(quota_bytes).history(history_bytes);
    let background = service.clone();
    // It ends with the runtime.
    tokio::spawn(async move { background.run().await });
    let allowed = config.allow_origin.clone().unwrap_or_default();
    let origins = OriginPolicy::new(allowed, uname().nodename().to_string_lossy().into_owned());
    let ports_count = 1 + usize::from(ports.redis.is_some());
    let net = raftkv_net::Limits { connections_max: connections_max() / ports_count, ..raftkv_net::Limits::default() };
    let stop = CancellationToken::new();
    let redis = ports.redis.map(|listener| {
        redis::serve(redis::Api::new(service.clone(), metrics.clone()), listener, net.clone(), stop.clone())
    });
    let http = Api::new(service, metrics, origins, Limits { net, ..Limits::default() });
    let http = port::serve(http, ports.http, stop.clone());
    let task = tokio::spawn(async {
        match redis {
            Some(redis) => drop(tokio::join!(http, redis)),
            None => http.await,
        }
    });
    run_until_stopped(replica, Clients { task, stop }, signals, config.request_timeout + GRACE).await
}

async fn run_until_stopped(
    mut replica: Replica<State>,
    mut clients: Clients,
    mut signals: Signals,
    grace: Duration,
) -> Result<(), Error> {
    let outcome = tokio::select! {
        outcome = replica.ended() => outcome,
        _ = signals.next() => {
            info!("stopping");
            let in_order = async {
                tokio::select! {
                    () = clients.close(grace) => {}
                    // Then the requests in flight get no answer.
                    outcome = replica.ended() => return outcome,
                }
                replica.stop();
                replica.ended().await
            };
            tokio::select! {
                outcome = in_order => outcome,
                signal = signals.next() => {
                    warn!("told again to stop: ending at once");
                    logs::finish("");
                    std::process::exit(128 + signal);
                }
            }
        }
    };
    match outcome {
        Ok(()) => info!("stopped"),
        Err(stopped) if matches!(*stopped, replica::Stopped::Node(node::Stopped::Removed)) => {
            info!("this member was removed from the cluster: stopped for good");
            // A client of this member that asked for the removal still gets its answer.
            clients.close(GRACE).await;
        }
        Err(error) => return Err(error.into()),
    }
    // The lock on the data directory stays until the process ends: a thread may still write there.
    std::mem::forget(replica);
    Ok(())
}

/// The task that serves clients.
struct Clients {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

impl Clients {
    /// Closes the ports to new requests, and lets those in flight finish within the grace time.
    async fn close(&mut self, grace: Duration) {
        self.stop.cancel();
        // A member that is removed while it stops closes the port twice.
        if self.task.is_finished() {
            return;
        }
        if tokio::time::timeout(grace, &mut self.task).await.is_err() {
            warn!("requests were still in flight after {grace:?}: cut off");
            self.task.abort();
        }
    }
}

/// TERM and INT.
struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl Signals {
    fn listen() -> io::Result<Self> {
        Ok(Signals { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal and returns its number.
    async fn next(&mut self) -> i32 {
        let kind = tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        };
        kind.as_raw_value()
    }
}
