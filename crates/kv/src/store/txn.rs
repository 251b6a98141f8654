//! Transactions: several changes that share one revision, or none of which happens.

use std::mem;

use super::deadlines::Ends;
use super::key::Key;
use super::leases::Lease;
use super::result::{ApplyError, Done, Entry, OpResult, Page, TxnResult};
use super::state::State;
use super::tree::Tree;
use super::value::{Revisions, Value};
use crate::command::{self, Attach, Block, Command, Compare, KeyRange, Op, Operand, Query, Relation, VALUE_BYTES_MAX};

/// Largest answer to a transaction, in bytes. All members build it.
const ANSWER_BYTES_MAX: usize = 32 << 20;

/// Largest answer to a transaction with an `Idempotency-Key`, because it is kept.
const KEPT_ANSWER_BYTES_MAX: usize = 4 << 20;

/// Bytes of values that a transaction can write. It may write more than it contains, because an
/// operation that extends a value copies it.
const WRITTEN_BYTES_MAX: usize = 1 << 30;

impl State {
    /// Runs an encoded transaction that only reads.
    pub fn read_txn(&self, txn: &[u8]) -> Result<TxnResult, ApplyError> {
        let Ok(Command::Txn(blocks)) = Command::decode(txn) else { unreachable!("the caller has encoded it") };
        match self.clone().transact(self.applied, &blocks, None)? {
            Done::Txn(answer) => Ok(answer),
            other => unreachable!("a transaction answers {other:?}"),
        }
    }

    /// Runs a transaction of the entry at `index`. If it has an `Idempotency-Key`, there must be
    /// room to keep its answer.
    pub(super) fn transact(
        &mut self,
        index: u64,
        blocks: &[Block<'_>],
        once: Option<&[u8]>,
    ) -> Result<Done, ApplyError> {
        let succeeded = blocks.iter().map(|block| block.when.iter().all(|compare| self.holds(compare))).collect();
        let reads_past = |op: &Op<'_>| matches!(op, Op::Get(Query { revision: Some(_), .. }));
        // Operations change the state at once, and a read of the past must not see that.
        let before = blocks.iter().flat_map(Block::ops).any(reads_past).then(|| self.clone());
        let plan = Plan { blocks, succeeded, before };
        let mut draft = Draft::new(self, index);
        if once.is_some() {
            draft.answer_room = KEPT_ANSWER_BYTES_MAX;
        }
        let results = draft.run_block(&plan, 0, plan.succeeded[0]).and_then(|results| {
            let may_keep = |id| draft.state.outcomes.may_keep(id, command::size_bytes(&results));
            if once.is_none_or(may_keep) { Ok(results) } else { Err(ApplyError::TooManyLargeResults) }
        });
        match results {
            Ok(results) => {
                draft.commit();
                Ok(Done::Txn(TxnResult { succeeded: plan.succeeded[0], results }))
            }
            Err(refused) => {
                draft.undo();
                Err(refused)
            }
        }
    }

    fn holds(&self, compare: &Compare<'_>) -> bool {
        if let KeyRange::One(key) = &compare.keys {
            return holds(compare, self.keys.get(key));
        }
        let found = self.keys.range(compare.keys.start()).take_while(|(key, _)| compare.keys.reaches(key));
        let mut found = found.map(|(_, value)| value).peekable();
        match found.peek() {
            None => holds(compare, None),
            Some(_) => found.all(|value| holds(compare, Some(value))),
        }
    }
}

/// Returns whether a compare holds for a key with this value.
fn holds(compare: &Compare<'_>, found: Option<&Value>) -> bool {
    let found = found.map(Value::parts);
    let number = |of: fn(Revisions) -> u64| found.map_or(0, |(revisions, _)| of(revisions));
    let ordering = match &compare.operand {
        Operand::Value(expected) => match found {
            Some((_, value)) => value.cmp(expected),
            None => return compare.relation == Relation::NotEqual,
        },
        Operand::CreateRevision(expected) => number(|revisions| revisions.create).cmp(expected),
        Operand::ModRevision(expected) => number(|revisions| revisions.modify).cmp(expected),
        Operand::Version(expected) => number(|revisions| revisions.version).cmp(expected),
        Operand::Lease(expected) => number(|revisions| revisions.lease).cmp(expected),
    };
    match compare.relation {
        Relation::Equal => ordering.is_eq(),
        Relation::NotEqual => ordering.is_ne(),
        Relation::Less => ordering.is_lt(),
        Relation::Greater => ordering.is_gt(),
    }
}

/// A transaction whose compares are decided.
struct Plan<'t> {
    blocks: &'t [Block<'t>],
    /// Whether the compares of each block hold.
    succeeded: Vec<bool>,
    /// The state before the transaction, if an operation reads the past.
    before: Option<State>,
}

