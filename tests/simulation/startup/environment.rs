//! Runs the shipped startup on a simulated host, and checks its decision.

use std::collections::BTreeSet;
use std::time::Duration;

use raftkv_cluster::MemberId;
use raftkv_log::discovery::{ClusterView, DiscoveryError, Report};
use raftkv_log::testing::startup::Started;
use raftkv_log::testing::startup::address::Machine;
use raftkv_log::testing::startup::decision::WaitsFor;
use raftkv_log::testing::startup::environment::Environment;
use raftkv_log::testing::{DataDir, Opened, SET_ASIDE, startup};
use raftkv_log::{ChangeFailure, ClusterChange, JoinRequest, Member, PeerUrl, StartError};
use raftkv_node::Stopped;
use raftkv_store::Store;
use raftkv_transport::{PeerEvent, verify_joiner};
use raftkv_wal::identity::DirectoryIdentity;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::coverage::{count_row, row_of_wait};
use super::flags::Style;
use super::{Defect, VISITOR, client};
use crate::checkers::deletions;
use crate::world::{Shared, World, lock, sleep_random};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A process that does not run raft yet.
pub struct Starting {
    /// What it serves at the peer port, once that is bound.
    pub report: Option<Report>,
    /// Whether a member of an established cluster has connected.
    pub was_called: bool,
    pub waits_for: Option<WaitsFor>,
    task: AbortHandle,
}

impl Drop for Starting {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl World {
    /// Starts a process with the flags of its host.
    pub fn run_startup(&mut self, host: u64) {
        self.note(format_args!("host {host} begins its startup"));
        self.open_next_volume(host);
        if self.deployment.interrupts_starts && self.rng.u32(0..3) == 0 {
            let disk = &self.hosts[&host].disk;
            disk.stop_at(disk.operations() + self.rng.u64(1..150));
        }
        let (world, flags, data_dir) = (self.shared(), self.flags(host), self.data_dir(host));
        let task = self.spawn_gated(host, self.new_gate(host), async move {
            let settings = lock(&world).hosts[&host].settings.shared.clone();
            let environment = SimulatedEnvironment { world: world.clone(), host };
            let started = tokio::select! {
                biased;
                started = startup::open(&flags, &settings, &data_dir, &environment) => started,
                error = data_dir.clone().watch(DataDir::check_path_at_startup) => Err(error.into()),
            };
            let mut world = lock(&world);
            // Ignore whatever a power cut has caused.
            let has_power = |world: &World| !world.hosts[&host].disk.has_stopped();
            if has_power(&world)
                && let Err(error) = started.and_then(|started| world.serve(host, started, &data_dir))
                && has_power(&world)
            {
                world.on_start_error(host, &error);
            }
        });
        self.host(host).inbound_peers.clear();
        self.host(host).starting = Some(Starting { report: None, was_called: false, waits_for: None, task });
    }

    /// Runs raft and the monitor after the startup, as the server does.
    fn serve(&mut self, host: u64, started: Started<Store>, data_dir: &DataDir) -> Result<(), StartError> {
        let Started { opened, members, own_urls, monitor, .. } = started;
        if let Err(why) = self.check_start(host, &opened) {
            self.oracle.fail(why);
        }
        let replaced = data_dir.clone().watch_files(&opened, |_| Vec::new());
        self.run(host, data_dir, opened, members, own_urls)?;
        let world = self.shared();
        self.spawn(host, async move {
            let error = replaced.await;
            lock(&world).on_stop(host, &Stopped::Wal(error));
        });
        self.host(host).starting = None;
        let process = self.hosts[&host].process.as_ref().expect("the process was just created");
        let (handle, events, cluster_id) = (process.handle.clone(), process.peer_events.clone(), process.cluster_id);
        self.spawn(host, monitor.run(SimulatedEnvironment { world: self.shared(), host }, events));
        if !self.hosts[&host].directory.is_outside() {
            if let Some(cluster_id) = cluster_id {
                self.oracle.identified(host, cluster_id);
            }
            self.spawn(host, client::send_requests(self.shared(), host, handle));
            self.spawn(host, client::record_views(self.shared(), host));
        }
        Ok(())
    }

