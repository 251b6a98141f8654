//! A private copy of the state, on which a script reads and writes before anything is committed.
//!
//! The context records the revision of each key that the script reads, and each write. They become
//! the conditions and the operations of its command.
//!
//! A script first runs with the low limits of the *fast* queue, in a *batch* of scripts that see
//! the writes of those before them. If it exceeds these limits, it runs again alone with higher
//! ones.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use raftkv_log::Space;
use tokio::time::Instant;

use crate::command::{
    Block, Command, Compare, KeyRange, LeaseOption, Op, Operand, RANGE_COMPARES_MAX, Relation, Script, size_bytes,
};
use crate::service::{Error, Session, StoreTime, check_key};
use crate::state::{ApplyError, Cost, Output, Requirement, State, TxnResult, WorkLimit};

/// The memory of a script's command besides its conditions and writes.
const SCRIPT_BYTES: usize = 256;

/// The keys that the store may visit for each operation that `RunLimits` allows.
const VISITS_PER_OPERATION: usize = 8;

/// What one run of a script may use.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunLimits {
    pub time: Duration,
    /// Limits the script's own memory and, separately, the stored data that it reads or copies.
    pub memory_bytes: usize,
    /// Limits the keys that the script reads and, separately, its writes.
    pub operations: usize,
    /// The size of its conditions and writes in the log.
    pub log_bytes: usize,
    /// Whether other scripts wait for this one, and higher limits exist.
    pub is_fast: bool,
}

/// What a run has read and written.
#[derive(Debug, Default)]
pub(super) struct ScriptEffects {
    pub script: Script<'static>,
    /// Whether the script has read a key whose TTL has passed. Only a log entry expires that key,
    /// so the script must be committed even if it has no writes.
    pub has_read_overdue_key: bool,
    log_bytes: usize,
    /// The memory of the script's output.
    output_bytes: usize,
}

impl ScriptEffects {
    pub fn size_bytes(&self) -> usize {
        SCRIPT_BYTES + self.log_bytes + self.output_bytes
    }
}

/// The keys as a script sees them: a recent state with the writes of its batch.
#[derive(Debug)]
pub struct TxnContext<'a> {
    session: Session<'a>,
    /// The committed revision on which the batch runs. Higher revisions are uncommitted writes of
    /// the batch.
    base_revision: u64,
    /// The batch's copy of the state. Scripts change it in place, because a copy for each script
    /// would also copy the tree nodes above each key that it writes.
    state: &'a mut State,
    /// The revision of `state` before this script.
    start_revision: u64,
    /// The store's time at the start of the script.
    time: StoreTime,
    effects: ScriptEffects,
    read_keys: BTreeSet<Vec<u8>>,
    read_ranges: Vec<KeyRange<'static>>,
    limits: RunLimits,
    work_limit: WorkLimit,
    started: Instant,
    needs_higher_limits: bool,
    is_aborted: bool,
}

/// How a run has ended.
pub(super) struct RunEnd {
    /// `None` if the script must run again with higher limits.
    pub effects: Option<ScriptEffects>,
    /// Whether the state has writes that will not be committed, so that no other script may use it.
    pub has_discarded_writes: bool,
}

impl<'a> TxnContext<'a> {
    pub(super) fn new(session: Session<'a>, state: &'a mut State, base_revision: u64, limits: RunLimits) -> Self {
        let log_time = state.log_time().advance_to(session.service.log.now());
        let visits_max = VISITS_PER_OPERATION * limits.operations;
        TxnContext {
            session,
            base_revision,
            start_revision: state.revision(),
            time: state.time_at(log_time),
            state,
            effects: ScriptEffects { script: Script { log_time, ..Script::default() }, ..ScriptEffects::default() },
            read_keys: BTreeSet::new(),
            read_ranges: Vec::new(),
            limits,
            work_limit: WorkLimit::new(Cost { keys: visits_max, bytes: limits.memory_bytes }),
            started: Instant::now(),
            needs_higher_limits: false,
            is_aborted: false,
        }
    }

    pub(super) fn finish(mut self) -> RunEnd {
        let has_changes = self.state.revision() != self.start_revision;
        let writes = &mut self.effects.script.block.then;
        // Deleting a missing key is a read. Any other write is needed even if it has changed nothing
        // here, because no condition guards its keys.
        let deletes_one_key = |op: &Op<'_>| matches!(op, Op::Delete { keys: KeyRange::One(_), .. });
        if self.is_aborted || (!has_changes && writes.iter().all(deletes_one_key)) {
            writes.clear();
        }
        let runs_again = self.needs_higher_limits && self.limits.is_fast;
        RunEnd {
            effects: (!runs_again).then_some(self.effects),
            has_discarded_writes: has_changes && (runs_again || self.is_aborted),
        }
    }

