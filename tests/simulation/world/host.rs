//! The simulated hosts. A host has a disk, which survives its processes, and runs at most one
//! process. It can lose power at any disk operation, be killed, be frozen, and start again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raftkv_cluster::{Member, MemberId, PeerUrl, bootstrap_hash};
use raftkv_log::StartError;
use raftkv_log::discovery::ClusterView;
use raftkv_log::internal::ReplayHook;
use raftkv_log::metrics::Metrics;
use raftkv_log::testing::{DataDir, Opened};
use raftkv_store::{Service, Store};
use raftkv_transport::PeerEvent;
use raftkv_wal::testing::MemoryDisk;
use tokio::sync::{oneshot, watch};

use crate::startup::{Directory, Mistake, Starting, Volume};
use crate::world::dns::Dns;
use crate::world::process::Process;
use crate::world::settings::Settings;
use crate::world::{Millis, World, lock};

/// Delay before a joining host retries.
const JOIN_RETRY_MILLIS: Millis = 200;
/// Delay before a start is retried on a hung disk.
const HUNG_START_MILLIS: Millis = 100;

/// At most this much of a cluster-wide pause counts against leases.
const PAUSE_COUNTED_MILLIS_MAX: Millis = 1000;

/// Whether a host may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// The host is running, or may be started.
    Healthy,
    /// The process refused to start because the data is corrupt or wiped. Holds the error.
    Lost(String),
    /// The member was removed from the cluster.
    Removed,
    /// An operator keeps the host stopped.
    Stopped,
}

pub struct Host {
    pub id: u64,
    /// Settings of the running or the next process.
    pub settings: Settings,
    /// The addresses at which its processes listen. While the member moves, there are two.
    pub urls: Vec<PeerUrl>,
    /// The number of times that the member was moved to another address.
    pub moves: u64,
    /// The last move was acknowledged, and the old address is still open.
    pub has_moved: bool,
    /// A move request is in flight.
    pub is_moving: bool,
    pub dns: Dns,
    /// A firewall drops new connections to this host.
    pub is_firewalled: bool,
    /// Its TLS handshakes with all peers fail.
    pub has_wrong_secret: bool,
    /// Members of established clusters that have tried to connect to the current process.
    pub inbound_peers: BTreeSet<PeerUrl>,
    pub disk: MemoryDisk,
    pub directory: Directory,
    /// What the path of the data directory leads to, if the current process has opened other files.
    pub next_volume: Option<Volume>,
    pub state: State,
    /// An older version of raftkv is installed.
    pub is_old: bool,
    pub mistake: Option<Mistake>,
    /// Its flags have `--auto-rejoin false`.
    pub rejoins_manually: bool,
    /// Number of process starts. Host ID and generation identify a process.
    pub generation: u64,
    /// The process while it runs the shipped startup.
    pub starting: Option<Starting>,
    /// The process once it runs raft.
    pub process: Option<Process>,
    /// A request to join is in progress.
    pub joining: bool,
    /// On its first start, the host joins a cluster instead of bootstrapping one.
    pub joiner: bool,
    pub tick: Duration,
    /// Minimum and maximum duration of a sync.
    pub sync_millis_min: Millis,
    pub sync_millis: Millis,
    /// If set, a sync also takes the time to write its bytes.
    pub disk_bytes_per_second: Option<u64>,
    /// The end of the last sync.
    pub syncs_until: Millis,
    /// The syncs of the log's thread so far. Those of snapshots grow with the state instead.
    pub log_syncs: u64,
    /// While true, the disk is hung and log writes block.
    pub hung: watch::Sender<bool>,
    /// While false, the log gets no new spare segment.
    pub prepares_spares: bool,
    /// Offset of the host's wall clock from simulated time.
    pub clock_micros: i64,
    /// A disk operation was made to fail in this generation, so the process may stop.
    pub disk_fault: bool,
    /// The disk space was limited in this generation. The process may stop only if it has used up
    /// its reserve.
    pub disk_limited: bool,
    /// The end of the backoff after a snapshot failed on a full disk.
    pub snapshot_waits_until: Millis,
    /// A bit was flipped since the last run. The next start may fail and name a file in `flipped`.
    pub corrupt: bool,
    /// All files with a flipped bit. Recovery may have skipped a corrupt frame earlier and notice
    /// only now that data is missing.
    pub flipped: BTreeSet<PathBuf>,
    /// The data directory was deleted, so the other members must reject this host.
    pub wiped: bool,
    /// Another member has rejected this directory.
    pub rejected: bool,
    /// Metrics of the next process.
    pub metrics: Arc<Metrics>,
    /// At the next power cut of a script, only the first sector of the unsynced data survives.
    pub tears: bool,
}

