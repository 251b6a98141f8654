//! The hosts, the network between them, and the supervisor that restarts their processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fastrand::Rng;
use raftkv_log::PeerUrl;
use raftkv_log::discovery::ClusterView;
use raftkv_log::replica::data_dir::DataDir;
use raftkv_log::replica::startup::decision::WaitsFor;
use raftkv_log::wal::disk_memory::MemoryDisk;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::coverage::table_rows;
use super::flags::{Mistake, Style};
use super::oracle::Oracle;
use super::process::{Port, Process};
use crate::faults::pick;
use crate::run::Counts;
use crate::settings::Settings;
use crate::world::Millis;

/// The number of a host that must never become a member.
pub const VISITOR: u64 = 100;

#[derive(Default)]
pub struct Host {
    pub directory: Directory,
    pub address: u16,
    /// DNS returns `old_address` until this time.
    pub dns_stale_until: Millis,
    pub old_address: u16,
    /// The supervisor starts no process before this time.
    pub down_until: Millis,
    /// Ends the current process.
    pub kill: Option<CancellationToken>,
    pub port: Option<Port>,
    pub callers: BTreeSet<PeerUrl>,
    /// Whether a member of an established cluster has connected to the current process.
    pub was_called: bool,
    /// What the current process last waited for.
    pub waits_for: Option<WaitsFor>,
    /// Whether a firewall drops new connections to this host.
    pub is_firewalled: bool,
    /// Whether this host can resolve no names.
    pub lacks_dns: bool,
    pub rejoins_manually: bool,
    pub mistake: Option<Mistake>,
}

impl Host {
    /// Whether its process has started raft.
    pub fn is_running(&self) -> bool {
        matches!(self.port, Some(Port::Running(_)))
    }

    pub fn record_caller(&mut self, urls: &[PeerUrl]) {
        self.callers.extend(urls.iter().cloned());
        self.was_called = true;
    }
}

/// A data directory, and what the simulation knows about it.
#[derive(Default)]
pub struct Directory {
    pub disk: MemoryDisk,
    /// Whether the host has had this directory since before the first bootstrap.
    pub is_initial: bool,
    pub defect: Option<Defect>,
    /// Whether a process has exited because of the defect, which it must therefore remember.
    pub is_unsafe: bool,
    /// The directory ID with which a member last ran.
    pub id: u64,
    /// Its latest view of the cluster with the data.
    pub view: Option<ClusterView>,
}

/// What is wrong with a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// A bit has flipped, perhaps an unused one.
    Corrupt,
    RolledBack,
    /// It was rolled back to when it was the only member.
    Outgrown,
    /// The original is in use on another host.
    Copy,
    /// The cluster knows the member by another directory ID.
    Unknown,
    Removed,
    /// Its cluster was lost, and recovered on another host.
    Replaced,
    /// It bootstrapped a second cluster, because it could not detect the first.
    Stray,
    /// It was restored while the cluster still works.
    Restored,
    /// It receives entries of a kind that only a newer version knows.
    NewerEntries,
    /// It receives commands that only a newer version can decode.
    NewerCommands,
}

impl Defect {
    /// Whether the member rejoins without an operator.
    pub fn heals(self) -> bool {
        matches!(self, Defect::Corrupt | Defect::RolledBack | Defect::Outgrown)
    }
}

impl Directory {
    /// Whether it is not a part of the cluster with the data. Such a directory has no clients.
    pub fn is_outside(&self) -> bool {
        matches!(
            self.defect,
            Some(Defect::Copy | Defect::Outgrown | Defect::Replaced | Defect::Stray | Defect::Restored)
        )
    }

    pub fn is_voter(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.voters.contains(&view.id))
    }
}

pub struct World {
    started: Instant,
    pub rng: Rng,
    pub style: Style,
    pub settings: Settings,
    /// The hosts by their number, which is independent of the member ID.
    pub hosts: BTreeMap<u64, Host>,
    /// Pairs of hosts that cannot reach each other.
    pub cut: BTreeSet<(u64, u64)>,
    /// Whether a host may lose power while it starts.
    pub interrupts_starts: bool,
    /// Whether an address has changed since the cluster was last healthy.
    pub has_moved: bool,
    last_address: u16,
    pub oracle: Oracle,
    pub events: Vec<String>,
    pub counts: Counts,
}

#[derive(Clone)]
pub struct Shared(Arc<Mutex<World>>);