    /// Returns the session of the script's caller.
    pub fn session(&self) -> Session<'a> {
        self.session
    }

    /// Returns the user of the caller's current login. It is empty while authentication is off.
    pub fn user(&self) -> &'a str {
        if self.state.auth().is_enabled() { self.session.caller.user().unwrap_or_default() } else { "" }
    }

    /// Returns the store's time at the start of the script. All its TTLs refer to this moment, so a
    /// TTL that it reads and writes back keeps its deadline, unless the log has stood still
    /// meanwhile.
    pub fn time(&self) -> StoreTime {
        self.time
    }

    /// Returns the store's time now.
    pub fn current_time(&self) -> StoreTime {
        self.state.time_at(self.session.service.log.now())
    }

    /// Returns how much longer the script may run. The script must enforce this.
    pub fn time_left(&self) -> Duration {
        self.limits.time.saturating_sub(self.started.elapsed())
    }

    /// Returns how much memory the script may allocate. The script must enforce this.
    pub fn memory_left_bytes(&self) -> usize {
        self.limits.memory_bytes.saturating_sub(self.effects.output_bytes)
    }

    /// Records memory that the script's output holds until the commit.
    pub fn hold(&mut self, bytes: usize) {
        self.effects.output_bytes += bytes;
    }

    /// Returns whether the script runs in a fast queue, where other scripts wait for it.
    pub fn is_fast(&self) -> bool {
        self.limits.is_fast
    }

    /// Asks for another run with higher limits. If this run already has the highest limits, its
    /// output and writes are final.
    pub fn ask_for_higher_limits(&mut self) {
        self.needs_higher_limits = true;
    }

    /// Discards all writes of the script when it ends. Its reads remain conditions of the commit.
    pub fn abort(&mut self) {
        self.is_aborted = true;
    }

    /// Runs `part`, and discards its writes if it fails. Its reads remain conditions of the commit,
    /// because the failure depends on them.
    pub fn atomically<T, E>(&mut self, part: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        let state = self.state.clone();
        let writes = self.effects.script.block.then.len();
        let result = part(self);
        if result.is_err() {
            *self.state = state;
            self.effects.script.block.then.truncate(writes);
        }
        result
    }

    /// Runs a block without nested blocks or historical reads. A failed block changes nothing.
    ///
    /// A range deletion returns a key count, which the commit does not validate.
    pub fn run(&mut self, block: Block<'_>) -> Result<TxnResult, Error> {
        let result = self.try_run(block);
        match result {
            Err(Error::TxnTooLarge) => self.ask_for_higher_limits(),
            Err(Error::Apply(error)) if error.exceeds_work_limit() => self.ask_for_higher_limits(),
            Ok(_) | Err(_) => {}
        }
        result
    }

    fn try_run(&mut self, block: Block<'_>) -> Result<TxnResult, Error> {
        let service = self.session.service;
        let command = Command::Txn(vec![block]);
        let txn = command.blocks();
        let block = &command.blocks()[0];
        service.check_txn(txn)?;
        self.authorize(Requirement::Txn(txn))?;
        // This only checks the quota. The commit reserves the space.
        service.limits.quota.reserve(&service.log, &command)?;
        if self.state.alarm().is_some() && command.space() == Space::Takes {
            return Err(ApplyError::NoSpace.into());
        }

        for compare in &block.when {
            self.record_read(&compare.keys)?;
        }
        // A script can have only a few conditions on ranges, so the ranges of a block share one.
        let mut ranges: Option<KeyRange<'_>> = None;
        for keys in block.ops().filter(|op| !is_blind_write(op)).filter_map(Op::keys) {
            match (keys, &ranges) {
                (key @ KeyRange::One(_), _) => self.record_read(&key)?,
                (range, None) => ranges = Some(range),
                (range, Some(earlier)) => ranges = Some(enclosing(earlier, &range)),
            }
        }
        if let Some(ranges) = ranges {
            self.record_read(&ranges)?;
        }

        let writes = || block.ops().filter(|op| op.is_write());
        let bytes: usize = writes().map(|op| size_bytes(op) as usize).sum();
        self.check_limits(self.effects.script.block.then.len() + writes().count(), bytes)?;

        let Output::Txn(result) = self.state.transact(self.time(), txn, None, &self.work_limit)? else {
            unreachable!("a transaction returns its results")
        };
        for write in block.branch(result.succeeded).iter().filter_map(owned_write) {
            self.effects.log_bytes += size_bytes(&write) as usize;
            self.effects.script.block.then.push(write);
        }
        Ok(result)
    }

    fn check_limits(&self, operations: usize, more_bytes: usize) -> Result<(), Error> {
        let fits = operations <= self.limits.operations && self.effects.log_bytes + more_bytes <= self.limits.log_bytes;
        if fits { Ok(()) } else { Err(Error::TxnTooLarge) }
    }

    fn authorize(&self, requirement: Requirement<'_>) -> Result<(), Error> {
        Ok(self.session.authorize_in(self.state, requirement)?)
    }

    /// Adds the conditions that make the commit fail if `keys` change in the meantime.
    fn record_read(&mut self, keys: &KeyRange<'_>) -> Result<(), Error> {
        self.authorize(Requirement::Read(keys))?;
        if let KeyRange::One(key) = keys {
            return self.record_key(key);
        }
        let keys = keys.to_static();
        if self.read_ranges.contains(&keys) {
            return Ok(());
        }
        if self.read_ranges.len() == RANGE_COMPARES_MAX {
            return Err(Error::TxnTooLarge);
        }
        // A condition on each existing key detects changes and deletions. The condition on the
        // range below detects new keys.
        let work_limit = WorkLimit::new(Cost { keys: self.limits.operations, bytes: 0 });
        let state = self.state.without_history();
        for found in state.range_at(&keys, state.revision(), &work_limit) {
            let (key, _) = found.map_err(|_| Error::TxnTooLarge)?;
            self.record_key(key)?;
        }
        let operand = Operand::CreateRevision(self.base_revision + 1);
        self.add_condition(Compare { keys: keys.clone(), relation: Relation::Less, operand })?;
        self.read_ranges.push(keys);
        Ok(())
    }

    fn record_key(&mut self, key: &[u8]) -> Result<(), Error> {
        let revision = self.state.last_change(key);
        // An invalid key is always missing. A key that the batch has written or deleted needs no
        // condition, because the script is applied only directly after that write.
        if check_key(key).is_err() || revision > self.base_revision || self.read_keys.contains(key) {
            return Ok(());
        }
        let keys = KeyRange::One(owned(key));
        self.add_condition(Compare { keys, relation: Relation::Equal, operand: Operand::ModRevision(revision) })?;
        self.read_keys.insert(key.to_vec());
        self.effects.has_read_overdue_key |= self.state.is_overdue(key, self.time.clock);
        Ok(())
    }

    fn add_condition(&mut self, condition: Compare<'static>) -> Result<(), Error> {
        let bytes = size_bytes(&condition) as usize;
        self.check_limits(self.read_keys.len() + 1, bytes)?;
        self.effects.log_bytes += bytes;
        self.effects.script.block.when.push(condition);
        Ok(())
    }
}

