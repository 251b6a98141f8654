//! Runs the server: wires up the log, the service and the client ports.
//!
//! On graceful shutdown, the server stops accepting requests, finishes those in flight, transfers
//! leadership, syncs the log and archives the last writes.

mod advertise;
mod certificates;
mod error;
mod listen;
mod memory;
mod protections;
mod resources;
mod signals;
mod systemd;

use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus_client::registry::Registry;
use raftkv_api::metrics::Metrics;
use raftkv_api::{Api, Availability, Limits};
use raftkv_backup as backup;
use raftkv_http::origin::OriginPolicy;
use raftkv_kv::{Service, Store};
use raftkv_log::{NodeStopped, PeerUrl, Prepared, Replica, Stopped};
use raftkv_net::{Port, Tls};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

use self::certificates::Reloader;
pub use self::error::Error;
use self::listen::{Clients, Ports};
pub use self::memory::Shares;
use self::protections::Protections;
pub use self::resources::raise_open_files_limit;
pub use self::signals::Signals;
use crate::config::Config;
use crate::logging;

/// Time for the last responses to reach their clients at shutdown, on top of the request timeout.
const GRACE: Duration = Duration::from_secs(1);

/// Runs a server until it receives SIGTERM or SIGINT, or fails. A second signal exits the process
/// immediately.
pub fn run(config: Config) -> Result<(), Error> {
    let started = Instant::now();
    config.check().map_err(Error::Usage)?;
    if let Some(file) = &config.file {
        info!(file = %file.display(), "read the configuration");
    }
    let shares = Shares::new(&config);
    shares.tune_allocator();
    let clients = runtime("worker", config.worker_threads.unwrap_or_else(resources::worker_threads))?;
    // In a cluster, raft has its own thread, so that client load cannot delay heartbeats.
    let raft = runtime("raft", 1)?;
    let outcome = clients.block_on(serve(config, shares, raft.handle(), started));
    // Do not wait for a thread that is still reading a long log or writing a snapshot.
    clients.shutdown_background();
    raft.shutdown_background();
    outcome
}

/// The sockets that a thread takes from the kernel at once. With hundreds, committed writes wait
/// behind new requests, and their connections leave the CPU cache.
const READY_SOCKETS_MAX: usize = 32;

fn runtime(name: &str, threads: usize) -> Result<Runtime, Error> {
    Builder::new_multi_thread()
        .max_io_events_per_tick(READY_SOCKETS_MAX)
        .thread_name(name)
        .worker_threads(threads)
        .enable_all()
        .build()
        .map_err(Error::Runtime)
}

