//! Transactions: atomic groups of changes that share one revision.
//!
//! [`State::transact`] evaluates the conditions, and then runs the operations on a [`Draft`]. It
//! commits the draft if all operations succeed, and rolls it back otherwise. A *long* transaction
//! is one that runs with the largest [`WorkLimit`].
//!
//! A transaction is a list of *blocks*, each with conditions and two branches of operations. It
//! starts at block 0. `Op::Txn` and `Op::Step` run a later block: the conditions of a `Txn` see the
//! state before the transaction, and those of a `Step` also see the operations so far.

use std::collections::VecDeque;
use std::mem;

use raftkv_base::rare_paths::ReplicatedThreshold;

use crate::State;
use crate::clocks::{StoreTime, UnixInstant};
use crate::command::{
    self, Block, Compare, KeyRange, LeaseOption, Op, Operand, Query, Relation, TTL_FORMAT, VALUE_BYTES_MAX,
};
use crate::cost::WorkLimit;
use crate::history::COPIED_VALUE_BYTES_MAX;
use crate::leases::Lease;
use crate::map::key::Key;
use crate::map::tree::{Count, Tree};
use crate::map::value::{Revisions, Value};
use crate::result::{ApplyError, OpResult, Output, Page, TxnResult};
use crate::stored_results::PLAIN_RESULT_BYTES_MAX;

/// Largest result of a transaction with an `Idempotency-Key`, which has to be stored.
const STORED_RESULT_BYTES_MAX: u64 = 4 << 20;

/// A revision that overwrites or deletes more keys than this starts a new chunk of the history.
///
/// A compaction rewrites the chunk that contains its revision. If the large revision shared a chunk
/// with earlier revisions, a compaction to each of those would copy it again.
const SHARED_CHUNK_CHANGES_MAX: ReplicatedThreshold = ReplicatedThreshold { normal: 10_000, tiny: 1 };

