//! Explains why a history is not linearizable. It finds a small set of operations that contradict
//! each other by removing constraints as long as no valid order exists.

use std::fmt;

use super::drawing::{self, Row};
use super::search::{self, Access, Effect, SearchResult};
use super::{Call, Operation, Outcome, Register};

/// Steps for all searches that reduce the contradiction. This takes a few seconds. If it is not
/// enough, the contradiction stays larger than necessary.
const STEPS_MAX: u64 = 20_000_000;
/// Operations in the drawing besides the contradiction.
const AROUND_MAX: usize = 12;
/// Operations of the longest order in the report. Earlier ones are left out.
const ORDER_MAX: usize = 20;

/// The search found no valid order.
#[derive(Debug)]
pub enum Violation {
    /// No valid order exists. This is the proof.
    NotLinearizable(Box<NotLinearizable>),
    /// The search reached its limit. The history may or may not be linearizable, so the test fails.
    GaveUp(GaveUp),
}

/// A key, and those of its operations that contradict each other.
#[derive(Debug)]
pub struct NotLinearizable {
    key: Vec<u8>,
    operations: usize,
    /// Length of the longest valid order of all operations on the key.
    ordered: usize,
    /// A minimal contradiction: without any of these operations, a valid order exists.
    contradict: Vec<Operation>,
    /// The longest valid order of these operations and the writes that they saw.
    order: Vec<Operation>,
    /// The operation that does not fit anywhere in that order.
    stuck: Operation,
    /// Reads of values that the register cannot have held.
    notes: Vec<String>,
    rows: Vec<Row>,
}

#[derive(Debug)]
pub struct GaveUp {
    key: Vec<u8>,
    operations: usize,
    steps: u64,
}

impl Violation {
    /// Returns the operations that contradict each other. Returns none if the search gave up.
    pub fn contradict(&self) -> &[Operation] {
        match self {
            Violation::NotLinearizable(found) => &found.contradict,
            Violation::GaveUp(_) => &[],
        }
    }

    pub fn gave_up(&self) -> bool {
        matches!(self, Violation::GaveUp(_))
    }

    /// Returns the drawing of `Display` as SVG.
    pub fn svg(&self) -> String {
        match self {
            Violation::NotLinearizable(found) => drawing::svg(&format!("key {}", text(&found.key)), &found.rows),
            Violation::GaveUp(gave_up) => drawing::svg(&gave_up.to_string(), &[]),
        }
    }
}

impl NotLinearizable {
    /// Explains a register without a valid order. `ordered` is the number of operations that the
    /// search could order.
    pub(super) fn new(register: &Register<'_>, ordered: usize) -> Self {
        let core = contradiction(&register.accesses);
        let constrained = constrain_only(&register.accesses, &core);
        let accesses: Vec<Access> = constrained.iter().map(|(_, access)| *access).collect();
        let operation = |at: usize| register.operations[register.sources[constrained[at].0]].clone();
        let (stuck, order) = match search::search(&accesses, u64::MAX) {
            SearchResult::Stuck { stuck, order, .. } => (operation(stuck), order.into_iter().map(operation).collect()),
            other => panic!("a contradiction must have no valid order: {other:?}"),
        };
        let indexes: Vec<usize> = core.iter().map(|at| register.sources[*at]).collect();
        NotLinearizable {
            key: register.operations[0].key.clone(),
            operations: register.operations.len(),
            ordered,
            notes: notes(register, &indexes),
            rows: rows(register, &indexes),
            contradict: indexes.iter().map(|at| register.operations[*at].clone()).collect(),
            order,
            stuck,
        }
    }
}

impl GaveUp {
    pub(super) fn new(register: &Register<'_>, steps: u64) -> Self {
        GaveUp { key: register.operations[0].key.clone(), operations: register.operations.len(), steps }
    }
}