/// Changes of keys that get one revision together.
///
/// They are in the map of the state at once, so that later operations see them. The history has them
/// after [`Draft::commit`]. For example, `put a 1; put b 1; put a 2` leaves these steps:
///
/// ```text
/// changes: (a, its value before), (b, its value before), (a, none)
/// undo:    removes a, then sets b and a to their values before
/// commit:  records b, then a from its value before to 2
/// ```
pub(super) struct Draft<'s> {
    state: &'s mut State,
    index: u64,
    revision: u64,
    /// Each change: the key, and its value before the transaction. Only the first change of a key
    /// has it.
    changes: Vec<(Key, Option<Value>)>,
    /// Bytes that the answer can still take, and those that can still be written.
    answer_room: usize,
    write_room: usize,
    /// Leases that were created for single keys.
    granted: Vec<u64>,
    chosen_leases: u64,
}

impl<'s> Draft<'s> {
    pub fn new(state: &'s mut State, index: u64) -> Self {
        let (revision, chosen_leases) = (state.revision + 1, state.leases.chosen);
        Draft {
            state,
            index,
            revision,
            changes: Vec::new(),
            answer_room: ANSWER_BYTES_MAX,
            write_room: WRITTEN_BYTES_MAX,
            granted: Vec::new(),
            chosen_leases,
        }
    }

    /// Runs one side of a block.
    fn run_block(&mut self, plan: &Plan<'_>, nth: usize, succeeded: bool) -> Result<Vec<OpResult>, ApplyError> {
        let block = &plan.blocks[nth];
        let ops = if succeeded { &block.then } else { &block.or_else };
        ops.iter().map(|op| self.run(plan, op)).collect()
    }

    fn run(&mut self, plan: &Plan<'_>, op: &Op<'_>) -> Result<OpResult, ApplyError> {
        match op {
            Op::Put { key, value, lease, prev } => {
                let found = self.state.keys.get(key).map(Value::read);
                let value = match (value, &found) {
                    (Some(value), _) => &value[..],
                    (None, Some(found)) => &found.value,
                    (None, None) => return Err(ApplyError::KeyNotFound),
                };
                self.put(key, value, *lease)?;
                let prev = found.filter(|_| *prev);
                self.answer(prev.iter().map(|found| found.value.len()).sum())?;
                Ok(OpResult::Put { prev })
            }
            Op::Delete { keys, prev } => {
                let page = if *prev { self.read(None, &Query::new(keys.clone()))? } else { Page::default() };
                Ok(OpResult::Deleted { count: self.delete(keys), prev: page.entries })
            }
            Op::Get(query) => self.read(plan.before.as_ref(), query).map(OpResult::Got),
            Op::Add { key, by } => {
                let number = match self.state.keys.get(key).map(Value::parts) {
                    Some((_, value)) => parse_number(value).ok_or(ApplyError::NotANumber)?,
                    None => 0,
                };
                let number = number.checked_add(*by).ok_or(ApplyError::Overflow)?;
                self.put(key, number.to_string().as_bytes(), Attach::Keep { must_exist: false })?;
                Ok(OpResult::Added { number })
            }
            Op::Append { key, value } => {
                let found = self.state.keys.get(key).map_or(&[][..], |found| found.parts().1);
                let length = found.len() + value.len();
                if length > VALUE_BYTES_MAX {
                    return Err(ApplyError::ValueTooLarge);
                }
                let value = [found, value].concat();
                self.put(key, &value, Attach::Keep { must_exist: false })?;
                Ok(OpResult::Appended { length: length as u64 })
            }
            Op::Txn(later) | Op::Step(later) => {
                let nth = *later as usize;
                let succeeded = match op {
                    Op::Step(_) => plan.blocks[nth].when.iter().all(|compare| self.state.holds(compare)),
                    _ => plan.succeeded[nth],
                };
                Ok(OpResult::Txn(TxnResult { succeeded, results: self.run_block(plan, nth, succeeded)? }))
            }
        }
    }

    /// Reads keys for the answer: those of the past from `before`.
    fn read(&mut self, before: Option<&State>, query: &Query<'_>) -> Result<Page, ApplyError> {
        let state = before.filter(|_| query.revision.is_some()).unwrap_or(self.state);
        let page = state.read(query, self.answer_room)?;
        if page.more && (page.entries.len() as u64) < query.limit {
            return Err(ApplyError::ResultTooLarge);
        }
        self.answer(page.entries.iter().map(Entry::size_bytes).sum())?;
        Ok(page)
    }

    /// Takes room in the answer.
    fn answer(&mut self, bytes: usize) -> Result<(), ApplyError> {
        self.answer_room = self.answer_room.checked_sub(bytes).ok_or(ApplyError::ResultTooLarge)?;
        Ok(())
    }