    /// Checks and counts the decision of the startup.
    fn check_start(&mut self, host: u64, opened: &Opened<Store>) -> Result<(), String> {
        let DirectoryIdentity { member: id, directory_id, cluster_id, .. } = opened.identity;
        let style = self.deployment.style;
        let was_called = self.hosts[&host].starting.as_ref().is_some_and(|starting| starting.was_called);
        let directory = &mut self.host(host).directory;
        let has_healed = directory.defect.is_some_and(Defect::heals) && directory.id != directory_id;
        if has_healed {
            (directory.defect, directory.is_unsafe, directory.is_initial) = (None, false, false);
        }
        if has_healed && cluster_id.is_none() {
            return Err(format!("host {host} bootstraps after it has set its files aside"));
        }
        if directory.is_unsafe {
            return Err(format!("host {host} runs again, although it knew that its directory is unsafe"));
        }
        if host == VISITOR && directory.defect != Some(Defect::Copy) {
            return Err(format!("the visitor runs as member {id}"));
        }
        if style != Style::Join && directory.is_initial && id != MemberId(host) {
            return Err(format!("initial member {host} has ID {id}"));
        }
        directory.id = directory_id;
        // Without a list, only an inbound peer can tell the first host that its cluster exists.
        if style == Style::Join && host == 1 && !directory.is_initial && directory.defect != Some(Defect::Unmounted) {
            if cluster_id.is_none() && !was_called {
                directory.defect = Some(Defect::Stray);
            } else if cluster_id.is_some() {
                directory.defect.take_if(|defect| *defect == Defect::Stray);
            }
        }
        let defect = directory.defect.map_or(String::new(), |defect| format!(" ({defect:?})"));
        self.note(format_args!("host {host} runs as member {id}{defect}"));
        if has_healed {
            count_row("Set aside");
            deletions::check_healing(self, host)?;
        }
        count_row(match cluster_id {
            _ if !opened.replay.is_fresh() || opened.is_restored() => "Resume",
            Some(_) => "Start",
            None => "Bootstrap",
        });
        Ok(())
    }
}

#[derive(Clone)]
struct SimulatedEnvironment {
    world: Shared,
    host: u64,
}

impl Environment for SimulatedEnvironment {
    async fn machine(&self, urls: Vec<PeerUrl>, join: &[PeerUrl]) -> Machine {
        let (world, host) = (lock(&self.world), self.host);
        let has_alias = world.deployment.style == Style::Aliases;
        Machine {
            host_name: if has_alias { "machine".to_owned() } else { format!("kv{host}") },
            local_urls: urls.into_iter().filter(|url| world.resolve(host, url) == Some(host)).collect(),
            routed_url: join.first().map(|_| world.hosts[&host].urls[0].clone()),
        }
    }

    async fn listen(&self, _: &[PeerUrl], report: Report) -> Result<(), StartError> {
        lock(&self.world).host(self.host).starting.as_mut().expect("the startup runs").report = Some(report);
        Ok(())
    }

    fn take_inbound_peers(&self) -> BTreeSet<PeerUrl> {
        std::mem::take(&mut lock(&self.world).host(self.host).inbound_peers)
    }

    /// The simulated network has no certificates.
    fn trust_hosts(&self, _: &[Member]) {}

    async fn discover(self, url: PeerUrl) -> Result<Report, DiscoveryError> {
        discover(self.world, self.host, url).await
    }

    async fn invite(self, url: PeerUrl, own: ClusterView) {
        let Ok(to) = connect(&self.world, self.host, &url).await else { return };
        let mut world = lock(&self.world);
        if world.hosts[&to].starting.is_some() {
            world.host(to).record_inbound_peer(own.urls);
        }
    }

    async fn join(
        &self,
        url: &PeerUrl,
        request: &JoinRequest,
    ) -> Result<Result<MemberId, ChangeFailure>, DiscoveryError> {
        let world = &self.world;
        let to = connect(world, self.host, url).await?;
        let response = handle_join(world, to, request.clone()).await;
        send_back(world, to, self.host, response).await
    }