async fn serve(config: Config, shares: Shares, raft: &Handle, started: Instant) -> Result<(), Error> {
    let mut signals = Signals::listen().map_err(Error::Runtime)?;
    // From here on, SIGHUP no longer ends the process.
    let hangup = signal(SignalKind::hangup()).map_err(Error::Runtime)?;
    let (metrics, backup_metrics) = register_metrics();
    metrics.memory_limit_bytes.set(shares.memory_bytes.try_into().unwrap_or(i64::MAX));
    let (certificates, tls) = Reloader::load(&config, metrics.clone())?;
    let has_tls = tls.secures(Port::Client) || tls.secures(Port::Peer);
    // The task runs until the runtime shuts down.
    tokio::spawn(certificates.clone().keep_current(hangup, has_tls));
    let (mut prepared, ports) = tokio::select! {
        prepared = prepare(&config, &tls, &shares, &metrics, raft) => prepared?,
        never = systemd::report_slow_start() => match never {},
        // A member may wait indefinitely for its cluster.
        _ = signals.next() => {
            info!("stopped during startup");
            return Ok(());
        }
    };
    let id = prepared.id();
    let own_urls = prepared.own_urls().to_vec();
    let addresses = ports.http_addresses().map_err(Error::Runtime)?;
    let client_url = advertise::client_url(addresses[0], &own_urls);
    let mut hosts = advertise::hosts(&config);
    hosts.extend(own_urls.iter().map(|url| url.host().to_owned()));
    hosts.insert(client_url.host().to_owned());
    let redis_address = ports.redis_address().map_err(Error::Runtime)?;
    let redis_address = redis_address.map(|local| advertise::redis_address(local, &own_urls));
    let redis_address = config.advertise_redis.clone().or(redis_address);
    if let Some(address) = &redis_address {
        hosts.extend(address.rsplit_once(':').map(|(host, _)| host.to_owned()));
        prepared.advertise(raftkv_redis::PROTOCOL, address.clone());
    }
    certificates.add_hosts(hosts.clone()).await?;
    let client_urls = config.advertise_client.clone().unwrap_or_else(|| vec![client_url]);
    let console_url = client_urls[0].for_client(tls.secures(Port::Client));
    let name = config.name.clone().unwrap_or_else(|| advertise::name(id, &own_urls));
    prepared.describe(name, client_urls);
    let replica = prepared.start()?;
    let log = replica.handle();
    info!(id, clients = ?addresses, "started in {:.1?}", started.elapsed());
    info!("web console at {console_url}/");
    shares.log();
    let is_client_local = protections::is_local(&ports.addresses().map_err(Error::Runtime)?);
    protections::warn_if_plain(&config, &tls, is_client_local, &own_urls);
    if config.listen.is_none() && addresses.iter().all(|address| address.ip().is_loopback()) {
        let port = addresses[0].port();
        info!("serving clients on this machine only; use --listen 0.0.0.0:{port} for remote clients or in a container");
    }

    let leadership = log.watch_leadership();
    let service = Service::new(id, log, config.max_value_bytes as usize)
        .quota(shares.quota_bytes)
        .history(shares.history_bytes)
        // A hash takes its memory faster than closing connections can free it.
        .password_hashing(shares.memory_bytes / memory::HEADROOM_DIVISOR)
        // With --allow-plain, the operator is securing a running cluster, and enables authentication later.
        .auth_in_new_cluster(config.has_secret() && config.requires_certificate());
    let background = service.clone();
    // The task runs until the runtime shuts down.
    tokio::spawn(async move { background.run().await });

    let mut stop_backups = None;
    if let Some(schedule) = config.backups.schedule().map_err(Error::Usage)? {
        let disk_usage = config.log_options(shares.log_bytes, tls.clone()).disk_usage();
        let stop = schedule.start(service.backup_source(), disk_usage, backup_metrics.clone());
        stop_backups = Some(stop.map_err(Error::Runtime)?);
    } else {
        tokio::spawn(backup::run_without_schedule(service.backup_source()));
    }

    if !is_client_local && !config.requires_certificate() {
        tokio::spawn(protections::warn_while_open(service.clone()));
    }
    let short_host_name = advertise::host_name().split('.').next().map(str::to_owned);
    let host_names = hosts.into_iter().chain(short_host_name).collect();
    let origins = OriginPolicy::new(config.allow_origin.clone().unwrap_or_default(), host_names);
    let connections_max = resources::connections_max(ports.count());
    let budget = raftkv_net::Budget::new(shares.client_bytes as usize);
    memory::enforce_limit(shares.memory_bytes, budget.clone()).map_err(Error::Runtime)?;
    let net = raftkv_net::PortLimits { connections_max, budget, ..raftkv_net::PortLimits::default() };
    let limits = Limits {
        net,
        requires_certificate: config.requires_certificate(),
        allows_redis_flush: config.redis_allow_flush,
        allows_redis_scripts: config.redis_scripts,
        txn_ops_max: config.max_txn_ops,
        ..Limits::default()
    };
    let api = Api::new(service.clone(), Availability::track(service.clone()), metrics, limits);
    let backup_status = Box::new(move || serde_json::json!(backup_metrics.status()));
    let clients = ports.serve(api, raftkv_http::Options { origins, backup_status }, tls, redis_address);
    tokio::spawn(systemd::report_running(id, leadership));
    run_until_stopped(replica, clients, signals, stop_backups, config.request_timeout + GRACE).await
}

