//! The simulated world: its clock, its scheduled actions, its random numbers and its hosts.
//!
//! The order of all events follows from the seed. The nodes run as tasks of one thread under
//! tokio's paused clock. [`run_until`] executes the scheduled actions between them.
//!
//! | Module | Content |
//! |---|---|
//! | [`host`] | A machine, with a disk that survives its processes |
//! | [`process`] | The shipped node, log, store and service, running on a host |
//! | [`settings`] | The settings of a process |
//! | [`blocking`] | The simulated duration of blocking work |
//! | [`panics`] | The messages of tasks that panic |
//! | [`network`] | The links between hosts, which delay, drop, duplicate and reorder messages |
//! | [`slow_link`] | A link with limited bandwidth |
//! | [`dns`] | Host names |
//! | [`message_rules`] | The raft messages that a script shows, loses or holds |
//! | [`observer`] | What the recordings of the lab see |
//! | [`faults`] | The random faults of a seed, and their repair |
//! | [`corruption`] | Flipped bits on the disk of a stopped host |

pub mod blocking;
pub mod corruption;
pub mod dns;
pub mod faults;
pub mod host;
pub mod message_rules;
pub mod network;
pub mod observer;
pub mod panics;
pub mod process;
pub mod settings;
pub mod shared_link;
pub mod slow_link;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use fastrand::Rng;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use xxhash_rust::xxh3::Xxh3;

use self::host::Host;
use self::message_rules::MessageRules;
use self::network::{Link, Network};
use self::observer::Observer;
use self::settings::Settings;
use crate::checkers::findings::Findings;
use crate::checkers::oracle::Oracle;
use crate::checkers::progress::Majority;
use crate::history::{History, Operation};
use crate::startup::Deployment;

/// Milliseconds, or the time since the start of the world in milliseconds.
pub type Millis = u64;

pub type Shared = Arc<Mutex<World>>;

type Action = Box<dyn FnOnce(&mut World) + Send>;

pub struct World {
    this: Weak<Mutex<World>>,
    started: Instant,
    /// Scheduled actions by time and sequence number.
    actions: BTreeMap<(Millis, u64), Action>,
    sequence: u64,
    /// The time of the next action, for which [`run_until`] sleeps. `wake` ends the sleep earlier.
    wakes_at: Millis,
    wake: Arc<Notify>,
    pub rng: Rng,
    /// A script controls the starts and the power cuts. Most random choices are replaced by fixed
    /// ones, so that the output of a script changes only when the behavior of the nodes changes.
    pub scripted: bool,
    /// The processes run the shipped startup, and restart whenever they exit. Otherwise the
    /// simulation opens their directories itself, and each host is the member with its ID.
    pub is_supervised: bool,
    pub deployment: Deployment,
    /// The settings with which a new host begins.
    pub settings: Settings,
    /// Each restart uses new random settings.
    pub settings_vary: bool,
    /// An older version of raftkv bootstrapped the cluster, and some members still run it.
    pub has_old_versions: bool,
    /// A store applies a batch of entries up to this much later than its node publishes them.
    pub store_lag_millis: Millis,
    pub hosts: BTreeMap<u64, Host>,
    /// Members that a client asked to remove. The value is true if several requests, or one with an
    /// unknown outcome, may remove the member.
    pub removals: BTreeMap<u64, bool>,
    /// Links whose receiver has recorded the sender's directory ID.
    pub witnesses: BTreeSet<Link>,
    /// Members whose addition was acknowledged.
    pub added: BTreeSet<u64>,
    /// Members whose removal was acknowledged.
    pub removed: BTreeSet<u64>,
    pub net: Network,
    pub message_rules: MessageRules,
    pub observer: Option<Observer>,
    pub oracle: Oracle,
    pub findings: Findings,
    pub history: History,
    /// The start of the current cluster-wide pause.
    pub paused_since: Option<Millis>,
    /// Total time in cluster-wide pauses that must not count against leases.
    pub paused_millis: Millis,
    /// All faults were repaired, and no new ones may occur.
    pub are_faults_over: bool,
    /// The members that must be able to make progress now.
    pub majority: Option<Majority>,
    /// Messages that the nodes have sent.
    pub messages: u64,
    /// Full backups that the members have begun. Each one copies the state.
    pub backup_attempts: u64,
    /// Writes in progress, by client.
    pub open: BTreeMap<u64, Operation>,
    digest: Xxh3,
    /// The text of all noted events, or `None` if the run does not need it.
    pub events: Option<Vec<String>>,
}