impl Host {
    /// Whether a process accepts connections at the peer port.
    pub fn listens(&self) -> bool {
        self.process.is_some() || self.starting.as_ref().is_some_and(|starting| starting.report.is_some())
    }

    /// Records that a member of an established cluster has connected.
    pub fn record_inbound_peer(&mut self, urls: Vec<PeerUrl>) {
        self.inbound_peers.extend(urls);
        if let Some(starting) = &mut self.starting {
            starting.was_called = true;
        }
    }

    /// Leaves only this much free space on the disk.
    pub fn limit_disk(&mut self, free_bytes: u64) {
        self.disk_limited = true;
        self.disk.set_capacity(Some(self.disk.used_bytes() + free_bytes));
    }

    /// Makes a disk operation fail, after `ahead` others.
    pub fn fail_disk(&mut self, ahead: u64) {
        self.disk_fault = true;
        self.disk.fail_at(self.disk.operations() + ahead);
    }
}

/// Returns the address of a host after this number of moves.
pub fn url(id: u64, moves: u64) -> PeerUrl {
    PeerUrl::parse(&format!("http://10.0.{moves}.1:{}", 10_000 + id)).expect("the URL is valid")
}

/// Returns a member that has never moved.
pub fn member(id: u64) -> Member {
    Member { id: MemberId(id), urls: vec![url(id, 0)] }
}

impl World {
    /// Adds a host without starting it. On its first start, an initial member bootstraps the
    /// cluster, and any other host joins it.
    pub fn add_host(&mut self, id: u64, initial_member: bool) {
        let disk = MemoryDisk::seeded(self.rng.u64(..));
        let is_old = self.has_old_versions && (initial_member || self.scripted || self.rng.bool());
        let host = Host {
            id,
            settings: self.settings.clone(),
            urls: vec![url(id, 0)],
            moves: 0,
            has_moved: false,
            is_moving: false,
            dns: Dns::default(),
            is_firewalled: false,
            has_wrong_secret: false,
            inbound_peers: BTreeSet::new(),
            disk,
            directory: Directory::default(),
            next_volume: None,
            state: State::Healthy,
            is_old,
            mistake: None,
            rejoins_manually: false,
            generation: 0,
            starting: None,
            process: None,
            joining: false,
            joiner: !initial_member,
            tick: Duration::from_millis(100),
            sync_millis_min: 0,
            sync_millis: 1,
            disk_bytes_per_second: None,
            syncs_until: 0,
            log_syncs: 0,
            hung: watch::Sender::new(false),
            prepares_spares: true,
            clock_micros: 0,
            disk_fault: false,
            disk_limited: false,
            snapshot_waits_until: 0,
            corrupt: false,
            flipped: BTreeSet::new(),
            wiped: false,
            rejected: false,
            metrics: Arc::default(),
            tears: false,
        };
        self.hosts.insert(id, host);
    }

    /// Returns the process of this generation, if it is still running.
    pub fn process(&self, id: u64, generation: u64) -> Option<&Process> {
        self.hosts.get(&id)?.process.as_ref().filter(|process| process.generation == generation)
    }

    /// Returns the process of a host that is known to run raft.
    pub fn process_mut(&mut self, id: u64) -> &mut Process {
        self.host(id).process.as_mut().expect("the process is running")
    }

    /// Returns the service of a host, if it runs raft.
    pub fn service(&self, id: u64) -> Option<Service> {
        Some(self.hosts.get(&id)?.process.as_ref()?.service.clone())
    }

    /// Whether the process of this generation is still running, and its disk has power.
    pub fn is_up(&self, id: u64, generation: u64) -> bool {
        self.process(id, generation).is_some() && !self.hosts[&id].disk.has_stopped()
    }