/// Returns a minimal set of accesses that have no valid order, whatever the other operations did.
///
/// The other accesses have no constraints: their reads are left out, and their writes may take
/// effect at any time after the call, or never. Removing a constraint never removes a valid order,
/// so dropping accesses one at a time finds such a set.
fn contradiction(accesses: &[Access]) -> Vec<usize> {
    let mut steps_left = STEPS_MAX;
    let mut has_none = |core: &[usize]| {
        if steps_left == 0 {
            return false;
        }
        let constrained: Vec<Access> = constrain_only(accesses, core).into_iter().map(|(_, access)| access).collect();
        let result = search::search(&constrained, steps_left);
        let (SearchResult::Stuck { steps, .. } | SearchResult::Linearizable { steps } | SearchResult::GaveUp { steps }) =
            result;
        // Accesses without constraints are cheap, but not free.
        steps_left = steps_left.saturating_sub(steps + accesses.len() as u64);
        matches!(result, SearchResult::Stuck { .. })
    };
    let mut core: Vec<usize> = (0..accesses.len()).filter(|at| accesses[*at].returned.is_some()).collect();
    // The contradiction usually lies within a short time. First find its end, then its start.
    core.sort_by_key(|at| accesses[*at].returned);
    core.truncate(least(core.len(), |count| has_none(&core[..count])));
    core.sort_by_key(|at| accesses[*at].invoked);
    let count = least(core.len(), |count| has_none(&core[core.len() - count..]));
    core.drain(..core.len() - count);
    let mut size = core.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        while at < core.len() {
            let end = core.len().min(at + size);
            let without = [&core[..at], &core[end..]].concat();
            if has_none(&without) {
                core = without;
            } else {
                at = end;
            }
        }
        size /= 2;
    }
    core
}

/// Returns the smallest count for which `is_enough` holds. It must hold for `all`.
fn least(all: usize, mut is_enough: impl FnMut(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, all);
    while low < high {
        let middle = low.midpoint(high);
        if is_enough(middle) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    high
}

/// Returns the accesses of `core` unchanged and the others unconstrained, each with its index.
fn constrain_only(accesses: &[Access], core: &[usize]) -> Vec<(usize, Access)> {
    let mut is_constrained = vec![false; accesses.len()];
    core.iter().for_each(|at| is_constrained[*at] = true);
    let all = accesses.iter().enumerate();
    all.filter_map(|(at, access)| match access.effect {
        _ if is_constrained[at] => Some((at, *access)),
        Effect::Read(_) => None,
        Effect::Write(_) => Some((at, Access { returned: None, ..*access })),
    })
    .collect()
}

/// Explains each read in `indexes` whose value the register cannot have held.
fn notes(register: &Register<'_>, indexes: &[usize]) -> Vec<String> {
    let mut notes = Vec::new();
    for read in indexes.iter().map(|at| register.operations[*at]) {
        let Outcome::Done { at, read: Some(value) } = &read.outcome else {
            continue;
        };
        let writes = register.operations.iter().filter(|write| matches!(&write.call, Call::Put(put) if put == value));
        let (rejected, writes): (Vec<&Operation>, Vec<_>) =
            writes.copied().partition(|write| write.outcome == Outcome::NotApplied);
        let (client, value) = (read.client, text(value));
        match (writes.iter().map(|write| write.invoked).min(), rejected.first()) {
            (None, None) => notes.push(format!("client {client} read {value}, which no client wrote")),
            (None, Some(write)) => notes.push(format!(
                "client {client} read {value}, but the only write of it was not applied: client {}, called \
                 at {}",
                write.client, write.invoked
            )),
            (Some(first), _) if first > *at => {
                notes.push(format!("client {client} read {value} before any client had called a write of it"));
            }
            (Some(_), _) => {}
        }
    }
    notes
}

/// Returns rows for `indexes`, for the writes of the values that they read, and for some concurrent
/// operations.
fn rows(register: &Register<'_>, indexes: &[usize]) -> Vec<Row> {
    let operations = &register.operations;
    let read = |operation: &Operation| match &operation.outcome {
        Outcome::Done { read: Some(value), .. } => Some(value.clone()),
        Outcome::Done { .. } | Outcome::NotApplied | Outcome::Unknown => None,
    };
    let seen: Vec<_> = indexes.iter().filter_map(|at| read(operations[*at])).collect();
    let wrote = |operation: &Operation| matches!(&operation.call, Call::Put(value) if seen.contains(value));
    let from = indexes.iter().map(|at| operations[*at].invoked).min().unwrap_or(0);
    let until = indexes.iter().filter_map(|at| operations[*at].returned()).max().unwrap_or(u64::MAX);
    let meanwhile = |operation: &Operation| {
        operation.invoked <= until && operation.returned().is_none_or(|returned| from <= returned)
    };
    let others = (0..operations.len()).filter(|at| !indexes.contains(at));
    let (writers, others): (Vec<_>, Vec<_>) = others.partition(|at| wrote(operations[*at]));
    // The latest ones are closest to the contradiction.
    let around = others.into_iter().rev().filter(|at| meanwhile(operations[*at]));
    let mut drawn: Vec<_> = writers.into_iter().chain(around).take(AROUND_MAX).chain(indexes.iter().copied()).collect();
    drawn.sort_unstable();
    let row = |at: usize| Row {
        is_marked: indexes.contains(&at),
        label: label(operations[at]),
        from: operations[at].invoked,
        until: operations[at].returned(),
        is_rejected: operations[at].outcome == Outcome::NotApplied,
    };
    drawn.into_iter().map(row).collect()
}

impl fmt::Display for Violation {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::NotLinearizable(found) => found.fmt(to),
            Violation::GaveUp(gave_up) => gave_up.fmt(to),
        }
    }
}

