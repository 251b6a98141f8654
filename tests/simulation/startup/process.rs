//! A supervised process: the shipped startup, followed by the node, log, monitor and service.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use raftkv_kv::Service;
use raftkv_kv::Store;
use raftkv_kv::testing::caller;
use raftkv_log::discovery::{ClusterView, DiscoveryError, Report};
use raftkv_log::node;
use raftkv_log::replica::data_dir::{DataDir, Opened, SET_ASIDE};
use raftkv_log::replica::startup::address::Machine;
use raftkv_log::replica::startup::decision::WaitsFor;
use raftkv_log::replica::startup::environment::Environment;
use raftkv_log::replica::startup::{self, Started};
use raftkv_log::replica::wiring::{WireOptions, Wired, wire};
use raftkv_log::transport::{Event, Peers, verify_joiner};
use raftkv_log::wal::disk_memory::MemoryDisk;
use raftkv_log::wal::identity::Identity;
use raftkv_log::wal::writer::ManualWriter;
use raftkv_log::{Change, ChangeFailure, JoinRequest, PeerUrl, Profile, StartError, StateMachine};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::coverage::row_of_wait;
use super::flags::{Mistake, Style};
use super::transport::{Endpoint, Transport};
use super::world::{Defect, Shared, VISITOR};
use crate::process::VALUE_BYTES_MAX;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// What serves a host's peer port.
#[derive(Clone)]
pub enum Port {
    Starting(Box<Report>),
    Running(Arc<Endpoint>),
}

#[derive(Clone)]
pub struct Process {
    pub world: Shared,
    pub host: u64,
    pub disk: MemoryDisk,
    pub killed: CancellationToken,
}

impl Process {
    pub fn start(self) {
        self.spawn(self.clone().main());
    }

    pub fn is_up(&self) -> bool {
        !self.killed.is_cancelled() && !self.disk.has_stopped()
    }

