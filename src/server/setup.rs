//! The steps of [`Server::start`](super::Server::start), in their order.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt;
use prometheus_client::registry::Registry;
use raftkv_backup as backup;
use raftkv_base::blocking;
use raftkv_config::{Config, Shares};
use raftkv_front_end::http::origin::OriginPolicy;
use raftkv_front_end::metrics::Metrics;
use raftkv_front_end::{Api, Availability, Limits, http, monitor};
use raftkv_log::internal::ApplicationFiles;
use raftkv_log::{Handle, Options, Prepared, internal};
use raftkv_memory_budget::Budget;
use raftkv_net::{Port, PortLimits, Tls};
use raftkv_process::MemoryLimit;
use raftkv_store::settings::Setting;
use raftkv_store::{AuthOptions, EnableAuth, HEADROOM_DIVISOR, Service, Store, settings};
use tokio::runtime;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info, warn};

use super::advertise::Advertised;
use super::certificates::Reloader;
use super::error::Error;
use super::etcd_directory::UsableDirectory;
use super::listen::{Clients, Ports, StartingPorts};
use super::memory::Meter;
use super::parts::StopBackups;
use super::protections::{self, PendingAuth, Protections};
use super::{RunningMember, backup_mount, earlier_backups, memory, resources, temporary};
use crate::logging;

const READING: &str = "reading the data directory";
const WRITING: &str = "writing to the data directory";

/// The state that the startup steps share. It lives on the client runtime.
pub struct Setup {
    config: Config,
    started: Instant,
    shares: Shares,
    /// `None` if the member is embedded in another program, because the measurements would include
    /// that program's memory.
    meter: Option<Arc<Meter>>,
    metrics: Arc<Metrics>,
    backup_metrics: Arc<backup::Metrics>,
    certificates: Reloader,
    tls: Tls,
    raft_runtime: runtime::Handle,
}

/// What [`Setup::open`] leaves for the later steps.
pub struct Opened {
    pub log: Prepared<Store>,
    pub store_dir: StoreDirectory,
    /// Set if the store must still enable authentication.
    pub pending_auth: Option<PendingAuth>,
    pub ports: Ports,
    pub advertised: Advertised,
}

/// The directory of the log and the snapshots. With `raftkv etcd`, it is below the data directory,
/// and may be on another disk.
pub struct StoreDirectory {
    path: PathBuf,
    /// Writes the server's own files in it.
    files: ApplicationFiles,
}

impl Setup {
    /// Divides the memory, and loads the secret and the certificates.
    pub async fn new(config: Config, raft_runtime: runtime::Handle) -> Result<Self, Error> {
        let started = Instant::now();
        let limit = MemoryLimit::new(config.memory_bytes);
        let shares = Shares::divide(&config, limit.bytes());
        let meter = if config.owns_process { Some(Arc::new(Meter::new(limit))) } else { None };

        let (metrics, backup_metrics) = register_metrics(&config);
        metrics.memory_limit_bytes.set(shares.memory_bytes.try_into().unwrap_or(i64::MAX));
        let (certificates, tls) = Reloader::load(&config, metrics.clone()).await?;
        if tls.secures(Port::Client) || tls.secures(Port::Peer) {
            tokio::spawn(certificates.clone().keep_current());
        }
        Ok(Setup { config, started, shares, meter, metrics, backup_metrics, certificates, tls, raft_runtime })
    }

    /// Opens the data directory, and binds all ports. An empty member waits here for its cluster.
    pub async fn open(&self) -> Result<Opened, Error> {
        let Setup { config, tls, .. } = self;
        let mut options = self.log_options();
        if config.temporary {
            temporary::bind_peer_port(&mut options)?;
        }
        let mut ports = StartingPorts::new(config, tls, &mut options);
        if let Some(schedule) = config.backups.schedule().map_err(Error::Usage)? {
            options.bootstrap_check = Some(earlier_backups::check(schedule.location, &config.data_dir()));
        }

        let directory = self.prepare_data_dir(&mut options, &mut ports).await?;
        let store_path = options.data_dir.clone();
        let protections = ports.try_during(READING, Protections::check(config, &options.data_dir, tls)).await?;

        let _naming_task = tls.secures(Port::Client).then(|| self.name_local_hosts());
        let _warning_task = self.meter.clone().map(memory::warn_during_start);
        let replay_hook = self.meter.clone().map(memory::defragment_during_replay);
        // Open the log on the raft runtime. Raft and the peer connections stay on whichever runtime
        // opened it.
        let opening = internal::prepare(options, self.metrics.log.clone(), replay_hook, ports.wait_reason.clone());
        let opening = self.raft_runtime.spawn(opening);
        let mut log =
            ports.try_during("opening the WAL or waiting for the cluster", blocking::finished(opening)).await?;
        let store_dir = StoreDirectory { path: store_path, files: log.files() };
        let pending_auth = ports.try_during(WRITING, protections.record(&mut log)).await?;
        ports.try_during(WRITING, blocking::run(move || directory.record_store())).await?;
        let ports = ports.finish(log.own_urls()).await?;

        let advertised = Advertised::new(config, log.id(), log.own_urls(), &ports).map_err(Error::Runtime)?;
        advertised.describe(&mut log);
        self.certificates.add_hosts(advertised.hosts.clone()).await?;
        Ok(Opened { log, store_dir, pending_auth, ports, advertised })
    }