impl World {
    pub fn new(seed: u64, settings: Settings) -> Shared {
        Arc::new_cyclic(|this| {
            Mutex::new(World {
                this: this.clone(),
                started: Instant::now(),
                actions: BTreeMap::new(),
                sequence: 0,
                wakes_at: 0,
                wake: Arc::default(),
                rng: Rng::with_seed(seed),
                scripted: false,
                is_supervised: false,
                deployment: Deployment::default(),
                settings,
                settings_vary: false,
                has_old_versions: false,
                store_lag_millis: 0,
                hosts: BTreeMap::new(),
                removals: BTreeMap::new(),
                witnesses: BTreeSet::new(),
                added: BTreeSet::new(),
                removed: BTreeSet::new(),
                net: Network::default(),
                message_rules: MessageRules::default(),
                observer: None,
                oracle: Oracle::new(),
                findings: Findings::default(),
                history: History::new(),
                paused_since: None,
                paused_millis: 0,
                are_faults_over: false,
                majority: None,
                messages: 0,
                backup_attempts: 0,
                open: BTreeMap::new(),
                digest: Xxh3::new(),
                events: None,
            })
        })
    }

    pub fn now(&self) -> Millis {
        self.started.elapsed().as_millis() as Millis
    }

    /// Returns a unique, increasing timestamp for the client history.
    pub fn instant(&mut self) -> u64 {
        self.sequence += 1;
        (self.now() << 32) + self.sequence
    }

    /// Returns a reference to this world that a task can keep.
    pub fn shared(&self) -> Shared {
        self.this.upgrade().expect("the caller holds a reference")
    }

    /// Returns the oracle, unless the log of this host may differ from that of the cluster.
    pub fn oracle_for(&mut self, id: u64) -> Option<&mut Oracle> {
        self.hosts[&id].directory.shares_log().then_some(&mut self.oracle)
    }

    /// Schedules an action.
    pub fn after(&mut self, delay: Millis, action: impl FnOnce(&mut World) + Send + 'static) {
        let at = self.now() + delay;
        self.sequence += 1;
        self.actions.insert((at, self.sequence), Box::new(action));
        if at < self.wakes_at {
            self.wake.notify_one();
        }
    }

    /// Schedules one step of a fault. It is skipped if the faults are repaired first.
    pub fn during_faults(&mut self, delay: Millis, action: impl FnOnce(&mut World) + Send + 'static) {
        self.after(delay, move |world| {
            if !world.are_faults_over {
                action(world);
            }
        });
    }

    /// Records an event. Two runs of one seed must record the same events.
    pub fn note(&mut self, event: fmt::Arguments<'_>) {
        self.note_because(event, "");
    }

    /// Records an event and the error that caused it.
    ///
    /// The digest includes only the digits of `event` and nothing of `error`. A change of wording
    /// keeps the digest, so an equal digest still proves equal behavior.
    pub fn note_because(&mut self, event: fmt::Arguments<'_>, error: &str) {
        let now = self.now();
        self.digest_numbers(&[now]);
        let text = event.to_string();
        let numbers: Vec<u8> = text.bytes().filter(u8::is_ascii_digit).collect();
        self.digest.update(&numbers);
        let text = text + error;
        tracing::info!("{:.3} {text}", now as f64 / 1000.0);
        if let Some(events) = &mut self.events {
            events.push(format!("{:>8.3} {text}", now as f64 / 1000.0));
        }
    }

    /// Adds an event to the digest without recording its text, for frequent events.
    pub fn digest_numbers(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.digest.update(&number.to_le_bytes());
        }
    }

    /// Returns a digest of all events.
    pub fn digest(&self) -> u64 {
        self.digest.digest()
    }

    fn pop_due(&mut self) -> Option<Action> {
        let now = self.now();
        let first = self.actions.first_entry().filter(|first| first.key().0 <= now)?;
        Some(first.remove())
    }
}

/// Locks the world, even after a panic, so that the run can report the panic.
pub fn lock(world: &Shared) -> MutexGuard<'_, World> {
    world.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sleeps for a random time.
pub async fn sleep_random(world: &Shared, millis: Range<Millis>) {
    let millis = lock(world).rng.u64(millis);
    sleep(Duration::from_millis(millis)).await;
}

/// Runs the world for this time.
pub async fn run_for(world: &Shared, millis: Millis) {
    let end = lock(world).now() + millis;
    run_until(world, end).await;
}

/// Runs the world in steps while a condition holds, and the oracle has found no failure.
pub async fn run_while(world: &Shared, step: Millis, holds: impl Fn(&World) -> bool) {
    while holds(&lock(world)) && !lock(world).oracle.has_failed() {
        run_for(world, step).await;
    }
}

/// Runs the world until `end`, or until the oracle has found a failure.
pub async fn run_until(world: &Shared, end: Millis) {
    let (started, wake) = {
        let world = lock(world);
        (world.started, world.wake.clone())
    };
    loop {
        let until = {
            let mut world = lock(world);
            while !world.oracle.has_failed()
                && let Some(action) = world.pop_due()
            {
                action(&mut world);
            }
            if world.oracle.has_failed() || world.now() >= end {
                world.wakes_at = 0;
                return;
            }
            let next = world.actions.first_key_value().map_or(end, |((at, _), _)| *at);
            world.wakes_at = next.min(end);
            world.wakes_at
        };
        tokio::select! {
            biased;
            () = wake.notified() => {}
            () = sleep_until(started + Duration::from_millis(until)) => {}
        }
    }
}