    fn record_wait(&self, what: WaitsFor, reason: &str) {
        let (mut world, host) = (lock(&self.world), self.host);
        // Clients get the reason in a 503, which tells them that their write was not applied.
        if reason.contains("outcome unknown") {
            world.oracle.fail(format!("host {host} would give its clients a wrong outcome: {reason}"));
        }
        if world.host(host).starting.as_mut().expect("the startup runs").waits_for.replace(what) != Some(what) {
            count_row(row_of_wait(what));
        }
        if what == WaitsFor::Operator && world.rng.u32(0..20) == 0 {
            world.note(format_args!("the operator deletes what host {host} has set aside"));
            world.hosts[&host].disk.delete_tree(&world.data_dir(host).path.join(SET_ASIDE));
            world.host(host).directory.is_copy_deleted = true;
        }
    }

    fn now_micros(&self) -> u64 {
        lock(&self.world).wall_clock_micros(self.host)
    }
}

/// Requests the report of the process at `url`, from host `from`.
pub async fn discover(world: Shared, from: u64, url: PeerUrl) -> Result<Report, DiscoveryError> {
    let to = connect(&world, from, &url).await?;
    let mut report = lock(&world).hosts[&to].starting.as_ref().and_then(|starting| starting.report.clone());
    if report.is_none() {
        report = describe(&world, to).await.map(Report::Member);
    }
    send_back(&world, to, from, report).await
}

/// Connects to a URL. Returns the host that accepts the connection.
async fn connect(world: &Shared, from: u64, url: &PeerUrl) -> Result<u64, DiscoveryError> {
    sleep_random(world, 1..20).await;
    {
        let world = lock(world);
        let is_reachable = |to: &u64| world.net.reaches(from, *to) && world.passes_firewall(from, *to);
        match world.resolve(from, url).filter(is_reachable) {
            Some(to) if world.hosts[&to].listens() => return Ok(to),
            Some(_) => return Err(DiscoveryError::Unreachable(format!("{url}: connection refused"))),
            None => {}
        }
    }
    sleep(CONNECT_TIMEOUT).await;
    Err(DiscoveryError::Unreachable(format!("{url}: timed out")))
}

/// Carries a response, if there is one. A partition may lose it.
async fn send_back<T>(world: &Shared, from: u64, to: u64, response: Option<T>) -> Result<T, DiscoveryError> {
    sleep_random(world, 1..20).await;
    let response = response.filter(|_| lock(world).net.reaches(from, to));
    response.ok_or_else(|| DiscoveryError::Unusable(format!("no response from host {from}")))
}

/// Handles a request to join at a host, as its transport does.
async fn handle_join(world: &Shared, host: u64, request: JoinRequest) -> Option<Result<MemberId, ChangeFailure>> {
    let view = describe(world, host).await?;
    let change = match verify_joiner(request, &view, |url| discover(world.clone(), host, url)).await {
        Ok(change) => change,
        Err(conflict) => return Some(Err(conflict.into())),
    };
    if matches!(change, ClusterChange::Join(_)) {
        count_row("Join");
    }
    ask(world, host, |reply| PeerEvent::Join { change, reply }).await
}

pub async fn describe(world: &Shared, host: u64) -> Option<ClusterView> {
    ask(world, host, |reply| PeerEvent::Describe { reply }).await
}

/// Sends a request to the node of a host. Returns `None` if it does not respond.
async fn ask<T>(world: &Shared, host: u64, request: impl FnOnce(oneshot::Sender<T>) -> PeerEvent) -> Option<T> {
    let generation = lock(world).hosts[&host].generation;
    let events = lock(world).process(host, generation)?.peer_events.clone();
    let (reply, response) = oneshot::channel();
    events.send(request(reply)).await.ok()?;
    let response = timeout(RESPONSE_TIMEOUT, response).await.ok()?.ok()?;
    lock(world).is_up(host, generation).then_some(response)
}
