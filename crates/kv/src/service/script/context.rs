//! A private copy of the state, on which a transaction reads and writes before anything is committed.
//!
//! The context records the revision of each key that the transaction reads, and each write. They
//! become the conditions and the operations of one ordinary transaction.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_log::Space;
use tokio::time::Instant;

use crate::command::{
    Block, Command, Compare, KeyRange, LeaseOption, OPS_MAX, Op, Operand, RANGE_COMPARES_MAX, Relation, size_bytes,
};
use crate::service::{Error, Session, check_key};
use crate::store::{ApplyError, Cost, Output, Requirement, State, TxnResult, WorkLimit};

/// The size of a condition in the log, besides its key.
const CONDITION_BYTES: usize = 32;

/// What one run of a transaction may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunLimits {
    pub time: Duration,
    /// For the transaction's own memory, and again for the stored data that it reads or copies.
    pub memory_bytes: usize,
    /// For the keys that it reads, and again for its writes.
    pub operations: usize,
    /// The size of its conditions and writes in the log.
    pub log_bytes: usize,
    /// Whether the transaction shares a commit with others. Such a transaction must not use ranges.
    pub is_shared: bool,
}

/// What a run has read and written.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    /// The revision of each key before the batch, or 0 if it was missing.
    pub reads: BTreeMap<Vec<u8>, u64>,
    /// Conditions that no key in a range is new. `reads` has the keys that existed.
    pub ranges: Vec<Compare<'static>>,
    pub writes: Vec<Op<'static>>,
    pub log_bytes: usize,
    /// The memory of the transaction's output.
    pub output_bytes: usize,
}

/// The keys as a transaction sees them: a recent state with the transaction's own writes.
#[derive(Debug)]
pub struct TxnContext<'a> {
    session: Session<'a>,
    /// The state that the conditions refer to.
    base: &'a State,
    pub(crate) state: State,
    pub(crate) effects: Effects,
    limits: RunLimits,
    work_limit: WorkLimit,
    started: Instant,
    /// The remaining TTLs that the transaction has seen, in milliseconds, and the lease of each.
    seen_ttls: BTreeMap<Vec<u8>, (u64, u64)>,
    /// Whether the transaction should run again with higher limits, on a member that has caught up.
    pub(crate) needs_more: bool,
}

impl<'a> TxnContext<'a> {
    pub(crate) fn new(session: Session<'a>, base: &'a State, state: State, limits: RunLimits) -> Self {
        let work_limit = WorkLimit::new(Cost { keys: 8 * limits.operations, bytes: limits.memory_bytes });
        let (effects, started) = (Effects::default(), Instant::now());
        TxnContext {
            session,
            base,
            state,
            effects,
            limits,
            work_limit,
            started,
            seen_ttls: BTreeMap::new(),
            needs_more: false,
        }
    }