    /// Runs a task until the process is killed or loses power.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        let span = tracing::info_span!(parent: None, "host", id = self.host);
        let (process, mut task) = (self.clone(), Box::pin(task.instrument(span)));
        let gated = poll_fn(move |context| if process.is_up() { task.as_mut().poll(context) } else { Poll::Pending });
        tokio::spawn(self.killed.clone().run_until_cancelled_owned(gated));
    }

    /// Connects to a URL. Returns the host that accepts the connection, and its port.
    pub async fn connect(&self, url: &PeerUrl) -> Result<(u64, Port), ErrorKind> {
        self.world.pause(1..20).await;
        {
            let world = self.world.lock();
            let is_up = |to: &u64| world.reaches(self.host, *to) && !world.hosts[to].directory.disk.has_stopped();
            let is_open = |to: &u64| *to == self.host || !world.hosts[to].is_firewalled;
            if let Some(to) = world.resolve(self.host, url).filter(is_up).filter(is_open) {
                return Ok((to, world.hosts[&to].port.clone().ok_or(ErrorKind::ConnectionRefused)?));
            }
        }
        sleep(CONNECT_TIMEOUT).await;
        Err(ErrorKind::TimedOut)
    }

    async fn main(self) {
        let (host, flags) = (self.host, self.world.lock().flags(self.host));
        let data_dir = self.world.lock().data_dir(host);
        let outcome = match startup::open(&flags, &data_dir, &self).await {
            _ if !self.is_up() => return,
            Ok(started) => Ok(self.serve(started, data_dir).await),
            Err(error) => Err(error),
        };
        match outcome {
            _ if !self.is_up() => {}
            Ok(stopped) => self.world.lock().on_stop(host, &stopped),
            Err(error) => self.world.lock().on_start_error(host, &error),
        }
    }

    /// Checks the result of the startup.
    fn check_start(&self, opened: &Opened<Store>) {
        let (mut world, host) = (self.world.lock(), self.host);
        let Identity { member: id, directory_id, cluster_id, .. } = opened.identity;
        let (style, was_called) = (world.style, world.host(host).was_called);
        let directory = &mut world.host(host).directory;
        let has_healed = directory.defect.is_some_and(Defect::heals) && directory.id != directory_id;
        if has_healed {
            assert!(cluster_id.is_some(), "host {host} bootstraps after it has set its files aside");
            (directory.defect, directory.is_unsafe, directory.is_initial) = (None, false, false);
        }
        assert!(!directory.is_unsafe, "host {host} runs again, although it knew that its directory is unsafe");
        assert!(host != VISITOR || directory.defect == Some(Defect::Copy), "the visitor runs as member {id}");
        assert!(style == Style::Join || !directory.is_initial || id == host, "initial member {host} has ID {id}");
        directory.id = directory_id;
        // Without a list, only a caller can tell the first host that its cluster exists.
        if style == Style::Join && host == 1 && !directory.is_initial {
            if cluster_id.is_none() && !was_called {
                directory.defect = Some(Defect::Stray);
            } else if cluster_id.is_some() {
                directory.defect.take_if(|defect| *defect == Defect::Stray);
            }
        }
        let defect = directory.defect.map_or(String::new(), |defect| format!(" ({defect:?})"));
        world.note(format_args!("host {host} runs as member {id}{defect}"));
        if has_healed {
            world.count("Set aside");
        }
        world.count(match cluster_id {
            _ if !opened.replay.is_fresh() || opened.is_restored() => "Resume",
            Some(_) => "Start",
            None => "Bootstrap",
        });
    }

    /// Connects the tasks as the server does, and runs the node.
    async fn serve(&self, started: Started<Store>, data_dir: DataDir) -> node::Stopped {
        let Started { opened, members, own_urls, monitor } = started;
        self.check_start(&opened);
        let is_old = matches!(self.world.lock().host(self.host).mistake, Some(Mistake::OldVersion));
        let (name, command_format) = (format!("kv{}", self.host), Store::FORMAT - u32::from(is_old));
        let (settings, seed) = {
            let mut world = self.world.lock();
            (world.settings.clone(), world.rng.u64(..))
        };
        let profile = Profile { name, command_format, ..Profile::default() };
        let options = WireOptions { own_urls, ..settings.wire_options(&opened, profile, seed, &data_dir) };
        let Identity { member: id, bootstrap_hash, replaces, .. } = opened.identity.clone();
        let is_outside = self.world.lock().host(self.host).directory.is_outside();
        let (advertised, snapshots, cluster_id) =
            (options.node.process.clone(), opened.snapshots.clone(), opened.replay.cluster_id());
        let (mut log_thread, mut endpoint) = (None, None);
        let wired = wire(opened, options, ManualWriter::start_into(&mut log_thread), |handle, events| {
            let endpoint = endpoint.insert(Arc::new(Endpoint {
                process: self.clone(),
                id,
                bootstrap_hash,
                replaces,
                is_outside,
                advertised,
                handle: handle.clone(),
                events,
                snapshots,
                cluster_id: Default::default(),
                peers: Default::default(),
            }));
            let peers = Box::new(Transport(endpoint.clone()));
            cluster_id.into_iter().for_each(|cluster_id| peers.set_cluster_id(cluster_id));
            peers.set_peers(members);
            peers
        });
        let (Ok(Wired { handle, node, commits, applier }), Some(log_thread), Some(endpoint)) =
            (wired, log_thread, endpoint)
        else {
            unreachable!("the models start without errors")
        };
        let service = Service::new(id, handle, VALUE_BYTES_MAX);
        self.world.lock().host(self.host).port = Some(Port::Running(endpoint.clone()));
        self.spawn(self.clone().write_log(log_thread));
        self.spawn(monitor.run(self.clone(), endpoint.events.clone()));
        if !is_outside {
            self.spawn(self.clone().send_requests(endpoint.clone(), service.clone()));
            self.spawn(self.clone().record_views(endpoint.clone()));
        }
        self.spawn(async move { service.run().await });
        // The node stops if the applier fails.
        self.spawn(applier.run(commits));
        let outcome = node.run(CancellationToken::new()).await;
        let stopped = outcome.expect_err("no shutdown was requested");
        data_dir.mark_if_unsafe(&stopped, endpoint.cluster_id.get().copied()).await;
        stopped
    }

    async fn write_log(self, mut log_thread: ManualWriter) {
        while log_thread.iterate() {
            log_thread.prepare_spare(true);
            log_thread.work().await;
            self.world.pause(0..20).await;
        }
    }

    /// Writes new keys and reads the acknowledged ones. Faults may fail any request.
    async fn send_requests(self, endpoint: Arc<Endpoint>, service: Service) {
        loop {
            let key = format!("{}.{}", self.host, self.world.lock().now());
            if endpoint.check_read().await.is_ok()
                && service.session(&caller()).put(key.as_bytes(), b"value").await.is_ok()
            {
                self.world.lock().oracle.acknowledged.push(key);
            }
            self.world.pause(1..3000).await;
        }
    }

    async fn record_views(self, endpoint: Arc<Endpoint>) {
        loop {
            if let Some(view) = endpoint.view().await.filter(|view| view.cluster_id.is_some()) {
                self.world.lock().host(self.host).directory.view = Some(view);
            }
            self.world.pause(100..500).await;
        }
    }

    /// Sends a request to a peer port. A partition or a crash may lose the response.
    async fn request<T, F>(&self, url: &PeerUrl, respond: impl FnOnce(Port) -> F) -> Result<T, DiscoveryError>
    where
        F: Future<Output = Option<T>>,
    {
        let connected = self.connect(url).await;
        let (to, port) = connected.map_err(|error| DiscoveryError::Unreachable(format!("{url}: {error}")))?;
        let response = respond(port).await;
        self.world.pause(1..20).await;
        let response = response.filter(|_| self.world.lock().reaches(self.host, to));
        response.ok_or_else(|| DiscoveryError::Unusable(format!("{url}: no response")))
    }
}

