//! Transactions: atomic groups of changes that share one revision.

use std::mem;

use super::deadlines::Ends;
use super::key::Key;
use super::leases::Lease;
use super::result::{ApplyError, Done, Entry, OpResult, Page, TxnResult};
use super::state::State;
use super::tree::Tree;
use super::value::{Revisions, Value};
use crate::command::{self, Attach, Block, Command, Compare, KeyRange, Op, Operand, Query, Relation, VALUE_BYTES_MAX};

/// Largest transaction result, in bytes. Every member builds it.
const RESULT_BYTES_MAX: usize = 32 << 20;

/// Largest result of a transaction with an `Idempotency-Key`, which has to be stored.
const STORED_RESULT_BYTES_MAX: usize = 4 << 20;

/// Bytes of values that a transaction can write. It may write more than it contains, because an
/// operation that extends a value copies it.
const WRITTEN_BYTES_MAX: usize = 1 << 30;

impl State {
    /// Like [`State::read_blocks`], for an encoded transaction.
    pub fn read_txn(&self, txn: &[u8]) -> Result<TxnResult, ApplyError> {
        let Ok(Command::Txn(blocks)) = Command::decode(txn) else { unreachable!("the caller has encoded it") };
        self.read_blocks(&blocks)
    }

    /// Runs a read-only transaction that [`command::is_valid_txn`] accepts.
    ///
    /// # Panics
    ///
    /// Panics if an operation writes.
    pub fn read_blocks(&self, blocks: &[Block<'_>]) -> Result<TxnResult, ApplyError> {
        let mut bytes_left = RESULT_BYTES_MAX;
        self.read_block(blocks, 0, &mut bytes_left)
    }

    fn read_block(&self, blocks: &[Block<'_>], nth: usize, bytes_left: &mut usize) -> Result<TxnResult, ApplyError> {
        let block = &blocks[nth];
        let succeeded = block.when.iter().all(|compare| self.holds(compare));
        let results = block.branch(succeeded).iter().map(|op| match op {
            Op::Get(query) => self.read_within(query, bytes_left).map(OpResult::Got),
            Op::Txn(later) | Op::Step(later) => self.read_block(blocks, *later as usize, bytes_left).map(OpResult::Txn),
            write => panic!("a read-only transaction contains {write:?}"),
        });
        Ok(TxnResult { succeeded, results: results.collect::<Result<_, _>>()? })
    }

    /// Reads everything that a query asks for, and deducts its size from `bytes_left`.
    fn read_within(&self, query: &Query<'_>, bytes_left: &mut usize) -> Result<Page, ApplyError> {
        let page = self.read(query, *bytes_left)?;
        if page.more && (page.entries.len() as u64) < query.limit {
            return Err(ApplyError::ResultTooLarge);
        }
        deduct(bytes_left, page.entries.iter().map(Entry::size_bytes).sum())?;
        Ok(page)
    }

    /// Runs a transaction of the entry at `index`. With an `Idempotency-Key`, it fails unless there
    /// is space to store its result.
    pub(super) fn transact(
        &mut self,
        index: u64,
        blocks: &[Block<'_>],
        once: Option<&[u8]>,
    ) -> Result<Done, ApplyError> {
        let succeeded = blocks.iter().map(|block| block.when.iter().all(|compare| self.holds(compare))).collect();
        let reads_past = |op: &Op<'_>| matches!(op, Op::Get(Query { revision: Some(_), .. }));
        // Operations change the state immediately, and a historical read must not see that.
        let before = blocks.iter().flat_map(Block::ops).any(reads_past).then(|| self.clone());
        let txn = EvaluatedTxn { blocks, succeeded, before };
        let mut draft = Draft::new(self, index);
        if once.is_some() {
            draft.result_bytes_left = STORED_RESULT_BYTES_MAX;
        }
        let results = draft.run_block(&txn, 0, txn.succeeded[0]).and_then(|results| {
            let may_keep = |id| draft.state.stored_results.may_keep(id, command::size_bytes(&results));
            if once.is_none_or(may_keep) { Ok(results) } else { Err(ApplyError::TooManyLargeResults) }
        });
        match results {
            Ok(results) => {
                draft.commit();
                Ok(Done::Txn(TxnResult { succeeded: txn.succeeded[0], results }))
            }
            Err(error) => {
                draft.undo();
                Err(error)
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

/// Deducts `bytes` from the space that is left in a result.
fn deduct(bytes_left: &mut usize, bytes: usize) -> Result<(), ApplyError> {
    *bytes_left = bytes_left.checked_sub(bytes).ok_or(ApplyError::ResultTooLarge)?;
    Ok(())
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

/// A transaction whose compares have been evaluated.
struct EvaluatedTxn<'t> {
    blocks: &'t [Block<'t>],
    /// Whether the compares of each block hold.
    succeeded: Vec<bool>,
    /// The state before the transaction, if an operation reads an older revision.
    before: Option<State>,
}

/// Uncommitted key changes that will share one revision.
///
/// They enter the key map immediately, so that later operations see them, and the history on
/// [`Draft::commit`]. For example, `put a 1; put b 1; put a 2` leaves these steps:
///
/// ```text
/// changes: (a, its previous value), (b, its previous value), (a, none)
/// undo:    removes a, then sets b and a to their previous values
/// commit:  records b, then a from its previous value to 2
/// ```
pub(super) struct Draft<'s> {
    state: &'s mut State,
    index: u64,
    revision: u64,
    /// Each change: the key, and its value before the transaction. Only the first change of a key
    /// has it.
    changes: Vec<(Key, Option<Value>)>,
    /// The remaining size limits for the result and for written values.
    result_bytes_left: usize,
    write_bytes_left: usize,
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
            result_bytes_left: RESULT_BYTES_MAX,
            write_bytes_left: WRITTEN_BYTES_MAX,
            granted: Vec::new(),
            chosen_leases,
        }
    }

    /// Runs one branch of a block.
    fn run_block(&mut self, txn: &EvaluatedTxn<'_>, nth: usize, succeeded: bool) -> Result<Vec<OpResult>, ApplyError> {
        txn.blocks[nth].branch(succeeded).iter().map(|op| self.run(txn, op)).collect()
    }

    fn run(&mut self, txn: &EvaluatedTxn<'_>, op: &Op<'_>) -> Result<OpResult, ApplyError> {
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
                deduct(&mut self.result_bytes_left, prev.iter().map(|found| found.value.len()).sum())?;
                Ok(OpResult::Put { prev })
            }
            Op::Delete { keys, prev } => {
                let page = if *prev { self.read(None, &Query::new(keys.clone()))? } else { Page::default() };
                Ok(OpResult::Deleted { count: self.delete(keys), prev: page.entries })
            }
            Op::Get(query) => self.read(txn.before.as_ref(), query).map(OpResult::Got),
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
                    Op::Step(_) => txn.blocks[nth].when.iter().all(|compare| self.state.holds(compare)),
                    _ => txn.succeeded[nth],
                };
                Ok(OpResult::Txn(TxnResult { succeeded, results: self.run_block(txn, nth, succeeded)? }))
            }
        }
    }

    /// Reads keys for the result. Historical reads use `before`.
    fn read(&mut self, before: Option<&State>, query: &Query<'_>) -> Result<Page, ApplyError> {
        let state = before.filter(|_| query.revision.is_some()).unwrap_or(self.state);
        state.read_within(query, &mut self.result_bytes_left)
    }

    fn put(&mut self, key: &[u8], value: &[u8], lease: Attach) -> Result<(), ApplyError> {
        self.write_bytes_left = self.write_bytes_left.checked_sub(value.len()).ok_or(ApplyError::TooManyBytes)?;
        let before = self.state.keys.get(key).map(|entry| entry.parts().0);
        let lease = match lease {
            Attach::None => 0,
            Attach::Keep { must_exist: true } if before.is_none() => return Err(ApplyError::KeyNotFound),
            Attach::Keep { .. } => before.map_or(0, |before| before.lease),
            Attach::Lease(id) => match self.state.leases.get(id) {
                Some(Lease { is_of_key: false, .. }) => id,
                // A single-key lease cannot be shared.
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

    /// Returns a replaced value if it is from before the transaction. Others would only take
    /// memory.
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

    /// Records the changes in the history, and increments the revision if there are any.
    pub fn commit(self) {
        // A key that was changed several times has one change in the history: from its first value,
        // at the position of its last operation.
        let mut changes: Vec<_> = self.changes.into_iter().enumerate().collect();
        changes.sort_by(|(_, (one, _)), (_, (other, _))| one.cmp(other));
        changes.dedup_by(|(later, (key, _)), (position, (first, _))| {
            let is_same = key == first;
            if is_same {
                *position = *later;
            }
            is_same
        });
        // A large deletion leaves a gap. It needs one search, which finds the next key, if there is
        // one.
        let mut gap: Option<Option<Key>> = None;
        let mut sorted = Vec::with_capacity(changes.len());
        for (position, (key, before)) in changes {
            let mut after = None;
            let is_in_gap = gap.as_ref().is_some_and(|end| end.as_ref().is_none_or(|end| key < *end));
            if !is_in_gap {
                let found = self.state.keys.range(&key).next();
                after = found.filter(|(found, _)| *found == key).map(|(_, value)| value.clone());
                gap = Some(found.map(|(found, _)| found.clone()));
            }
            if before.is_some() || after.is_some() {
                sorted.push((position, key, before, after));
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

/// Sets or removes a key, and returns its previous value.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Expiry;

    const KEY: &[u8] = b"k";

    fn put(lease: Attach) -> Op<'static> {
        Op::Put { key: KEY.into(), value: Some(b"v"[..].into()), lease, prev: false }
    }

    fn ttl() -> Op<'static> {
        Op::Get(Query { keys_only: true, ..Query::new(KeyRange::One(KEY.into())) })
    }

    fn run(state: &mut State, then: Vec<Op<'_>>) -> TxnResult {
        let txn = Command::Txn(vec![Block { then, ..Block::default() }]).encode().unwrap();
        let Ok(Done::Txn(result)) = state.apply_one(&txn).unwrap().result else { panic!("the transaction failed") };
        result
    }

    /// Returns the time to live that each read reports at 1,030 ms.
    fn ttls(txn: &TxnResult) -> Vec<Option<u64>> {
        let pages = txn.results.iter().filter_map(|op| if let OpResult::Got(page) = op { Some(page) } else { None });
        pages.map(|page| page.expiry.map(|expiry| expiry.left_millis(1030))).collect()
    }

    #[test]
    fn read_returns_expiry_as_of_its_step() {
        let mut state = State::bootstrapped(1);
        run(&mut state, vec![put(Attach::TtlMillis(100))]);
        let clock = Command::Clock { term: 1, applied: state.applied(), now_millis: 1000 };
        state.apply_one(&clock.encode().unwrap()).unwrap();
        assert_eq!(ttls(&state.read_blocks(&[Block { then: vec![ttl()], ..Block::default() }]).unwrap()), [Some(70)]);

        let delete = Op::Delete { keys: KeyRange::ALL, prev: false };
        let writes = [put(Attach::TtlMillis(200)), put(Attach::None), put(Attach::TtlMillis(300)), delete];
        let ops = writes.into_iter().flat_map(|write| [ttl(), write]).chain([ttl()]).collect();
        assert_eq!(ttls(&run(&mut state, ops)), [Some(70), Some(200), None, Some(300), None]);
        assert!(state.leases().is_empty());
    }

    #[test]
    fn expiry_is_not_part_of_stored_result() {
        let page = Page { expiry: Some(Expiry::At { deadline_millis: 5 }), ..Page::default() };
        assert_eq!(command::to_bytes(&page)[..], [0; 8 + 1 + 1], "no entries, no more, no count");
    }

    #[test]
    fn read_only_txn_matches_applied_txn() {
        let mut state = State::bootstrapped(1);
        run(&mut state, vec![put(Attach::TtlMillis(100))]);
        let missing = Compare { keys: KeyRange::ALL, relation: Relation::Equal, operand: Operand::Version(0) };
        let old = Op::Get(Query { revision: Some(1), ..Query::new(KeyRange::ALL) });
        let blocks = [
            Block { then: vec![Op::Txn(1), Op::Step(2)], ..Block::default() },
            Block { when: vec![missing], then: vec![], or_else: vec![ttl()] },
            Block { then: vec![old], ..Block::default() },
        ];
        assert_eq!(state.read_blocks(&blocks).map(Done::Txn), state.transact(3, &blocks, None));
    }
}
