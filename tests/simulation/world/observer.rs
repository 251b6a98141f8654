//! Observes the members and the network of a script, for the recordings of the lab.
//!
//! The observer must not change the run. So it sends no request, starts no task and draws no random
//! number. It reads metrics, copies of the disks, and the roles and election timers in the log.

use std::collections::BTreeMap;

use raft::StateRole;
use raft::eraftpb::Message;
use serde::Serialize;

use crate::script_runner::event_log::{EventLog, Timer};
use crate::script_runner::log_table::Stored;
use crate::world::host::Host;
use crate::world::{Millis, World};

/// Something that has happened in the world.
pub enum Observation {
    /// A client sends a request to a member.
    Request { client: u64, member: u64, text: String },
    /// The memory of a member has changed.
    Memory { member: u64, memory: Memory },
    /// The disk of a member may have changed. Its time is that at which the write began.
    Stored { member: u64, stored: Stored },
    /// The election timer of a member has changed. Only a running voter that does not lead has one.
    Timer { member: u64, timer: Option<Timer> },
    /// A client gets its response.
    Response { client: u64, text: String },
    /// A member sends a message.
    Sent { message: Box<Message>, is_lost: bool },
    /// A fault has stopped a message that was already in flight.
    Dropped { message: Box<Message> },
}

/// The state that a member loses with its process.
#[derive(Clone, Copy, PartialEq, Serialize)]
pub struct Memory {
    role: &'static str,
    commit: u64,
    /// The number of starts, which reveals a restart.
    starts: u64,
}

impl Default for Memory {
    fn default() -> Self {
        Memory { role: "down", commit: 0, starts: 0 }
    }
}

impl Memory {
    fn read(host: &Host, stored: &Stored) -> Self {
        let starts = host.generation;
        let Some(process) = &host.process else {
            let role = if host.joining { "joining" } else { "down" };
            return Memory { role, commit: 0, starts };
        };
        let commit = process.metrics.raft_commit_index.get().cast_unsigned();
        let is_voter = !host.joiner || stored.promotion.is_some_and(|index| index <= commit);
        let role = match process.raft_role {
            StateRole::Leader => "leader",
            StateRole::Candidate => "candidate",
            StateRole::PreCandidate => "pre-vote",
            StateRole::Follower if is_voter => "follower",
            StateRole::Follower => "learner",
        };
        Memory { role, commit, starts }
    }
}

/// Follows the election timer of a process.
///
/// Raft restarts a timer in the tick in which it expires, so a node never logs an expired one. The
/// pre-vote that begins in the same turn distinguishes that restart from one by a heartbeat.
#[derive(Default)]
pub struct ObservedTimer {
    logged: Timer,
    /// An expired timer stays expired here until its next change.
    shown: Option<Timer>,
}

impl ObservedTimer {
    fn update(&mut self, timer: Timer, new_role: Option<StateRole>) {
        let has_restarted = timer.elapsed < self.logged.elapsed;
        if has_restarted && new_role == Some(StateRole::PreCandidate) {
            self.shown = Some(Timer { elapsed: timer.timeout, ..timer });
        } else if timer != self.logged || new_role.is_some() {
            self.shown = Some(timer);
        }
        self.logged = timer;
    }
}

/// The observer of a script. Random seeds have none.
pub struct Observer {
    event_log: EventLog,
    /// `None` while no recording needs them.
    observations: Option<Vec<(Millis, Observation)>>,
    seen: BTreeMap<u64, Seen>,
}

/// The last observed state of a member.
#[derive(Default)]
struct Seen {
    memory: Option<Memory>,
    timer: Option<Timer>,
    stored: Stored,
    /// Reading a disk is slow, so the observer waits until this number changes.
    disk_operations: u64,
}

impl Observer {
    pub fn new(event_log: EventLog) -> Self {
        Observer { event_log, observations: None, seen: BTreeMap::new() }
    }
}

impl World {
    pub fn start_observing(&mut self) {
        self.observer.as_mut().expect("a script has an observer").observations = Some(Vec::new());
    }

    /// Returns the observations since [`Self::start_observing`], up to the current state.
    pub fn stop_observing(&mut self) -> Vec<(Millis, Observation)> {
        for id in Vec::from_iter(self.hosts.keys().copied()) {
            self.observe_member(id);
        }
        self.observer.as_mut().and_then(|observer| observer.observations.take()).expect("the observer has started")
    }

    /// Keeps an observation if a recording needs it.
    pub fn observe(&mut self, observation: impl FnOnce() -> Observation) {
        let now = self.now();
        if let Some(Observer { observations: Some(observations), .. }) = &mut self.observer {
            observations.push((now, observation()));
        }
    }

    /// Looks at a member after one of its tasks has run.
    pub fn observe_member(&mut self, id: u64) {
        let now = self.now();
        let Some(observer) = &mut self.observer else { return };
        let host = self.hosts.get_mut(&id).expect("a host outlives its tasks");
        let new_role = observer.event_log.take_role(id);
        let new_timer = observer.event_log.take_timer(id);
        if let Some(process) = &mut host.process {
            process.raft_role = new_role.unwrap_or(process.raft_role);
            if let Some(timer) = new_timer {
                process.election_timer.update(timer, new_role);
            }
        }
        let Some(observations) = &mut observer.observations else { return };
        let seen = observer.seen.entry(id).or_default();
        if seen.disk_operations != host.disk.operations() {
            seen.disk_operations = host.disk.operations();
            seen.stored = Stored::read(host).expect("an experiment does not damage its disks");
            observations
                .push((now - host.sync_millis, Observation::Stored { member: id, stored: seen.stored.clone() }));
        }
        let memory = Memory::read(host, &seen.stored);
        if seen.memory.replace(memory) != Some(memory) {
            observations.push((now, Observation::Memory { member: id, memory }));
        }
        let timer = match &host.process {
            Some(process) if !matches!(memory.role, "leader" | "learner") => process.election_timer.shown,
            _ => None,
        };
        if seen.timer != timer {
            seen.timer = timer;
            observations.push((now, Observation::Timer { member: id, timer }));
        }
    }
}
