//! The faults that the user has injected into the demo's cluster, and the commands that undo them.

use std::collections::BTreeMap;

use serde::Serialize;

use super::IDS;
use crate::language::{Partitions, ProcessState};

#[derive(Clone, Default)]
pub struct InjectedFaults {
    /// Partitions block only the peer connections. Clients still reach each member.
    pub partitions: Partitions,
    /// The members that are not running.
    pub processes: BTreeMap<u64, ProcessFault>,
}

#[derive(Clone, Copy)]
pub enum ProcessFault {
    Frozen,
    Killed,
    /// The process has ended without a command of the demo.
    Exited,
}

/// A fault, as the console reports it.
#[derive(Serialize)]
pub struct Explanation {
    cause: String,
    /// The command that ends the fault.
    pub undo: String,
}

impl InjectedFaults {
    pub fn process(&self, id: u64) -> ProcessState {
        match self.processes.get(&id) {
            None => ProcessState::Running,
            Some(ProcessFault::Frozen) => ProcessState::Frozen,
            Some(ProcessFault::Killed | ProcessFault::Exited) => ProcessState::Down,
        }
    }

    /// Returns the members that `partition N... | N...` has separated from this one.
    pub fn separated_from(&self, id: u64) -> Vec<u64> {
        IDS.into_iter().filter(|other| self.partitions.links.contains(&(id, *other))).collect()
    }

    /// Returns whether the user has cut this member off from all others. After `partition 1` and
    /// `partition 2`, member 3 is alone, too, but it does not count as cut off, because the user
    /// has not named it.
    pub fn is_cut_off(&self, id: u64) -> bool {
        self.partitions.isolated.contains(&id) || self.separated_from(id).len() == IDS.len() - 1
    }

    /// Returns the state of a member, for the terminal.
    pub fn describe(&self, id: u64) -> String {
        match self.process(id) {
            ProcessState::Down => "down".to_owned(),
            ProcessState::Frozen => "frozen".to_owned(),
            ProcessState::Running if self.is_cut_off(id) => "cut off".to_owned(),
            ProcessState::Running => match self.separated_from(id).first() {
                Some(other) => format!("cut off from member {other}"),
                None => "up".to_owned(),
            },
        }
    }

    pub fn explain(&self) -> Vec<Explanation> {
        let mut explanations = Vec::new();
        let mut add = |cause, undo| explanations.push(Explanation { cause, undo });
        for (id, fault) in &self.processes {
            match fault {
                ProcessFault::Frozen => add(format!("You froze member-{id}."), format!("thaw {id}")),
                ProcessFault::Killed => add(format!("You killed member-{id}."), format!("start {id}")),
                ProcessFault::Exited => add(format!("member-{id} has exited."), format!("start {id}")),
            }
        }
        for id in IDS.into_iter().filter(|id| self.is_cut_off(*id)) {
            add(format!("You cut off member-{id}."), "reconnect".to_owned());
        }
        for &(from, to) in &self.partitions.links {
            if from < to && !self.is_cut_off(from) && !self.is_cut_off(to) {
                add(format!("You cut off member-{from} from member-{to}."), "reconnect".to_owned());
            }
        }
        explanations
    }
}