impl State {
    /// Runs a read-only transaction that [`command::is_valid_txn`] accepts.
    ///
    /// # Panics
    ///
    /// Panics if an operation writes.
    pub fn read_blocks(&self, blocks: &[Block<'_>], work_limit: &WorkLimit) -> Result<TxnResult, ApplyError> {
        self.read_block(blocks, 0, work_limit)
    }

    fn read_block(&self, blocks: &[Block<'_>], nth: usize, work_limit: &WorkLimit) -> Result<TxnResult, ApplyError> {
        let succeeded = self.all_hold(&blocks[nth].when, work_limit)?;
        let results = blocks[nth].branch(succeeded).iter().map(|op| match op {
            Op::Get(query) => self.read(query, usize::MAX, work_limit).map(OpResult::Got),
            Op::Txn(later) | Op::Step(later) => self.read_block(blocks, *later as usize, work_limit).map(OpResult::Txn),
            Op::Put { .. } | Op::Delete { .. } | Op::Add { .. } | Op::Append { .. } => {
                panic!("a read-only transaction contains {op:?}")
            }
        });
        Ok(TxnResult { succeeded, results: results.collect::<Result<_, _>>()? })
    }

    /// Runs a transaction whose TTLs start at `now`. With an `Idempotency-Key`, it fails unless
    /// there is space to store its result.
    pub fn transact(
        &mut self,
        now: StoreTime,
        blocks: &[Block<'_>],
        idempotency_key: Option<&[u8]>,
        work_limit: &WorkLimit,
    ) -> Result<Output, ApplyError> {
        let succeeded: Vec<_> =
            blocks.iter().map(|block| self.all_hold(&block.when, work_limit)).collect::<Result<_, _>>()?;

        let reads_past = |op: &Op<'_>| matches!(op, Op::Get(Query { revision: Some(_), .. }));
        // Operations change the state immediately, and a historical read must not see that. A long
        // transaction rolls back faster with the copy.
        let needs_copy = work_limit.is_long() || blocks.iter().flat_map(Block::ops).any(reads_past);
        let before = needs_copy.then(|| self.clone());
        let has_unlimited_deletions = work_limit.is_long() && self.cannot_fail(blocks, idempotency_key);
        let txn = EvaluatedTxn { blocks, succeeded, before, work_limit, has_unlimited_deletions };

        let mut draft = Draft::new(self, now);
        let results = draft.run_block(&txn, 0, txn.succeeded[0]).and_then(|results| {
            let Some(id) = idempotency_key else { return Ok(results) };
            match command::size_bytes(&results) {
                bytes if bytes > STORED_RESULT_BYTES_MAX => Err(ApplyError::ResultTooLarge),
                bytes if !draft.state.stored_results.may_keep(id, bytes) => Err(ApplyError::TooManyLargeResults),
                _ => Ok(results),
            }
        });

        let EvaluatedTxn { succeeded, before, .. } = txn;
        match results {
            Ok(results) => {
                drop(before);
                draft.commit();
                Ok(Output::Txn(TxnResult { succeeded: succeeded[0], results }))
            }
            Err(error) => {
                draft.undo(before);
                Err(error)
            }
        }
    }

    /// Returns whether a transaction is certain to commit once its conditions are evaluated. Any
    /// operation that reads stored data might exceed the work limit.
    fn cannot_fail(&self, blocks: &[Block<'_>], idempotency_key: Option<&[u8]>) -> bool {
        let ops = || blocks.iter().flat_map(Block::ops);
        let result_bytes = (ops().count() as u64 + 1) * PLAIN_RESULT_BYTES_MAX;
        if idempotency_key.is_some_and(|id| !self.stored_results.may_keep(id, result_bytes)) {
            return false;
        }
        ops().all(|op| match op {
            Op::Put { value, lease, prev, .. } => {
                let is_lease_infallible = match lease {
                    LeaseOption::None | LeaseOption::TtlMillis(_) | LeaseOption::UnixMillis(_) => true,
                    LeaseOption::Keep { .. } | LeaseOption::Lease(_) => false,
                };
                value.is_some() && is_lease_infallible && !prev
            }
            Op::Delete { prev, .. } => !prev,
            Op::Txn(_) => true,
            Op::Step(later) => blocks[*later as usize].when.is_empty(),
            Op::Get(_) | Op::Add { .. } | Op::Append { .. } => false,
        })
    }

    fn all_hold(&self, compares: &[Compare<'_>], work_limit: &WorkLimit) -> Result<bool, ApplyError> {
        for compare in compares {
            if !self.holds(compare, work_limit)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn holds(&self, compare: &Compare<'_>, work_limit: &WorkLimit) -> Result<bool, ApplyError> {
        if let KeyRange::One(key) = &compare.keys {
            work_limit.visit(1)?;
            return Ok(holds(compare, self.keys.get(key)));
        }
        let mut found = self.current_values(&compare.keys).peekable();
        if found.peek().is_none() {
            return Ok(holds(compare, None));
        }
        for value in found {
            work_limit.visit(1)?;
            if let Operand::Value(expected) = &compare.operand {
                work_limit.scan(expected.len().min(value.packed_len()))?;
            }
            if !holds(compare, Some(value)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the current values of a range.
    pub(crate) fn current_values<'s>(&'s self, keys: &'s KeyRange<'_>) -> impl Iterator<Item = &'s Value> {
        self.keys.range(keys.start()).take_while(|(key, _)| keys.reaches(key)).map(|(_, value)| value)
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

/// A transaction whose compares have been evaluated.
struct EvaluatedTxn<'t> {
    blocks: &'t [Block<'t>],
    /// Whether the compares of each block hold.
    succeeded: Vec<bool>,
    /// The state before the transaction, if it is long or reads an older revision.
    before: Option<State>,
    work_limit: &'t WorkLimit,
    /// Whether deletions are exempt from the work limit. A key can be deleted only once per write,
    /// so the write has already paid for it. That holds only if the transaction cannot fail: a
    /// client could repeat a rolled-back deletion any number of times.
    has_unlimited_deletions: bool,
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
pub(crate) struct Draft<'s> {
    state: &'s mut State,
    now: StoreTime,
    revision: u64,
    /// In the order of the operations.
    changes: Vec<DraftChange>,
    /// Leases that were created for single keys.
    granted: Vec<u64>,
    /// The number of generated lease IDs before the transaction. A rollback restores it.
    generated_lease_ids: u64,
}

/// A write or a deletion of a key by one operation.
struct DraftChange {
    key: Key,
    /// The key's value before the transaction. Only the first change of a key has it.
    before: Option<Value>,
}

/// The combined effect of all operations on one key.
struct NetChange {
    key: Key,
    before: Option<Value>,
    after: Option<Value>,
    /// The position of the key's last change in the draft.
    position: u32,
}

impl<'s> Draft<'s> {
    pub fn new(state: &'s mut State, now: StoreTime) -> Self {
        let revision = state.revision + 1;
        let generated_lease_ids = state.leases.generated_ids;
        Draft { state, now, revision, changes: Vec::new(), granted: Vec::new(), generated_lease_ids }
    }

    /// Runs one branch of a block.
    fn run_block(&mut self, txn: &EvaluatedTxn<'_>, nth: usize, succeeded: bool) -> Result<Vec<OpResult>, ApplyError> {
        txn.blocks[nth].branch(succeeded).iter().map(|op| self.run(txn, op)).collect()
    }

    fn run(&mut self, txn: &EvaluatedTxn<'_>, op: &Op<'_>) -> Result<OpResult, ApplyError> {
        match op {
            Op::Put { key, value, lease, prev } => self.run_put(txn, key, value.as_deref(), *lease, *prev),
            Op::Delete { keys, prev } => self.run_delete(txn, keys, *prev),
            Op::Get(query) => {
                // A historical read must not see the changes of this transaction.
                let state = match &txn.before {
                    Some(before) if query.revision.is_some() => before,
                    Some(_) | None => &*self.state,
                };
                state.read(query, usize::MAX, txn.work_limit).map(OpResult::Got)
            }
            Op::Add { key, by } => self.run_add(txn, key, *by),
            Op::Append { key, value } => self.run_append(txn, key, value),
            Op::Txn(later) | Op::Step(later) => {
                let nth = *later as usize;
                let succeeded = if let Op::Step(_) = op {
                    self.state.all_hold(&txn.blocks[nth].when, txn.work_limit)?
                } else {
                    txn.succeeded[nth]
                };
                Ok(OpResult::Txn(TxnResult { succeeded, results: self.run_block(txn, nth, succeeded)? }))
            }
        }
    }

    fn run_put(
        &mut self,
        txn: &EvaluatedTxn<'_>,
        key: &[u8],
        value: Option<&[u8]>,
        lease: LeaseOption,
        prev: bool,
    ) -> Result<OpResult, ApplyError> {
        if value.is_none()
            && let Some(kept) = self.sharable_value(key)
        {
            let prev = prev.then(|| kept.read());
            txn.work_limit.copy(prev.as_ref().map_or(0, |prev| prev.value.len()))?;
            self.put_with(key, lease, |revisions| kept.with_revisions(revisions))?;
            return Ok(OpResult::Put { prev });
        }

        // `prev` asks for the previous version. A put without a value copies the old one.
        let found = if prev || value.is_none() { self.state.get(key) } else { None };
        txn.work_limit.copy(found.as_ref().map_or(0, |found| found.value.len()))?;
        let value = match (value, &found) {
            (Some(value), _) => value,
            (None, Some(found)) => &found.value,
            (None, None) => return Err(ApplyError::KeyNotFound),
        };
        self.put(key, value, lease)?;
        Ok(OpResult::Put { prev: if prev { found } else { None } })
    }

    /// Returns the value of a key if its next version can share the bytes. The history copies a
    /// small value anyway, and it must count the bytes that this transaction has written.
    fn sharable_value(&self, key: &[u8]) -> Option<Value> {
        let found = self.state.keys.get(key).filter(|_| self.state.format >= TTL_FORMAT)?;
        let has_older_bytes = is_older(found, self.revision) || found.has_kept_bytes();
        (has_older_bytes && found.parts().1.len() > COPIED_VALUE_BYTES_MAX.get()).then(|| found.clone())
    }

    fn run_delete(&mut self, txn: &EvaluatedTxn<'_>, keys: &KeyRange<'_>, prev: bool) -> Result<OpResult, ApplyError> {
        let mut page = Page::default();
        if prev {
            page = self.state.read(&Query::new(keys.clone()), usize::MAX, txn.work_limit)?;
        } else if !txn.has_unlimited_deletions && !matches!(keys, KeyRange::One(_)) {
            txn.work_limit.visit(self.state.count(keys).keys)?;
        }
        Ok(OpResult::Deleted { count: self.delete(keys), prev: page.entries })
    }

    fn run_add(&mut self, txn: &EvaluatedTxn<'_>, key: &[u8], by: i64) -> Result<OpResult, ApplyError> {
        let number = match self.state.keys.get(key).map(Value::parts) {
            Some((_, value)) => {
                txn.work_limit.scan(value.len())?;
                parse_number(value).ok_or(ApplyError::NotANumber)?
            }
            None => 0,
        };
        let number = number.checked_add(by).ok_or(ApplyError::Overflow)?;
        self.put(key, number.to_string().as_bytes(), LeaseOption::Keep { must_exist: false })?;
        Ok(OpResult::Added { number })
    }

    fn run_append(&mut self, txn: &EvaluatedTxn<'_>, key: &[u8], value: &[u8]) -> Result<OpResult, ApplyError> {
        let found = self.state.keys.get(key).map_or(&[][..], |found| found.parts().1);
        let length = found.len() + value.len();
        if length > VALUE_BYTES_MAX {
            return Err(ApplyError::ValueTooLarge);
        }
        txn.work_limit.copy(found.len())?;
        let value = [found, value].concat();
        self.put(key, &value, LeaseOption::Keep { must_exist: false })?;
        Ok(OpResult::Appended { length: length as u64 })
    }

    fn put(&mut self, key: &[u8], value: &[u8], lease: LeaseOption) -> Result<(), ApplyError> {
        self.put_with(key, lease, |revisions| Value::new(value, revisions))
    }

    /// Writes the value that `new_value` returns for the key's next revisions.
    fn put_with(
        &mut self,
        key: &[u8],
        lease: LeaseOption,
        new_value: impl FnOnce(Revisions) -> Value,
    ) -> Result<(), ApplyError> {
        let before = self.state.keys.get(key).map(|entry| entry.revisions());
        let lease = match lease {
            LeaseOption::None => 0,
            LeaseOption::Keep { must_exist: true } if before.is_none() => return Err(ApplyError::KeyNotFound),
            LeaseOption::Keep { .. } => before.map_or(0, |before| before.lease),
            LeaseOption::Lease(id) => match self.state.leases.get(id) {
                Some(Lease { is_of_key: false, .. }) => id,
                // A single-key lease cannot be shared.
                Some(_) | None => return Err(ApplyError::LeaseNotFound(id)),
            },
            LeaseOption::TtlMillis(ttl_millis) => self.grant(Lease::of_key(ttl_millis, self.now.clock)),
            LeaseOption::UnixMillis(until) if until > self.now.unix_millis => {
                let lease = Lease::of_key(until - self.now.unix_millis, self.now.clock);
                self.grant(if self.state.format >= TTL_FORMAT { lease.until(UnixInstant(until)) } else { lease })
            }
            // The expiry time has passed already.
            LeaseOption::UnixMillis(_) => {
                self.delete(&KeyRange::One(key.into()));
                return Ok(());
            }
        };

        let revisions = before.map_or(Revisions::first(self.revision), |before| before.next(self.revision));
        let value = new_value(Revisions { lease, ..revisions });
        let replaced = self.state.keys.replace(key, Some(value));
        let before = replaced.filter(|replaced| is_older(replaced, self.revision));
        self.changes.push(DraftChange { key: key.into(), before });
        Ok(())
    }

    /// Creates the lease of a single key, and returns its ID.
    fn grant(&mut self, lease: Lease) -> u64 {
        let id = self.state.leases.choose_id(self.state.time().unix_millis);
        self.state.leases.add(id, lease);
        self.granted.push(id);
        id
    }

    /// Deletes keys, and returns how many there were.
    pub fn delete(&mut self, keys: &KeyRange<'_>) -> u64 {
        let count_before = self.changes.len();
        let mut removed = |key, value| {
            let before = if is_older(&value, self.revision) { Some(value) } else { None };
            self.changes.push(DraftChange { key, before });
        };
        self.state.keys.remove_range(keys.start(), |key| keys.reaches(key), &mut removed);
        (self.changes.len() - count_before) as u64
    }

    /// Records the changes in the history, and increments the revision if there are any.
    pub fn commit(mut self) {
        let changes = mem::take(&mut self.changes);
        let replaced_keys = changes.iter().filter(|change| change.before.is_some()).count();
        if replaced_keys > SHARED_CHUNK_CHANGES_MAX.get() {
            self.state.history.start_chunk(self.revision);
            self.state.history.reserve(changes.len(), changes.iter().map(|change| change.key.len()).sum());
        }

        // A deletion of a million keys is in key order already, and needs no further memory.
        if changes.is_sorted_by(|one, next| one.key < next.key) {
            let mut lookup = AscendingLookup::default();
            let mut changes = VecDeque::from(changes);
            while let Some(DraftChange { key, before }) = changes.pop_front() {
                let after = lookup.find(&self.state.keys, &key);
                self.record(&key, before.as_ref(), after.as_ref());
                // The draft shrinks while the history grows, which lowers peak memory usage.
                if changes.len() > SHARED_CHUNK_CHANGES_MAX.get() && changes.len() < changes.capacity() / 2 {
                    changes.shrink_to_fit();
                }
            }
        } else {
            self.record_unsorted(changes);
        }

        for id in self.granted {
            // A lease is left without its key if a later operation has written the key again.
            if self.state.leases.get(id).is_some() && self.state.leases.keys(id).next().is_none() {
                self.state.leases.remove(id);
            }
        }
    }

    fn record(&mut self, key: &Key, before: Option<&Value>, after: Option<&Value>) {
        if before.is_some() || after.is_some() {
            self.state.revision = self.revision;
            self.state.record_change(key, before, after);
        }
    }

    /// Records changes that are not in key order, or that repeat a key.
    ///
    /// A key that was changed several times gets one change in the history: from its first value to
    /// its last, at the position of its last operation.
    fn record_unsorted(&mut self, changes: Vec<DraftChange>) {
        let by_key = self.net_changes(changes);
        let mut ranks = Vec::from_iter(0..by_key.len());
        ranks.sort_unstable_by_key(|rank| by_key[*rank].position);
        for rank in &ranks {
            let change = &by_key[*rank];
            self.record(&change.key, change.before.as_ref(), change.after.as_ref());
        }
        if !ranks.is_empty() {
            self.state.history.set_key_order(&ranks);
        }
    }

    /// Merges the changes of each key, and returns them in key order.
    fn net_changes(&self, changes: Vec<DraftChange>) -> Vec<NetChange> {
        let mut net = Vec::with_capacity(changes.len());
        for (DraftChange { key, before }, position) in changes.into_iter().zip(0..) {
            net.push(NetChange { key, before, after: None, position });
        }
        net.sort_unstable_by(|one, other| one.key.cmp(&other.key).then(one.position.cmp(&other.position)));

        // The first change of a key stays, because it has the value from before the transaction.
        net.dedup_by(|later, first| {
            let is_same_key = later.key == first.key;
            if is_same_key {
                first.position = later.position;
            }
            is_same_key
        });

        let mut lookup = AscendingLookup::default();
        for change in &mut net {
            change.after = lookup.find(&self.state.keys, &change.key);
        }
        // A key that the transaction has created and deleted again has not changed.
        net.retain(|change| change.before.is_some() || change.after.is_some());
        net
    }

    /// Restores the state before the first operation, from a `copy` if there is one.
    fn undo(self, copy: Option<State>) {
        if let Some(copy) = copy {
            *self.state = copy;
            return;
        }
        for DraftChange { key, before } in self.changes.into_iter().rev() {
            self.state.keys.replace(&key, before);
        }
        for id in self.granted {
            self.state.leases.remove(id);
        }
        self.state.leases.generated_ids = self.generated_lease_ids;
    }
}

/// Returns whether a value is from before the transaction at `revision`.
fn is_older(value: &Value, revision: u64) -> bool {
    value.revisions().modify < revision
}

/// Looks up keys in ascending order. A run of missing keys, as after a large deletion, takes only
/// one tree search.
#[derive(Default)]
enum AscendingLookup {
    #[default]
    NotStarted,
    /// The last search stopped at this key, so all wanted keys before it are missing.
    At(Key),
    /// The last search reached the end of the map.
    AtEnd,
}

impl AscendingLookup {
    fn find(&mut self, keys: &Tree<Value, Count>, key: &Key) -> Option<Value> {
        let is_in_gap = match &*self {
            AscendingLookup::NotStarted => false,
            AscendingLookup::At(next) => key < next,
            AscendingLookup::AtEnd => true,
        };
        if is_in_gap {
            return None;
        }

        let Some((found, value)) = keys.range(key).next() else {
            *self = AscendingLookup::AtEnd;
            return None;
        };
        *self = AscendingLookup::At(found.clone());
        if found == key { Some(value.clone()) } else { None }
    }
}

/// Reads a number as [`Op::Add`] writes it.
fn parse_number(value: &[u8]) -> Option<i64> {
    let digits = value.strip_prefix(b"-").unwrap_or(value);
    // `parse` alone would also accept a plus sign.
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cost;
    use crate::clocks::StoreInstant;
    use crate::command::{Command, Envelope};

    const KEY: &[u8] = b"k";

    fn put(lease: LeaseOption) -> Op<'static> {
        Op::Put { key: KEY.into(), value: Some(b"v"[..].into()), lease, prev: false }
    }

    fn ttl() -> Op<'static> {
        Op::Get(Query { keys_only: true, ..Query::new(KeyRange::One(KEY.into())) })
    }

    fn run(state: &mut State, then: Vec<Op<'_>>) -> TxnResult {
        let txn = Command::Txn(vec![Block { then, ..Block::default() }]);
        let Ok(Output::Txn(result)) = state.apply_one(txn).remove(0).result else { panic!("the transaction failed") };
        result
    }

    /// Returns the deadline that each read reports.
    fn deadlines(txn: &TxnResult) -> Vec<Option<u64>> {
        let pages = txn.results.iter().filter_map(|op| if let OpResult::Got(page) = op { Some(page) } else { None });
        pages.map(|page| page.expiry.map(|expiry| expiry.left_millis(StoreTime::default()))).collect()
    }

    #[test]
    fn read_returns_expiry_as_of_its_step() {
        let mut state = State::bootstrapped(1);
        run(&mut state, vec![put(LeaseOption::TtlMillis(100))]);
        state.apply_after(30, Envelope::default());
        let read = state.read_blocks(&[Block { then: vec![ttl()], ..Block::default() }], &WorkLimit::new(Cost::LONG));
        assert_eq!(deadlines(&read.unwrap()), [Some(100)]);

        let delete = Op::Delete { keys: KeyRange::ALL, prev: false };
        let writes =
            [put(LeaseOption::TtlMillis(200)), put(LeaseOption::None), put(LeaseOption::TtlMillis(300)), delete];
        let ops = writes.into_iter().flat_map(|write| [ttl(), write]).chain([ttl()]).collect();
        assert_eq!(deadlines(&run(&mut state, ops)), [Some(100), Some(230), None, Some(330), None]);
        assert!(state.leases().is_empty());
    }

    #[test]
    fn expiry_is_not_part_of_stored_result() {
        let page = Page { expiry: Some(crate::Expiry::At { deadline: StoreInstant(5) }), ..Page::default() };
        assert_eq!(command::to_bytes(&page)[..], [0; 8 + 1 + 1], "no entries, no more, no count");
    }

    #[test]
    fn read_only_txn_matches_applied_txn() {
        let mut state = State::bootstrapped(1);
        run(&mut state, vec![put(LeaseOption::TtlMillis(100))]);
        let missing = Compare { keys: KeyRange::ALL, relation: Relation::Equal, operand: Operand::Version(0) };
        let old = Op::Get(Query { revision: Some(1), ..Query::new(KeyRange::ALL) });
        let blocks = [
            Block { then: vec![Op::Txn(1), Op::Step(2)], ..Block::default() },
            Block { when: vec![missing], then: vec![], or_else: vec![ttl()] },
            Block { then: vec![old], ..Block::default() },
        ];
        let work_limit = WorkLimit::new(Cost::LONG);
        assert_eq!(
            state.read_blocks(&blocks, &work_limit).map(Output::Txn),
            state.transact(state.time(), &blocks, None, &work_limit)
        );
    }

    #[test]
    fn txn_can_fail_if_its_result_may_not_fit() {
        let mut state = State::bootstrapped(1);
        state.stored_results.keep(b"others", 0, &vec![0; 48 << 20], StoreInstant(0));
        let mut then = vec![put(LeaseOption::None); 4];
        then.push(Op::Step(1));
        let blocks = [Block { then, ..Block::default() }, Block::default()];
        // The result takes up to 120 bytes, and 128 always fit.
        assert!(state.cannot_fail(&blocks, Some(&[0; 8])));
        assert!(!state.cannot_fail(&blocks, Some(&[0; 9])));
    }

    #[test]
    fn number_has_only_digits_and_a_minus_sign() {
        let numbers = ["7", "-7", "+7", "-", ""].map(|text| parse_number(text.as_bytes()));
        assert_eq!(numbers, [Some(7), Some(-7), None, None, None]);
    }
}
