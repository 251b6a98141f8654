//! Do members notice a fork of the log, however old it is?
//!
//! A *majority* elects leaders and commits writes, and a third member, the *survivor*, follows it
//! now and then. An operator copies the majority's disks, and later rolls them back. The survivor
//! may then have entries that the majority has lost.
//!
//! When the two sides meet, the one with the longer log compares them, whichever side leads. It
//! does so at the other's last entry. If it accepts a fork, a snapshot overwrites one of the logs.
//! A log hash covers all earlier entries, so the model represents it by those entries.
//!
//! The code is in `crates/node/src/integrity/log_comparison.rs`.

use stateright::{Model, Property};

use crate::Case;

const ENTRIES_MAX: usize = 8;
/// A member has the log hashes of this many entries in memory, and of the one before them.
const ENTRIES_IN_MEMORY: usize = 1;
/// A member keeps this many term hashes.
const TERM_HASHES_MAX: usize = 4;

pub const CASES: &[Forks] = &[
    Forks { rollback: Rollback::Disks, mutant: None },
    Forks { rollback: Rollback::DisksAndMemory, mutant: None },
    Forks { rollback: Rollback::Disks, mutant: Some(Mutant::NoTermHashes) },
    Forks { rollback: Rollback::Disks, mutant: Some(Mutant::NoHashAtFirstEntry) },
    Forks { rollback: Rollback::Disks, mutant: Some(Mutant::NoHashAtFirstWrite) },
    Forks { rollback: Rollback::Disks, mutant: Some(Mutant::TooOldAgrees) },
    Forks { rollback: Rollback::DisksAndMemory, mutant: Some(Mutant::NoLogHash) },
];

#[derive(Debug, Clone, Copy)]
pub struct Forks {
    rollback: Rollback,
    mutant: Option<Mutant>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Rollback {
    /// The processes restart, so the next entry begins a new term.
    Disks,
    /// The virtual machines resume with their memory, and the leader continues its term.
    DisksAndMemory,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mutant {
    /// An entry that is no longer in memory agrees.
    NoTermHashes,
    NoHashAtFirstEntry,
    NoHashAtFirstWrite,
    /// An entry before the oldest term hash agrees.
    TooOldAgrees,
    /// The term hashes are used for recent entries, too.
    NoLogHash,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Entry {
    /// The empty entry of a new leader. It can be the same on both sides of a fork.
    NewTerm,
    /// A write. Its request ID and its time differ between the two sides.
    Write { is_after_rollback: bool },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Logs {
    majority: Vec<Entry>,
    survivor: Vec<Entry>,
    /// The length of the majority's log when the operator copied it.
    copy: Option<usize>,
    is_rolled_back: bool,
    has_leader: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Elect,
    Write,
    SurvivorCatchesUp,
    CopyMajority,
    RollBackMajority,
}

impl Logs {
    /// Returns the longer log, and the shorter one.
    fn by_length(&self) -> (&[Entry], &[Entry]) {
        let Logs { majority, survivor, .. } = self;
        if majority.len() >= survivor.len() { (majority, survivor) } else { (survivor, majority) }
    }

    fn have_forked(&self) -> bool {
        let (longer, shorter) = self.by_length();
        !longer.starts_with(shorter)
    }

    /// Whether the shorter log ends before either side has begun a term since the fork.
    fn end_in_term_of_fork(&self) -> bool {
        let (longer, shorter) = self.by_length();
        let mut since_fork = longer.iter().zip(shorter).skip_while(|(a, b)| a == b);
        since_fork.all(|(a, b)| *a != Entry::NewTerm && *b != Entry::NewTerm)
    }

    fn is_in_memory(&self) -> bool {
        let (longer, shorter) = self.by_length();
        longer.len() - shorter.len() <= ENTRIES_IN_MEMORY
    }
}

impl Forks {
    /// Returns the recorded log hashes: those at the first entry and at the first write of a term.
    fn term_hashes<'a>(&self, log: &'a [Entry]) -> Vec<&'a [Entry]> {
        let mut hashes = Vec::new();
        for len in 1..=log.len() {
            let is_recorded = match log[..len] {
                [.., Entry::NewTerm] => self.mutant != Some(Mutant::NoHashAtFirstEntry),
                [.., Entry::NewTerm, Entry::Write { .. }] => self.mutant != Some(Mutant::NoHashAtFirstWrite),
                _ => false,
            };
            if is_recorded {
                hashes.push(&log[..len]);
            }
        }
        hashes.split_off(hashes.len().saturating_sub(TERM_HASHES_MAX))
    }

    /// Returns the last term hash within the first `len` entries of a log.
    fn term_hash_at<'a>(&self, log: &'a [Entry], len: usize) -> Option<&'a [Entry]> {
        self.term_hashes(log).into_iter().rfind(|hash| hash.len() <= len)
    }