impl Shared {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let style = Style::of(seed);
        let (size, settings) = (pick(&mut rng, &[3, 3, 3, 5]), Settings::random(&mut rng));
        let mut world = World {
            started: Instant::now(),
            rng,
            style,
            settings,
            hosts: BTreeMap::new(),
            cut: BTreeSet::new(),
            interrupts_starts: true,
            has_moved: false,
            last_address: 0,
            oracle: Oracle::default(),
            events: Vec::new(),
            counts: table_rows(),
        };
        world.note(format_args!("{size} hosts, {style:?}"));
        (1..=size).for_each(|host| world.add_host(host).directory.is_initial = true);
        Shared(Arc::new(Mutex::new(world)))
    }

    /// Locks the world, also after a failed check has panicked.
    pub fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sleeps for a random time.
    pub async fn pause(&self, millis: Range<Millis>) {
        let millis = self.lock().rng.u64(millis);
        sleep(Duration::from_millis(millis)).await;
    }

    /// Starts every process that is down, regardless of why it ended.
    pub fn supervise(&self) {
        let mut world = self.lock();
        for host in Vec::from_iter(world.hosts.keys().copied()) {
            let disk = world.host(host).directory.disk.clone();
            if disk.has_stopped() {
                world.cut_power(host);
            } else if world.host(host).kill.is_none() && world.host(host).down_until <= world.now() {
                if world.interrupts_starts && world.rng.u32(0..3) == 0 {
                    disk.stop_at(disk.operations() + world.rng.u64(1..150));
                }
                world.note(format_args!("host {host} starts"));
                let killed = world.host(host).kill.insert(CancellationToken::new()).clone();
                Process { world: self.clone(), host, disk, killed }.start();
            }
        }
    }
}

impl World {
    pub fn now(&self) -> Millis {
        self.started.elapsed().as_millis() as Millis
    }

    pub fn wall_clock_micros(&self) -> u64 {
        1_780_000_000_000_000 + self.now() * 1000
    }

    pub fn note(&mut self, event: impl Display) {
        let line = format!("{:.3} {event}", self.now() as f64 / 1000.0);
        tracing::info!("{line}");
        self.events.push(line);
    }

    /// Counts that a row of a table in `docs/design/startup.md` was reached.
    pub fn count(&mut self, row: &'static str) {
        *self.counts.get_mut(row).unwrap_or_else(|| panic!("no table has the row {row}")) += 1;
    }

    pub fn host(&mut self, host: u64) -> &mut Host {
        self.hosts.get_mut(&host).expect("the host exists")
    }

    /// Returns the hosts that should be members.
    pub fn numbers(&self) -> Vec<u64> {
        self.hosts.keys().copied().filter(|host| *host != VISITOR).collect()
    }

    /// Adds a host. The others have it in their list from their next start.
    pub fn add_host(&mut self, host: u64) -> &mut Host {
        let address = self.unused_address();
        self.hosts.insert(host, Host { address, ..Host::default() });
        self.wipe(host);
        self.host(host)
    }

    pub fn data_dir(&self, host: u64) -> DataDir {
        DataDir {
            disk: Arc::new(self.hosts[&host].directory.disk.clone()),
            path: "/data".into(),
            segment_bytes: self.settings.segment_bytes,
            policy: self.settings.policy(),
            metrics: Arc::default(),
            _lock: None,
        }
    }

    pub fn kill(&mut self, host: u64) {
        let downtime_max = pick(&mut self.rng, &[500, 2000, 6000]);
        let down_until = self.now() + self.rng.u64(100..downtime_max);
        let host = self.host(host);
        host.kill.take().inspect(|kill| kill.cancel());
        (host.port, host.waits_for, host.down_until) = (None, None, down_until);
        (host.callers, host.was_called) = (BTreeSet::new(), false);
    }

    pub fn cut_power(&mut self, host: u64) {
        let is_running = self.host(host).is_running();
        self.note(format_args!("host {host} loses power{}", if is_running { "" } else { " before raft starts" }));
        self.kill(host);
        let survival_percent = pick(&mut self.rng, &[0, 50, 100]);
        self.hosts[&host].directory.disk.crash(&mut || self.rng.u32(0..100) < survival_percent);
    }

    pub fn wipe(&mut self, host: u64) {
        self.kill(host);
        self.host(host).directory = Directory { disk: MemoryDisk::seeded(self.rng.u64(..)), ..Directory::default() };
    }

    pub fn unused_address(&mut self) -> u16 {
        self.last_address += 1;
        self.last_address
    }

    /// Returns the URL that the log should list for a host.
    pub fn url(&self, host: u64) -> PeerUrl {
        if self.style != Style::Join || host == 1 { name_url(host) } else { self.address_url(host) }
    }

    pub fn address_url(&self, host: u64) -> PeerUrl {
        let [high, low] = self.hosts[&host].address.to_be_bytes();
        PeerUrl::parse(&format!("http://10.0.{high}.{low}:9021")).expect("the URL is valid")
    }

    /// Returns the host to which a URL currently leads from host `from`.
    pub fn resolve(&self, from: u64, url: &PeerUrl) -> Option<u64> {
        let address = match url.host().strip_prefix("kv") {
            Some(_) if self.hosts[&from].lacks_dns => return None,
            Some(number) => {
                let host = self.hosts.get(&number.parse().ok()?)?;
                if self.now() < host.dns_stale_until { host.old_address } else { host.address }
            }
            None if url.is_loopback() => return None,
            None => url.host().parse::<std::net::Ipv4Addr>().ok()?.to_bits() as u16,
        };
        self.hosts.keys().copied().find(|host| self.hosts[host].address == address)
    }

    pub fn reaches(&self, from: u64, to: u64) -> bool {
        !self.cut.contains(&(from, to)) && !self.cut.contains(&(to, from))
    }
}

pub fn name_url(host: u64) -> PeerUrl {
    PeerUrl::parse(&format!("http://kv{host}:9021")).expect("the URL is valid")
}