/// Returns the smallest range that contains both.
fn enclosing(one: &KeyRange<'_>, other: &KeyRange<'_>) -> KeyRange<'static> {
    let end = one.end().zip(other.end()).map(|(one, other)| one.max(other));
    KeyRange::between(one.start().min(other.start()).to_vec(), end)
}

/// Returns whether an operation is a write whose effect does not depend on the keys before it.
fn is_blind_write(op: &Op<'_>) -> bool {
    match op {
        Op::Put { value: Some(_), prev: false, lease, .. } => !matches!(lease, LeaseOption::Keep { .. }),
        // Deleting one key tells the script whether it existed, which is a read. The count for a
        // range is not validated.
        Op::Delete { keys, prev: false } => !matches!(keys, KeyRange::One(_)),
        Op::Put { .. }
        | Op::Delete { .. }
        | Op::Get(_)
        | Op::Add { .. }
        | Op::Append { .. }
        | Op::Txn(_)
        | Op::Step(_) => false,
    }
}

/// Returns a copy of a write that returns no values, or `None` for another operation.
fn owned_write(op: &Op<'_>) -> Option<Op<'static>> {
    Some(match op {
        Op::Put { key, value, lease, .. } => {
            Op::Put { key: owned(key), value: value.as_deref().map(owned), lease: *lease, prev: false }
        }
        Op::Delete { keys, .. } => Op::Delete { keys: keys.to_static(), prev: false },
        Op::Add { key, by } => Op::Add { key: owned(key), by: *by },
        Op::Append { key, value } => Op::Append { key: owned(key), value: owned(value) },
        Op::Get(_) | Op::Txn(_) | Op::Step(_) => return None,
    })
}

fn owned(bytes: &[u8]) -> Cow<'static, [u8]> {
    bytes.to_vec().into()
}