    /// Whether the two sides exchange entries and snapshots.
    fn agree(&self, logs: &Logs) -> bool {
        let (longer, shorter) = logs.by_length();
        if shorter.is_empty() {
            return true;
        }
        if logs.is_in_memory() && self.mutant != Some(Mutant::NoLogHash) {
            return longer[..shorter.len()] == *shorter;
        }
        match self.term_hash_at(longer, shorter.len()) {
            _ if self.mutant == Some(Mutant::NoTermHashes) => true,
            Some(hash) => Some(hash) == self.term_hash_at(shorter, shorter.len()),
            None => self.mutant == Some(Mutant::TooOldAgrees),
        }
    }
}

impl Model for Forks {
    type State = Logs;
    type Action = Step;

    fn init_states(&self) -> Vec<Logs> {
        vec![Logs::default()]
    }

    fn actions(&self, logs: &Logs, steps: &mut Vec<Step>) {
        if logs.majority.len() < ENTRIES_MAX {
            steps.push(Step::Elect);
            steps.extend(logs.has_leader.then_some(Step::Write));
        }
        if !logs.is_rolled_back {
            steps.push(Step::SurvivorCatchesUp);
            steps.push(if logs.copy.is_none() { Step::CopyMajority } else { Step::RollBackMajority });
        }
    }

    fn next_state(&self, before: &Logs, step: Step) -> Option<Logs> {
        let mut logs = before.clone();
        match step {
            Step::Elect => {
                logs.majority.push(Entry::NewTerm);
                logs.has_leader = true;
            }
            Step::Write => logs.majority.push(Entry::Write { is_after_rollback: logs.is_rolled_back }),
            Step::SurvivorCatchesUp => logs.survivor = logs.majority.clone(),
            Step::CopyMajority => logs.copy = Some(logs.majority.len()),
            Step::RollBackMajority => {
                logs.majority.truncate(logs.copy.take()?);
                logs.is_rolled_back = true;
                logs.has_leader = self.rollback == Rollback::DisksAndMemory && !logs.majority.is_empty();
            }
        }
        Some(logs)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let lag_is_harmless = Property::<Self>::always("a member that lags catches up", |model, logs| {
            let (longer, shorter) = logs.by_length();
            let is_too_old = model.term_hash_at(longer, shorter.len()).is_none();
            logs.have_forked() || is_too_old || model.agree(logs)
        });
        match self.rollback {
            Rollback::Disks => vec![
                lag_is_harmless,
                Property::<Self>::always("a fork is noticed", |model, logs| !(logs.have_forked() && model.agree(logs))),
                Property::<Self>::sometimes("an old fork", |_, logs| logs.have_forked() && !logs.is_in_memory()),
            ],
            Rollback::DisksAndMemory => vec![
                lag_is_harmless,
                Property::<Self>::always("a fork is noticed, unless it is old and within one term", |model, logs| {
                    let is_hidden = logs.end_in_term_of_fork() && !logs.is_in_memory();
                    is_hidden || !(logs.have_forked() && model.agree(logs))
                }),
                // docs/guarantees.md names this limit.
                Property::<Self>::sometimes("an old fork within a term goes unnoticed", |model, logs| {
                    logs.have_forked() && model.agree(logs)
                }),
            ],
        }
    }
}

impl Case for Forks {
    fn is_mutant(&self) -> bool {
        self.mutant.is_some()
    }
}
