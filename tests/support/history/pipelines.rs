//! Checks that pipelined operations on the same key take effect in the order in which the client
//! sent them.
//!
//! The operations of a pipeline overlap in time, so `search` accepts them in any order, and its
//! pruning rules depend on that. This check is a depth-first search (Wing and Gong) in which
//! only the next completed operation of each client can take effect. Writes with an unknown outcome
//! are not ordered: they take effect when a read needs them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::{Call, History, Operation, Outcome};

/// States to visit for one key before the search gives up.
const STATES_MAX: usize = 1_000_000;

/// Checks that each key has a linearization that keeps the order of every client's operations in
/// `history`. The error lists the operations at which the longest valid order ends.
pub fn check(history: &History) -> Result<(), String> {
    let mut keys: BTreeMap<&[u8], KeyHistory<'_>> = BTreeMap::new();
    for operation in history.operations() {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys.iter()
        .try_for_each(|(key, history)| history.search().map_err(|error| format!("key {}: {error}", key.escape_ascii())))
}

#[derive(Default)]
struct KeyHistory<'a> {
    /// The completed operations of each client, in the order in which it sent them.
    completed: Vec<Vec<&'a Operation>>,
    unknown_writes: Vec<&'a Operation>,
    values: HashMap<Option<&'a [u8]>, Uses>,
}

/// The operations that wrote or read one value.
#[derive(Default)]
struct Uses {
    writes: usize,
    /// For each client index, the position of its last read in `KeyHistory::completed`.
    last_reads: BTreeMap<usize, usize>,
}

/// The state after the first part of a valid order.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Prefix<'a> {
    value: Option<&'a [u8]>,
    /// For each client, the number of completed operations that have taken effect.
    counts: Vec<usize>,
    /// Indexes of the unknown writes that have taken effect.
    unknown_writes: BTreeSet<usize>,
}

impl<'a> KeyHistory<'a> {
    fn push(&mut self, operation: &'a Operation) {
        let uses = self.values.entry(value(operation)).or_default();
        let is_write = operation.call != Call::Get;
        match operation.outcome {
            Outcome::Done { .. } => {
                let known = self.completed.iter().position(|sent| sent[0].client == operation.client);
                let client = known.unwrap_or_else(|| {
                    self.completed.push(Vec::new());
                    self.completed.len() - 1
                });
                if !is_write {
                    uses.last_reads.insert(client, self.completed[client].len());
                }
                self.completed[client].push(operation);
            }
            Outcome::Unknown if is_write => self.unknown_writes.push(operation),
            Outcome::Unknown | Outcome::NotApplied => return,
        }
        uses.writes += usize::from(is_write);
    }

    fn search(&self) -> Result<(), String> {
        let mut stack = vec![Prefix { counts: vec![0; self.completed.len()], ..Prefix::default() }];
        let mut visited = HashSet::new();
        let mut longest = stack[0].clone();
        while let Some(prefix) = stack.pop() {
            let mut candidates = self.candidates(&prefix);
            let Some(deadline) = candidates.iter().filter_map(|(_, next)| next.returned()).min() else {
                return Ok(());
            };
            if visited.len() > STATES_MAX {
                return Err(format!("the pipeline order check gave up after {STATES_MAX} states"));
            }
            candidates.retain(|(_, next)| next.invoked <= deadline);
            self.prune(&prefix, &mut candidates);
            // The earliest response is the most likely next step, so it goes on top of the stack.
            candidates.sort_by_key(|(_, next)| next.returned());
            let extended =
                candidates.iter().rev().filter_map(|(client, next)| self.extend(&prefix, *client, next, deadline));
            stack.extend(extended.filter(|extended| visited.insert(extended.clone())));
            longest = std::cmp::max_by_key(longest, prefix, |prefix| prefix.counts.iter().sum::<usize>());
        }
        let next: String = self.candidates(&longest).iter().map(|(_, next)| format!("\n  {next}")).collect();
        Err(format!("a pipeline ran out of order. The longest valid order ends before:{next}"))
    }

    /// Returns the next operation of each client, with the client's index in `Prefix::counts`.
    fn candidates(&self, prefix: &Prefix<'a>) -> Vec<(usize, &'a Operation)> {
        let clients = self.completed.iter().enumerate();
        clients.filter_map(|(client, operations)| Some((client, *operations.get(prefix.counts[client])?))).collect()
    }

    /// Removes the candidates that the search does not have to try.
    fn prune(&self, prefix: &Prefix<'a>, candidates: &mut Vec<(usize, &'a Operation)>) {
        let is_read_later =
            |value| self.values[&value].last_reads.iter().any(|(client, last)| prefix.counts[*client] <= *last);
        if let Some(read) = candidates.iter().find(|(_, next)| next.call == Call::Get && value(next) == prefix.value) {
            // A read of the current value changes nothing, so there is no reason to delay it.
            *candidates = vec![*read];
        } else if prefix.value.is_some() && self.values[&prefix.value].writes == 1 && is_read_later(prefix.value) {
            // Every candidate overwrites a value that is still needed and cannot come back.
            candidates.clear();
        } else if let Some(write) = candidates.iter().find(|(_, next)| !is_read_later(value(next))) {
            // Some write comes next in any case, so one that no read depends on can go first.
            *candidates = vec![*write];
        }
    }

    /// Appends `next` to the order. A read of another value than the current one needs an unknown
    /// write of that value, invoked by `deadline`. Returns `None` if there is none.
    fn extend(&self, prefix: &Prefix<'a>, client: usize, next: &'a Operation, deadline: u64) -> Option<Prefix<'a>> {
        let mut extended = Prefix { value: value(next), ..prefix.clone() };
        extended.counts[client] += 1;
        if next.call == Call::Get && extended.value != prefix.value {
            let (index, _) = self.unknown_writes.iter().enumerate().find(|(index, write)| {
                value(write) == extended.value && write.invoked <= deadline && !prefix.unknown_writes.contains(index)
            })?;
            extended.unknown_writes.insert(index);
        }
        Some(extended)
    }
}

/// Returns the value that an operation wrote or read. `None` is a missing key.
fn value(operation: &Operation) -> Option<&[u8]> {
    match (&operation.call, &operation.outcome) {
        (Call::Put(value), _) | (Call::Get, Outcome::Done { read: Some(value), .. }) => Some(value),
        _ => None,
    }
}