/// Returns the metrics behind `/metrics`, and the part of them that the backups update.
fn register_metrics() -> (Arc<Metrics>, Arc<backup::Metrics>) {
    let mut registry = Registry::default();
    let prefixed = registry.sub_registry_with_prefix("raftkv");
    prefixed.register("log_lines_dropped", "Log lines dropped because stderr was not read", logging::DROPPED.clone());
    let backup_metrics = backup::Metrics::new(prefixed);
    (Arc::new(Metrics::new(registry)), Arc::new(backup_metrics))
}

/// Opens the data directory and binds the client ports.
///
/// A first start binds before it writes anything, so that a port conflict leaves no files behind.
/// It does not know its peer URLs yet, and binds again if they call for other interfaces.
async fn prepare(
    config: &Config,
    tls: &Tls,
    shares: &Shares,
    metrics: &Metrics,
    raft: &Handle,
) -> Result<(Prepared<Store>, Ports), Error> {
    let options = config.log_options(shares.log_bytes, tls.clone());
    let is_local = |urls: &[PeerUrl]| urls.iter().all(PeerUrl::is_loopback);
    let expects_local = is_local(&config.advertise_peer.clone().unwrap_or_else(|| options.startup.seeds()));
    // Startup reports what is wrong with a directory.
    let mut early = None;
    if let Ok(None) = raftkv_log::owner(&options.data_dir) {
        options.startup.check_id()?;
        early = Some(Ports::bind(config, expects_local).await?);
    }
    let protections = Protections::check(config, tls)?;
    // This selects raft's runtime. It also keeps a hung disk from blocking signals.
    let mut preparing = raft.spawn(Prepared::new(options, metrics.log.clone()));
    // Clients do not notice a quick start. During a slow one, they and the probes get a response.
    let (prepared, rejecting) = match tokio::time::timeout(config.request_timeout, &mut preparing).await {
        Ok(prepared) => (prepared, None),
        Err(_) => {
            let ports = match early.take() {
                Some(ports) => ports,
                None => Ports::bind(config, expects_local).await?,
            };
            let rejecting = early.insert(ports).reject(tls.clone()).map_err(Error::Runtime)?;
            (preparing.await, Some(rejecting))
        }
    };
    let prepared = prepared.expect("startup does not panic")?;
    raftkv_net::blocking::run(|| protections.record()).await?;
    drop(rejecting);
    let is_local = is_local(prepared.own_urls());
    if is_local != expects_local {
        early = None;
    }
    let ports = if let Some(ports) = early { ports } else { Ports::bind(config, is_local).await? };
    Ok((prepared, ports))
}

async fn run_until_stopped(
    mut replica: Replica<Store>,
    mut clients: Clients,
    mut signals: Signals,
    stop_backups: Option<impl Future<Output = ()>>,
    grace: Duration,
) -> Result<(), Error> {
    let outcome = tokio::select! {
        outcome = replica.ended() => outcome,
        _ = signals.next() => {
            info!("stopping");
            systemd::report_stopping();
            let graceful = async {
                tokio::select! {
                    () = clients.close(grace) => {}
                    // Without the replica, requests in flight cannot complete.
                    outcome = replica.ended() => return outcome,
                }
                replica.stop();
                let outcome = replica.ended().await;
                // The store is final now, and the leadership transfer is over.
                if let Some(stop_backups) = stop_backups.filter(|_| outcome.is_ok()) {
                    stop_backups.await;
                }
                outcome
            };
            tokio::select! {
                outcome = graceful => outcome,
                signal = signals.next() => {
                    warn!("received a second signal: exiting immediately");
                    logging::finish("");
                    std::process::exit(128 + signal);
                }
            }
        }
    };
    match outcome {
        Ok(()) => info!("stopped"),
        Err(stopped) if matches!(*stopped, Stopped::Node(NodeStopped::Removed)) => {
            info!("{stopped}");
            // The client that requested the removal through this member still gets its response.
            clients.close(GRACE).await;
        }
        Err(stopped) if matches!(*stopped, Stopped::Node(NodeStopped::CorruptState { .. })) => {
            // So does the client whose verification has found the fault.
            clients.close(GRACE).await;
            return Err(stopped.into());
        }
        Err(error) => return Err(error.into()),
    }
    // Hold the data directory lock until the process exits: a thread may still be writing.
    std::mem::forget(replica);
    Ok(())
}
