//! Records the operations of clients and checks whether the history is linearizable: whether each
//! operation can have taken effect at one instant between its call and its response.
//!
//! Each key is a register that starts empty. Registers are independent, so the checker handles each
//! key alone (locality, Herlihy and Wing). `search` looks for a valid order, `violation` explains
//! why there is none, and `drawing` draws it. `pipelines` also checks each client's own order.

mod drawing;
pub mod http;
pub mod pipelines;
pub mod revisions;
mod search;
#[cfg(test)]
mod tests;
mod violation;

use std::collections::{BTreeMap, HashMap};

use search::{Access, Effect, SearchResult};
pub use violation::{GaveUp, NotLinearizable, Violation};

/// Steps of the search on one key before it gives up. This takes a few seconds.
const STEPS_MAX: u64 = 10_000_000;

/// One operation as its client saw it. Times may have any unit that increases, such as
/// microseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    pub client: u64,
    pub key: Vec<u8>,
    pub call: Call,
    pub invoked: u64,
    pub outcome: Outcome,
}

impl Operation {
    /// Returns the time of the response if the operation completed.
    pub fn returned(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Done { at, .. } => Some(at),
            Outcome::NotApplied | Outcome::Unknown => None,
        }
    }
}

/// The request. `search` relies on the fact that a call either writes without reading or reads
/// without writing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    Put(Vec<u8>),
    Delete,
    Get,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The operation finished at this time. `read` is the value that a Get returned, or None if the
    /// key did not exist. It is None for writes.
    Done { at: u64, read: Option<Vec<u8>> },
    /// The server guarantees that the write was not applied and never will be.
    NotApplied,
    /// No response, or one that leaves the outcome open. A write may take effect at any time after
    /// `invoked`, or never.
    Unknown,
}

/// The operations of any number of clients. Their order matters only to `pipelines`.
#[derive(Debug, Clone, Default)]
pub struct History {
    operations: Vec<Operation>,
}

/// Statistics of a linearizable history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub keys: usize,
    pub operations: usize,
    /// Writes that were not applied. They are not part of the order.
    pub not_applied: usize,
    /// Operations with an unknown outcome.
    pub unknown: usize,
    /// Steps of the search: a few for each operation, or more if many writes have the same value.
    pub steps: u64,
}

impl History {
    pub fn new() -> Self {
        History::default()
    }

    /// Adds an operation. Panics if it is impossible: a response before the call, or a write that
    /// read something.
    pub fn push(&mut self, operation: Operation) {
        if let Outcome::Done { at, read } = &operation.outcome {
            assert!(operation.invoked <= *at, "the response came before the call: {operation:?}");
            assert!(operation.call == Call::Get || read.is_none(), "a write cannot read: {operation:?}");
        }
        self.operations.push(operation);
    }

    /// Adds the operations of another history that used the same clock.
    pub fn merge(&mut self, other: History) {
        self.operations.extend(other.operations);
    }

    pub fn len(&self) -> usize {
        self.operations.len()
    }

    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Looks for a valid order of the operations on each key.
    ///
    /// Returns an error if a key has none. If no violation is proven but the search gave up on a
    /// key, the error says that.
    pub fn check(&self) -> Result<Report, Violation> {
        self.check_within(STEPS_MAX)
    }

    /// Like `check`, with another limit on the steps for one key.
    pub fn check_within(&self, steps_max: u64) -> Result<Report, Violation> {
        let mut keys: BTreeMap<&[u8], Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            keys.entry(&operation.key).or_default().push(operation);
        }
        let mut report = Report { keys: keys.len(), operations: self.len(), ..Report::default() };
        report.not_applied = self.count(&Outcome::NotApplied);
        report.unknown = self.count(&Outcome::Unknown);
        let mut gave_up = None;
        for operations in keys.into_values() {
            let register = Register::new(operations);
            match search::search(&register.accesses, steps_max) {
                SearchResult::Linearizable { steps } => report.steps += steps,
                SearchResult::Stuck { order, .. } => {
                    return Err(Violation::NotLinearizable(Box::new(NotLinearizable::new(&register, order.len()))));
                }
                SearchResult::GaveUp { steps } => {
                    gave_up.get_or_insert(Violation::GaveUp(GaveUp::new(&register, steps)));
                }
            }
        }
        gave_up.map_or(Ok(report), Err)
    }

    /// Like `check`, but panics with the violation and writes a drawing of it into `directory`.
    pub fn must_be_linearizable(&self, directory: &str, name: &str) -> Report {
        self.check().unwrap_or_else(|violation| {
            let drawing = std::path::Path::new(directory).join(format!("{name}.svg"));
            std::fs::write(&drawing, violation.svg()).expect("write the drawing");
            panic!("{violation}\nDrawing: {}", drawing.display())
        })
    }

    fn count(&self, outcome: &Outcome) -> usize {
        self.operations.iter().filter(|operation| operation.outcome == *outcome).count()
    }
}

/// The operations on one key, and the accesses for those that can be part of the order.
struct Register<'a> {
    operations: Vec<&'a Operation>,
    accesses: Vec<Access>,
    /// The index of the operation of each access.
    sources: Vec<usize>,
}

impl<'a> Register<'a> {
    fn new(mut operations: Vec<&'a Operation>) -> Self {
        operations.sort_by_key(|operation| (operation.invoked, operation.client));
        // Each value gets a number. Absence has one too: a key starts absent, and Delete writes
        // absence.
        let mut numbers: HashMap<Option<&[u8]>, u32> = HashMap::from([(None, search::FIRST)]);
        let mut number = |value| {
            let next = numbers.len() as u32;
            *numbers.entry(value).or_insert(next)
        };
        let mut register = Register { operations, accesses: Vec::new(), sources: Vec::new() };
        for (at, operation) in register.operations.iter().enumerate() {
            let (returned, read) = match &operation.outcome {
                Outcome::Done { at, read } => (Some(*at), read.as_deref()),
                Outcome::Unknown => (None, None),
                // It never took effect. A read of its value is a violation.
                Outcome::NotApplied => continue,
            };
            let effect = match (&operation.call, returned) {
                (Call::Put(value), _) => Effect::Write(number(Some(value))),
                (Call::Delete, _) => Effect::Write(number(None)),
                (Call::Get, Some(_)) => Effect::Read(number(read)),
                // The result is unknown, so the read fits anywhere.
                (Call::Get, None) => continue,
            };
            register.accesses.push(Access { invoked: operation.invoked, returned, effect });
            register.sources.push(at);
        }
        register
    }
}