    /// Adds the hosts in `--cluster` that lead to this machine to the derived certificate. A client can
    /// then ask why the member waits, before the member knows its own entry.
    fn name_local_hosts(&self) -> AbortOnDropHandle<()> {
        let urls = self.config.cluster.iter().flat_map(|member| member.urls.clone()).collect();
        let certificates = self.certificates.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let hosts = internal::local_urls(urls).await.iter().map(|url| url.host().to_owned()).collect();
            if let Err(error) = certificates.add_hosts(hosts).await {
                warn!(%error, "cannot add this machine's hosts to its certificate");
            }
        }))
    }

    /// Checks that this member may use its data directory, and points `options` at the store in it.
    async fn prepare_data_dir(
        &self,
        options: &mut Options,
        ports: &mut StartingPorts<'_>,
    ) -> Result<UsableDirectory, Error> {
        let data_dir = options.data_dir.clone();
        let is_drop_in = self.config.etcd.drop_in.is_some();
        let directory =
            ports.try_during(READING, blocking::run(move || UsableDirectory::check(data_dir, is_drop_in))).await?;
        // A member that has seen a cluster never bootstraps one.
        options.startup.has_seen_cluster = directory.only_joins;

        // A first start binds before it writes anything, so that a port conflict leaves no files.
        if !directory.has_store {
            options.startup.check_id()?;
            ports.bind().await?;
        }
        let checked = directory.clone();
        options.data_dir = ports.try_during(WRITING, blocking::run(move || checked.prepare())).await?;
        Ok(directory)
    }

    /// Starts the store's service with its background work, such as expiring leases.
    pub fn start_store(&self, log: Handle<Store>, pending_auth: Option<PendingAuth>) -> Service {
        let Setup { config, shares, .. } = self;
        tokio::spawn(settings::log_changes(log.watch_settings()));
        let auth = AuthOptions {
            enable: match pending_auth {
                Some(_) => EnableAuth::InExistingStore,
                None if protections::wants_auth(config) => EnableAuth::InNewCluster,
                None => EnableAuth::Never,
            },
            lacks_users: internal::is_new_member(&log),
            logins: config.etcd.drop_in.map(|drop_in| drop_in.logins).unwrap_or_default(),
            // Password hashing must fit into the headroom, the part of the memory limit that stays
            // free. Hashing allocates memory faster than closing connections can free it.
            hashing_bytes_max: shares.memory_bytes / HEADROOM_DIVISOR,
        };
        let service = Service::with_auth(log.id(), log, config.max_value_bytes as usize, auth);
        if let Some(pending) = pending_auth {
            tokio::spawn(pending.run(service.clone()));
        }
        let background = service.clone();
        tokio::spawn(async move { background.run().await });
        tokio::spawn(service.clone().lead());
        if let Some(compaction) = config.etcd.auto_compaction {
            tokio::spawn(compaction.run(service.clone()));
        }
        if self.tls.secures(Port::Client) || self.tls.secures(Port::Peer) {
            tokio::spawn(self.certificates.clone().report_to(service.clone()));
        }
        let metrics = self.metrics.clone();
        let judge = service.clone();
        tokio::spawn(async move { metrics.verdict.refresh(|| judge.verdict()).await });
        service
    }

    /// Starts the backup schedule, if there is one.
    pub fn start_backups(&self, store: &Service, store_dir: StoreDirectory) -> Result<StopBackups, Error> {
        let Some(schedule) = self.config.backups.schedule().map_err(Error::Usage)? else {
            tokio::spawn(backup::run_without_schedule(store.backup_source()));
            return Ok(async {}.boxed());
        };
        let mut options = self.log_options();
        options.data_dir = store_dir.path;
        backup_mount::track(&schedule, &options.data_dir, store_dir.files).map_err(Error::RecordFile)?;
        let stop = schedule.start(store.backup_source(), options.disk_usage(), self.backup_metrics.clone());
        Ok(stop.map_err(Error::Runtime)?.boxed())
    }

    /// Starts the front ends on the client ports, and the memory control that limits their budget.
    pub fn serve_clients(
        self,
        ports: Ports,
        advertised: Advertised,
        store: Service,
    ) -> Result<(Clients, RunningMember), Error> {
        let addresses = advertised.addresses(&self.tls);
        let listening = ports.http_addresses().map_err(Error::Runtime)?;
        let redis = ports.redis_address().map_err(Error::Runtime)?.map(tracing::field::display);
        let data_dir = self.config.data_dir();
        let elapsed = self.started.elapsed();
        let data_dir = raftkv_base::typed_path::shown(&data_dir);
        info!(redis, "member {} started in {elapsed:.1?}, with its data in {}", store.id(), data_dir.display());
        debug!(addresses = ?listening, "listening for clients");
        self.shares.log(&self.config);
        protections::warn_about_exposure(&self.config, &self.tls, &ports, &advertised.peer_urls, &store)
            .map_err(Error::Runtime)?;

        let limits = self.limits(ports.count());
        memory::start(self.meter, self.shares.memory_bytes, &store, &limits.net.budget, &self.metrics)
            .map_err(Error::Runtime)?;
        let api = Api::new(store.clone(), Availability::track(store), self.metrics, limits);
        tokio::spawn(monitor::run(api.clone()));
        let origins = OriginPolicy::new(self.config.allow_origin.clone().unwrap_or_default(), advertised.host_names());
        let backups = self.backup_metrics.clone();
        let has_backups = Box::new(move || backups.status().is_some_and(|status| status.record.is_working()));
        let backup_status = Box::new(move || serde_json::json!(self.backup_metrics.status()));
        let options = http::options::Options { origins, backup_status, has_backups };
        let clients = ports.serve(api.clone(), options, self.tls, addresses.redis_address.clone());

        let runtime = runtime::Handle::current();
        Ok((clients, RunningMember { api, addresses, data_dir, certificates: self.certificates, runtime }))
    }

    fn log_options(&self) -> Options {
        let mut options = self.config.log_options(self.shares.log_bytes, self.tls.clone());
        options.settings.extend(self.shares.shared_settings(&self.config));
        options.settings.extend(self.config.backups.shared_settings());
        let accepts_plaintext = [Port::Client, Port::Peer].into_iter().any(|port| self.tls.accepts_plaintext(port));
        options.settings.insert(settings::ACCEPTS_PLAINTEXT.to_owned(), Setting::new(accepts_plaintext.into()));
        options.find_copies = raftkv_data_dir::member_directory::find_copies;
        options
    }

    fn limits(&self, ports: usize) -> Limits {
        let connections_max = resources::connections_max(ports);
        let budget = Budget::new(self.shares.client_bytes as usize);
        Limits {
            net: PortLimits { connections_max, budget, ..PortLimits::default() },
            requires_certificate: self.config.requires_certificate(),
            allows_certificate_login: self.config.tls.tls_cert_login,
            allows_redis_flush: self.config.redis_allow_flush,
            allows_redis_scripts: self.config.redis_scripts,
            txn_ops_max: self.config.max_txn_ops,
            etcd_version: self.config.etcd.version().expect("the settings are checked"),
            etcd_progress_interval: self.config.etcd.etcd_progress_interval,
            is_drop_in: self.config.etcd.drop_in.is_some(),
            etcd_snapshot_encoder: self.config.etcd.drop_in.and(Some(backup::etcd_snapshot::save)),
            ..Limits::default()
        }
    }
}

/// Returns the metrics behind `/metrics`, and the part of them that the backups update.
fn register_metrics(config: &Config) -> (Arc<Metrics>, Arc<backup::Metrics>) {
    let mut registry = Registry::default();
    let prefixed = registry.sub_registry_with_prefix("raftkv");
    prefixed.register("log_lines_dropped", "Log lines dropped because stderr was not read", logging::DROPPED.clone());
    let backup_metrics = backup::Metrics::new(prefixed);
    let mut metrics = Metrics::new(registry);
    metrics.requests.slow.threshold = config.slow_request_threshold;
    if config.etcd.etcd_metrics {
        metrics = metrics.with_etcd(raftkv_etcd::grpc_methods());
    }
    (Arc::new(metrics), Arc::new(backup_metrics))
}