impl Environment for Process {
    async fn machine(&self, urls: Vec<PeerUrl>, join: &[PeerUrl]) -> Machine {
        let world = self.world.lock();
        Machine {
            host_name: if world.style == Style::Aliases { "machine".to_owned() } else { format!("kv{}", self.host) },
            local_urls: urls.into_iter().filter(|url| world.resolve(self.host, url) == Some(self.host)).collect(),
            routed_url: join.first().map(|_| world.address_url(self.host)),
        }
    }

    async fn listen(&self, _: &[PeerUrl], report: Report) -> Result<(), StartError> {
        self.world.lock().host(self.host).port = Some(Port::Starting(report.into()));
        Ok(())
    }

    fn take_inbound_peers(&self) -> BTreeSet<PeerUrl> {
        std::mem::take(&mut self.world.lock().host(self.host).callers)
    }

    /// The simulated network has no certificates.
    fn trust_hosts(&self, _: &[raftkv_log::Member]) {}

    async fn discover(self, url: PeerUrl) -> Result<Report, DiscoveryError> {
        let respond = |port| async move {
            match port {
                Port::Starting(report) => Some(*report),
                Port::Running(member) => member.view().await.map(Report::Member),
            }
        };
        self.request(&url, respond).await
    }

    async fn invite(self, url: PeerUrl, own: ClusterView) {
        if let Ok((host, Port::Starting(_))) = self.connect(&url).await {
            self.world.lock().host(host).record_caller(&own.urls);
        }
    }

    async fn join(&self, url: &PeerUrl, request: &JoinRequest) -> Result<Result<u64, ChangeFailure>, DiscoveryError> {
        let respond = |port| async move {
            let Port::Running(member) = port else { return None };
            let discover = |url| member.process.clone().discover(url);
            match verify_joiner(request.clone(), &member.view().await?, discover).await {
                Ok(change) => {
                    if matches!(change, Change::Join(_)) {
                        self.world.lock().count("Join");
                    }
                    member.ask(|reply| Event::Join { change, reply }).await
                }
                Err(conflict) => Some(Err(conflict.into())),
            }
        };
        self.request(url, respond).await
    }

    fn record_wait(&self, what: WaitsFor) {
        let mut world = self.world.lock();
        if world.host(self.host).waits_for.replace(what) != Some(what) {
            world.count(row_of_wait(what));
        }
        if what == WaitsFor::Operator && world.rng.u32(0..20) == 0 {
            world.note(format_args!("the operator deletes what host {} has set aside", self.host));
            self.disk.delete_tree(&world.data_dir(self.host).path.join(SET_ASIDE));
        }
    }

    fn now_micros(&self) -> u64 {
        self.world.lock().wall_clock_micros()
    }
}