    pub fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.get_mut(&id).expect("the host exists")
    }

    /// Whether the process of a host considers itself the leader.
    pub fn leads(&self, id: u64) -> bool {
        self.hosts[&id]
            .process
            .as_ref()
            .is_some_and(|process| process.handle.leadership().leader == Some(MemberId(process.member)))
    }

    /// Returns the hosts with a running process that is not frozen.
    pub fn running(&self) -> Vec<u64> {
        let runs = |host: &&Host| host.process.as_ref().is_some_and(|process| !process.gate.is_frozen());
        self.hosts.values().filter(runs).map(|host| host.id).collect()
    }

    pub fn data_dir(&self, id: u64) -> DataDir {
        DataDir {
            disk: Arc::new(self.hosts[&id].disk.clone()),
            // Members that defragment must keep the same state as the others.
            replay_hook: id.is_multiple_of(2).then(|| ReplayHook::new(Store::defragment_at_once)),
            path: "/data".into(),
            segment_bytes: self.hosts[&id].settings.segment_bytes,
            policy: self.hosts[&id].settings.policy(),
            metrics: self.hosts[&id].metrics.clone(),
        }
    }

    pub fn wall_clock_micros(&self, id: u64) -> u64 {
        // The world starts in 2026.
        (1_780_000_000_000_000 + self.now() as i64 * 1000 + self.hosts[&id].clock_micros) as u64
    }

    /// Starts the process of a healthy host, if none is running.
    pub fn start(&mut self, id: u64) {
        let host = self.host(id);
        if host.process.is_some() || host.starting.is_some() || host.joining || host.state != State::Healthy {
            return;
        }
        if *host.hung.borrow() {
            return self.after(HUNG_START_MILLIS, move |world| world.start(id));
        }
        host.disk_fault = host.disk.has_pending_fault();
        host.disk_limited = host.disk.has_capacity_limit();
        if self.is_supervised { self.run_startup(id) } else { self.open_directory(id) }
    }

    /// Starts the member with the ID of the host, without the shipped startup.
    fn open_directory(&mut self, id: u64) {
        // An operator upgrades one member after the other.
        let may_be_upgraded = self.hosts[&id].is_old && !self.scripted && self.oracle.cluster_id.is_some();
        if may_be_upgraded && (!self.has_old_versions || self.rng.u32(0..4) == 0) {
            self.host(id).is_old = false;
        }
        if self.settings_vary {
            let settings = Settings::random(&mut self.rng);
            self.host(id).settings = settings;
        }
        let _host = tracing::info_span!("host", id).entered();
        let (data_dir, clock) = (self.data_dir(id), self.wall_clock_micros(id));
        let joiner = self.hosts[&id].joiner;
        let started = match self.recover(id, &data_dir, clock) {
            Ok(Some(opened)) => Ok(opened),
            Ok(None) if joiner => return self.join(id),
            Ok(None) => {
                let initial_members: Vec<Member> =
                    self.hosts.values().filter(|host| !host.joiner).map(|host| member(host.id)).collect();
                data_dir.create(bootstrap_hash(&initial_members), MemberId(id), None, &initial_members, clock)
            }
            Err(error) => Err(error),
        };
        let members = started.as_ref().map_or(Vec::new(), |opened| opened.replay.members_in_log());
        self.run_opened(id, &data_dir, started, members);
    }

    /// Opens the log of an earlier start, if there is one. A first start that has failed before its
    /// last file leaves an unused log, which this discards as the shipped startup does.
    fn recover(&self, id: u64, data_dir: &DataDir, clock: u64) -> Result<Option<Opened<Store>>, StartError> {
        let Some(identity) = data_dir.identity()? else { return Ok(None) };
        let opened = data_dir.recover(identity, clock)?;
        let is_complete = self.hosts[&id].disk.content(Path::new("/data/wal/identity")).is_some();
        if is_complete || !opened.replay.is_fresh() {
            return Ok(Some(opened));
        }
        data_dir.discard_unused_log(opened)?;
        Ok(None)
    }

    /// Runs raft if the directory could be opened.
    fn run_opened(
        &mut self,
        id: u64,
        data_dir: &DataDir,
        opened: Result<Opened<Store>, StartError>,
        members: Vec<Member>,
    ) {
        if self.hosts[&id].disk.has_stopped() {
            return self.cut_power(id);
        }
        if let Err(error) = opened.and_then(|opened| self.run(id, data_dir, opened, members, Vec::new())) {
            self.start_failed(id, &error.to_string());
        }
    }

    /// Handles a failed start. It is legal only if a fault explains it.
    fn start_failed(&mut self, id: u64, why: &str) {
        let host = self.host(id);
        if host.disk.has_stopped() {
            return self.cut_power(id);
        }
        let disk_failed = host.disk_fault || host.disk_limited;
        let is_named = |file: &PathBuf| why.contains(&*file.to_string_lossy());
        let corrupt = host.corrupt && host.flipped.iter().any(is_named);
        self.note_because(format_args!("host {id} does not start: "), why);
        if corrupt {
            self.host(id).state = State::Lost(why.to_owned());
        } else if disk_failed {
            self.start_later(id, 1000);
        } else {
            self.oracle.fail(format!("host {id} does not start: {why}"));
        }
    }

    /// Asks a random member for the membership. Retries until a member knows this host.
    fn join(&mut self, id: u64) {
        let others: Vec<u64> = self.running().into_iter().filter(|other| *other != id).collect();
        let asked = match others.first() {
            Some(first) if self.scripted => Some(*first),
            Some(_) => Some(others[self.rng.usize(0..others.len())]),
            None => None,
        };
        let (reply, response) = oneshot::channel();
        let sent =
            asked.filter(|other| self.net.reaches(id, *other) && self.net.reaches(*other, id)).is_some_and(|other| {
                let process = self.hosts[&other].process.as_ref().expect("the process is running");
                process.peer_events.try_send(PeerEvent::Describe { reply }).is_ok()
            });
        if !sent {
            return self.after(JOIN_RETRY_MILLIS, move |world| world.start(id));
        }
        self.host(id).joining = true;
        let world = self.shared();
        tokio::spawn(async move {
            let response = response.await;
            let mut world = lock(&world);
            world.host(id).joining = false;
            let host = &world.hosts[&id];
            let lists_host = |view: &ClusterView| {
                let is_listed = view.member_at(&host.urls).is_some_and(|member| member.id == MemberId(id));
                is_listed && view.cluster_id.is_some() && view.command_format <= host.command_format()
            };
            match response.ok().filter(lists_host) {
                Some(view) => world.create_joiner(id, view),
                None if world.removed.contains(&id) => world.host(id).state = State::Removed,
                None => world.after(JOIN_RETRY_MILLIS, move |world| world.start(id)),
            }
        });
    }

    fn create_joiner(&mut self, id: u64, view: ClusterView) {
        let (data_dir, clock) = (self.data_dir(id), self.wall_clock_micros(id));
        let ClusterView { cluster_id, initial_members, members, .. } = view;
        let created =
            data_dir.create(bootstrap_hash(&initial_members), MemberId(id), cluster_id, &initial_members, clock);
        self.run_opened(id, &data_dir, created, members);
    }

    /// Kills the process of a host, as `kill -9` does. The disk keeps all written data, synced or
    /// not.
    pub fn kill(&mut self, id: u64) {
        self.host(id).starting = None;
        if self.hosts[&id].process.is_some() {
            self.note(format_args!("host {id}: process ended"));
            self.host(id).process = None;
        }
    }

    /// Kills the process of a host, and deletes its data directory.
    pub fn wipe(&mut self, id: u64) {
        self.kill(id);
        let disk = MemoryDisk::seeded(self.rng.u64(..));
        let host = self.host(id);
        host.disk = disk;
        host.directory = Directory::default();
        host.flipped.clear();
        host.wiped = true;
        self.note(format_args!("host {id}: data directory wiped"));
    }

    /// Cuts the power. Unsynced data may be lost, whole or in part.
    pub fn cut_power(&mut self, id: u64) {
        let mut rng = self.rng.fork();
        // Probability per mille that an unsynced sector survives.
        let survives = [0, 1000, 500, 900, 100][rng.usize(0..5)];
        // Each task of the process calls this. Only the first call records the event.
        if self.host(id).starting.take().is_some() {
            self.note(format_args!("host {id}: power lost before raft starts"));
        } else if self.hosts[&id].process.is_some() || self.hosts[&id].disk.has_stopped() {
            self.note(format_args!("host {id}: power lost"));
        }
        let scripted = self.scripted;
        let host = self.host(id);
        host.process = None;
        let mut tears = std::mem::take(&mut host.tears);
        host.disk.crash(&mut || {
            if scripted { std::mem::take(&mut tears) } else { rng.u32(0..1000) < survives }
        });
        let pause = self.rng.u64(200..5000);
        self.start_later(id, pause);
    }

    /// Schedules a start. In a script, only commands start hosts.
    pub fn start_later(&mut self, id: u64, pause: Millis) {
        if !self.scripted {
            self.after(pause, move |world| world.start(id));
        }
    }

    /// Starts a graceful shutdown, as SIGTERM does.
    pub fn stop(&mut self, id: u64) {
        if let Some(process) = self.host(id).process.as_mut() {
            process.stopping = true;
            process.stop.cancel();
            self.note(format_args!("host {id}: stopping"));
        }
    }

    pub fn freeze(&mut self, id: u64) {
        if let Some(process) = self.host(id).process.as_mut() {
            process.gate.freeze();
            process.was_frozen = true;
            self.note(format_args!("host {id}: frozen"));
        }
    }

    pub fn thaw(&mut self, id: u64) {
        if let Some(process) = self.host(id).process.as_ref().filter(|process| process.gate.is_frozen()) {
            process.gate.thaw();
            self.note(format_args!("host {id}: thawed"));
            self.end_common_pause();
        }
    }

    /// Freezes all hosts, as when a laptop is suspended.
    pub fn freeze_all(&mut self) {
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        ids.into_iter().for_each(|id| self.freeze(id));
        self.paused_since.get_or_insert(self.now());
    }

    pub fn thaw_all(&mut self) {
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        ids.into_iter().for_each(|id| self.thaw(id));
    }

    /// Ends a cluster-wide pause, because a host is running again.
    pub fn end_common_pause(&mut self) {
        if let Some(since) = self.paused_since.take() {
            self.paused_millis += (self.now() - since).saturating_sub(PAUSE_COUNTED_MILLIS_MAX);
        }
    }
}