impl std::error::Error for Violation {}

impl fmt::Display for NotLinearizable {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NotLinearizable { operations, ordered, .. } = self;
        writeln!(to, "key {}: not linearizable ({ordered} of {operations} operations were ordered)", text(&self.key))?;
        writeln!(to, "These operations contradict each other:")?;
        for operation in &self.contradict {
            writeln!(to, "  {operation}")?;
        }
        for note in &self.notes {
            writeln!(to, "Note: {note}")?;
        }
        writeln!(to, "The longest valid order of them and the writes that they saw:")?;
        if self.order.len() > ORDER_MAX {
            writeln!(to, "  ({} earlier operations)", self.order.len() - ORDER_MAX)?;
        }
        for operation in &self.order[self.order.len().saturating_sub(ORDER_MAX)..] {
            writeln!(to, "  {operation}")?;
        }
        writeln!(to, "This operation does not fit anywhere in it:\n  {}", self.stuck)?;
        to.write_str(&drawing::text(&self.rows))
    }
}

impl fmt::Display for GaveUp {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let GaveUp { key, operations, steps } = self;
        let key = text(key);
        write!(
            to,
            "key {key}: gave up after {steps} steps: it is not known whether its {operations} operations are \
             linearizable"
        )
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}  {}..", label(self), self.invoked)?;
        match self.outcome {
            Outcome::Done { at, .. } => write!(to, "{at}"),
            Outcome::NotApplied => to.write_str("not applied"),
            Outcome::Unknown => to.write_str("unknown"),
        }
    }
}

fn label(operation: &Operation) -> String {
    let call = match (&operation.call, &operation.outcome) {
        (Call::Put(value), _) => format!("put {}", text(value)),
        (Call::Delete, _) => "delete".to_owned(),
        (Call::Get, Outcome::Done { read: Some(value), .. }) => format!("get = {}", text(value)),
        (Call::Get, Outcome::Done { read: None, .. }) => "get = none".to_owned(),
        (Call::Get, Outcome::NotApplied | Outcome::Unknown) => "get".to_owned(),
    };
    format!("client {}  {call}", operation.client)
}

/// Returns the first 24 bytes as escaped text.
fn text(bytes: &[u8]) -> String {
    let mut word = bytes[..bytes.len().min(24)].escape_ascii().to_string();
    if bytes.len() > 24 {
        word += "...";
    }
    word
}