    fn put(&mut self, key: &[u8], value: &[u8], lease: Attach) -> Result<(), ApplyError> {
        self.write_room = self.write_room.checked_sub(value.len()).ok_or(ApplyError::TooManyBytes)?;
        let before = self.state.keys.get(key).map(|entry| entry.parts().0);
        let lease = match lease {
            Attach::None => 0,
            Attach::Keep { must_exist: true } if before.is_none() => return Err(ApplyError::KeyNotFound),
            Attach::Keep { .. } => before.map_or(0, |before| before.lease),
            Attach::Lease(id) => match self.state.leases.get(id) {
                Some(Lease { is_of_key: false, .. }) => id,
                // The lease of a single key takes no other.
                Some(_) | None => return Err(ApplyError::LeaseNotFound(id)),
            },
            Attach::TtlMillis(ttl_millis) => {
                let id = self.state.leases.choose_id();
                let ends = Ends::AfterEntry(self.index);
                self.state.leases.add(id, Lease { ttl_millis, is_of_key: true, ends });
                self.granted.push(id);
                id
            }
        };
        let revisions = before.map_or(Revisions::first(self.revision), |before| before.next(self.revision));
        let value = Value::new(value, Revisions { lease, ..revisions });
        let before = replace(&mut self.state.keys, key, Some(value));
        self.changes.push((key.into(), self.first(before)));
        Ok(())
    }

    /// Returns a replaced value if it is from before the transaction. Others would only take memory.
    fn first(&self, before: Option<Value>) -> Option<Value> {
        before.filter(|before| before.parts().0.modify < self.revision)
    }

    /// Deletes keys, and returns how many there were.
    pub fn delete(&mut self, keys: &KeyRange<'_>) -> u64 {
        let removed = self.state.keys.remove_range(keys.start(), |key| keys.reaches(key));
        let count = removed.len() as u64;
        let changes: Vec<_> = removed.into_iter().map(|(key, value)| (key, self.first(Some(value)))).collect();
        self.changes.extend(changes);
        count
    }

    /// Records the changes in the history of the state. The revision of the store rises if there are
    /// any.
    pub fn commit(self) {
        // A key that was changed several times has one change in the history: from its first value, at
        // the place of its last operation.
        let mut changes: Vec<_> = self.changes.into_iter().enumerate().collect();
        changes.sort_by(|(_, (one, _)), (_, (other, _))| one.cmp(other));
        changes.dedup_by(|(later, (key, _)), (place, (first, _))| {
            let is_same = key == first;
            if is_same {
                *place = *later;
            }
            is_same
        });
        // A large deletion leaves a gap. It needs one search, which finds the next key, if there is
        // one.
        let mut gap: Option<Option<Key>> = None;
        let mut sorted = Vec::with_capacity(changes.len());
        for (place, (key, before)) in changes {
            let mut after = None;
            let is_in_gap = gap.as_ref().is_some_and(|end| end.as_ref().is_none_or(|end| key < *end));
            if !is_in_gap {
                let found = self.state.keys.range(&key).next();
                after = found.filter(|(found, _)| *found == key).map(|(_, value)| value.clone());
                gap = Some(found.map(|(found, _)| found.clone()));
            }
            if before.is_some() || after.is_some() {
                sorted.push((place, key, before, after));
            }
        }
        if !sorted.is_empty() {
            self.state.revision = self.revision;
            let mut order: Vec<usize> = (0..sorted.len()).collect();
            order.sort_by_key(|nth| sorted[*nth].0);
            for nth in &order {
                let (_, key, before, after) = &sorted[*nth];
                self.state.record(key, before.as_ref(), after.as_ref());
            }
            self.state.history.sort(&order);
        }
        for id in self.granted {
            // The key was written again by a later operation.
            if self.state.leases.get(id).is_some() && self.state.leases.keys(id).next().is_none() {
                self.state.leases.remove(id);
            }
        }
    }

    /// Restores the state before the first operation.
    fn undo(self) {
        for (key, before) in self.changes.into_iter().rev() {
            replace(&mut self.state.keys, &key, before);
        }
        self.granted.iter().for_each(|id| self.state.leases.remove(*id));
        self.state.leases.chosen = self.chosen_leases;
    }
}

/// Sets or removes a key, and returns its value before.
fn replace(keys: &mut Tree<Value>, key: &[u8], value: Option<Value>) -> Option<Value> {
    let Some(value) = value else { return keys.remove(key) };
    match keys.get_mut(key) {
        Some(entry) => Some(mem::replace(entry, value)),
        None => {
            keys.insert(key.into(), value);
            None
        }
    }
}

/// Reads a number as [`Op::Add`] writes it.
fn parse_number(value: &[u8]) -> Option<i64> {
    let digits = value.strip_prefix(b"-").unwrap_or(value);
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(value).ok().filter(|_| is_number)?.parse().ok()
}