    /// Returns the session of the transaction's caller.
    pub fn session(&self) -> Session<'a> {
        self.session
    }

    /// Returns how much longer the transaction may run. The transaction must enforce this.
    pub fn time_left(&self) -> Duration {
        self.limits.time.saturating_sub(self.started.elapsed())
    }

    /// Returns how much memory the transaction may allocate. The transaction must enforce this.
    pub fn memory_left_bytes(&self) -> usize {
        self.limits.memory_bytes.saturating_sub(self.effects.output_bytes)
    }

    /// Records memory that the transaction's output holds until the commit.
    pub fn hold(&mut self, bytes: usize) {
        self.effects.output_bytes += bytes;
    }

    /// Returns whether other transactions wait for this run.
    pub fn is_shared(&self) -> bool {
        self.limits.is_shared
    }

    /// Asks for another run with higher limits. If none exist, the output and the writes of this run count.
    pub fn ask_for_more(&mut self) {
        self.needs_more = true;
    }

    /// Returns the remaining TTL of a key to show to the transaction. If the transaction writes exactly this
    /// TTL back, the key keeps its expiry.
    ///
    /// A new TTL starts only at the next clock reading in the log. Without this rule, a key whose TTL
    /// is written back more often than that would never expire. The result is a millisecond short,
    /// so that it differs from a renewal with the full TTL, but at least 1 ms, which is a valid TTL.
    pub fn show_ttl(&mut self, key: &[u8], left_millis: u64) -> u64 {
        let sets_ttl = |op: &Op<'_>| match op {
            Op::Put { key: written, lease: LeaseOption::TtlMillis(_), .. } => **written == *key,
            _ => false,
        };
        if left_millis == 0 || self.effects.writes.iter().any(sets_ttl) {
            return left_millis;
        }
        let shown_millis = (left_millis - 1).max(1);
        self.seen_ttls.insert(key.to_vec(), (shown_millis, self.lease_of(key)));
        shown_millis
    }

    fn lease_of(&self, key: &[u8]) -> u64 {
        self.state.get(key).map_or(0, |found| found.revisions.lease)
    }

    /// Runs `part`, and discards its writes if it fails. Its reads stay, because they explain the failure.
    pub fn atomically<T, E>(&mut self, part: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        let (state, writes) = (self.state.without_history(), self.effects.writes.len());
        part(self).inspect_err(|_| {
            self.state = state;
            self.effects.writes.truncate(writes);
        })
    }

    /// Runs a block without nested blocks or historical reads. A failed block changes nothing.
    ///
    /// The commit does not validate the number of keys that the deletion of a range returns.
    pub fn run(&mut self, mut block: Block<'_>) -> Result<TxnResult, Error> {
        for op in &mut block.then {
            if let Op::Put { key, lease, .. } = op
                && let LeaseOption::TtlMillis(millis) = *lease
                && self.seen_ttls.get(&key[..]).is_some_and(|seen| *seen == (millis, self.lease_of(key)))
            {
                *lease = LeaseOption::Keep { must_exist: false };
            }
        }
        self.try_run(block).inspect_err(|error| {
            self.needs_more |= match error {
                // Another member may just have granted the permission.
                Error::Apply(ApplyError::Denied(_)) => self.limits.is_shared,
                Error::Apply(error) => error.exceeds_work_limit(),
                _ => false,
            };
        })
    }

    fn try_run(&mut self, block: Block<'_>) -> Result<TxnResult, Error> {
        let (service, command) = (self.session.service, Command::Txn(vec![block]));
        let Command::Txn(txn) = &command else { unreachable!("it was built above") };
        let block = &txn[0];
        service.check_txn(txn)?;
        self.authorize(Requirement::Txn(txn))?;
        service.quota.reserve(&service.log, &command)?;
        if self.base.alarm().is_some() && command.space() == Space::Takes {
            return Err(ApplyError::NoSpace.into());
        }
        block.when.iter().try_for_each(|compare| self.record_read(&compare.keys))?;
        for op in block.ops() {
            match op {
                Op::Put { value: Some(_), prev: false, lease, .. }
                    if *lease != (LeaseOption::Keep { must_exist: true }) => {}
                Op::Put { key, .. } | Op::Add { key, .. } | Op::Append { key, .. } => {
                    self.record_read(&KeyRange::One(key[..].into()))?;
                }
                Op::Get(query) => self.record_read(&query.keys)?,
                Op::Delete { keys, prev } if *prev || matches!(keys, KeyRange::One(_)) => self.record_read(keys)?,
                Op::Delete { .. } if self.limits.is_shared => return Err(self.exceed_limits()),
                Op::Delete { .. } | Op::Txn(_) | Op::Step(_) => {}
            }
        }
        let writes = || block.ops().filter(|op| !matches!(op, Op::Get(_)));
        let bytes: usize = writes().map(|op| size_bytes(op) as usize).sum();
        if self.effects.writes.len() + writes().count() > self.limits.operations
            || self.effects.log_bytes + bytes > self.limits.log_bytes
        {
            return Err(self.exceed_limits());
        }
        let Output::Txn(result) = self.state.transact(self.base.applied(), txn, None, &self.work_limit, &())? else {
            unreachable!("a transaction returns its results")
        };
        for write in block.branch(result.succeeded).iter().filter_map(owned_write) {
            self.effects.log_bytes += size_bytes(&write) as usize;
            self.effects.writes.push(write);
        }
        Ok(result)
    }

    /// Asks for higher limits, and returns the error that counts if none exist.
    fn exceed_limits(&mut self) -> Error {
        self.ask_for_more();
        Error::TxnTooLarge
    }

    fn authorize(&self, requirement: Requirement<'_>) -> Result<(), ApplyError> {
        Ok(self.base.authorize(self.session.caller.identity(), requirement)?)
    }

    fn record_read(&mut self, keys: &KeyRange<'_>) -> Result<(), Error> {
        self.authorize(Requirement::Read(keys))?;
        if let KeyRange::One(key) = keys {
            return self.record_key(key);
        }
        let (base, keys) = (self.base, owned_range(keys));
        if self.effects.ranges.iter().any(|known| known.keys == keys) {
            return Ok(());
        }
        let bytes = self.effects.log_bytes + CONDITION_BYTES + size_bytes(&keys) as usize;
        if self.limits.is_shared || self.effects.ranges.len() == RANGE_COMPARES_MAX || bytes > self.limits.log_bytes {
            return Err(self.exceed_limits());
        }
        self.effects.log_bytes = bytes;
        // A condition on the range does not notice a deletion.
        let work_limit = WorkLimit::new(Cost { keys: OPS_MAX, bytes: 0 });
        for found in base.range_at(&keys, base.revision(), &work_limit) {
            let (key, _) = found.map_err(|_| self.exceed_limits())?;
            self.record_key(key)?;
        }
        let operand = Operand::CreateRevision(base.revision() + 1);
        self.effects.ranges.push(Compare { keys, relation: Relation::Less, operand });
        Ok(())
    }

    fn record_key(&mut self, key: &[u8]) -> Result<(), Error> {
        let Effects { reads, log_bytes, .. } = &mut self.effects;
        // An invalid key is always missing.
        if check_key(key).is_err() || reads.contains_key(key) {
            return Ok(());
        }
        let bytes = *log_bytes + CONDITION_BYTES + key.len();
        if reads.len() == self.limits.operations || bytes > self.limits.log_bytes {
            return Err(self.exceed_limits());
        }
        *log_bytes = bytes;
        reads.insert(key.to_vec(), self.base.mod_revision(key));
        Ok(())
    }
}

/// Returns a copy of a write that returns no values, or `None` for another operation.
fn owned_write(op: &Op<'_>) -> Option<Op<'static>> {
    Some(match op {
        Op::Put { key, value, lease, .. } => {
            Op::Put { key: owned(key), value: value.as_deref().map(owned), lease: *lease, prev: false }
        }
        Op::Delete { keys, .. } => Op::Delete { keys: owned_range(keys), prev: false },
        Op::Add { key, by } => Op::Add { key: owned(key), by: *by },
        Op::Append { key, value } => Op::Append { key: owned(key), value: owned(value) },
        Op::Get(_) | Op::Txn(_) | Op::Step(_) => return None,
    })
}

fn owned_range(keys: &KeyRange<'_>) -> KeyRange<'static> {
    match keys {
        KeyRange::One(key) => KeyRange::One(owned(key)),
        KeyRange::Prefix(prefix) => KeyRange::Prefix(owned(prefix)),
        KeyRange::Span { start, end } => KeyRange::Span { start: owned(start), end: end.as_deref().map(owned) },
    }
}

fn owned(bytes: &[u8]) -> Cow<'static, [u8]> {
    bytes.to_vec().into()
}
