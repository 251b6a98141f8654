//! Answers a write from the local state if it changes nothing, as `SET NX` of a held lock does.
//!
//! Such a write is a read: its result depends on the state, and the state stays the same. So after a
//! read barrier, the local result is linearizable, and needs no log entry and no fsync.

use raftkv_memory_budget::UNRESERVED_BYTES_MAX;

use crate::clocks::StoreInstant;
use crate::command::{Block, Command, KeyRange, Op};
use crate::service::{Session, audit};
use crate::state::{Cost, OpResult, Requirement, State, TxnResult, WorkLimit};

/// The work under the store's lock. A write that needs more goes through the log.
const COST_MAX: Cost = Cost { keys: 1000, bytes: UNRESERVED_BYTES_MAX };

impl Session<'_> {
    /// Returns the result of a write that would change nothing in the local state.
    ///
    /// Returns `None` if the write must go through the log. That includes a write that the caller may
    /// not make, so that all denials take the same path.
    pub(super) fn result_if_no_op(&self, command: &Command<'_>) -> Option<TxnResult> {
        let Command::Txn(blocks) = command else { return None };
        if !may_change_nothing(blocks) || audit::event_of(command).is_some() {
            return None;
        }
        let log_time = self.service.log.now();
        self.service.log.read_stale(|store| {
            let state = store.loaded().ok()?;
            self.caller.authorize(state, Requirement::Command(command)).ok()?;
            let now = state.time_at(log_time).clock;
            DryRun { state, blocks, now, work_limit: WorkLimit::new(COST_MAX) }.run_block(0)
        })
    }
}

/// Returns false for an unconditional put, which is the common write and needs no look at the state.
fn may_change_nothing(blocks: &[Block<'_>]) -> bool {
    let is_put = |op: &Op<'_>| matches!(op, Op::Put { .. } | Op::Add { .. } | Op::Append { .. });
    !blocks[0].when.is_empty() || !blocks[0].then.iter().any(is_put)
}

/// Runs a transaction up to its first change.
struct DryRun<'a> {
    state: &'a State,
    blocks: &'a [Block<'a>],
    now: StoreInstant,
    work_limit: WorkLimit,
}

impl DryRun<'_> {
    fn run_block(&self, nth: usize) -> Option<TxnResult> {
        let block = &self.blocks[nth];
        if !block.when.iter().all(|compare| self.is_current(&compare.keys)) {
            return None;
        }
        let conditions = Block { when: block.when.clone(), ..Block::default() };
        let succeeded = self.state.read_blocks(&[conditions], &self.work_limit).ok()?.succeeded;
        let results = block.branch(succeeded).iter().map(|op| self.run(op)).collect::<Option<_>>()?;
        Some(TxnResult { succeeded, results })
    }

    fn run(&self, op: &Op<'_>) -> Option<OpResult> {
        match op {
            Op::Get(query) if self.is_current(&query.keys) => {
                self.state.read(query, usize::MAX, &self.work_limit).ok().map(OpResult::Got)
            }
            Op::Delete { keys: KeyRange::One(key), .. } => {
                self.work_limit.visit(1).ok()?;
                let is_missing = self.state.mod_revision(key) == 0;
                is_missing.then_some(OpResult::Deleted { count: 0, prev: Vec::new() })
            }
            Op::Txn(later) | Op::Step(later) => self.run_block(*later as usize).map(OpResult::Txn),
            Op::Get(_) | Op::Delete { .. } | Op::Put { .. } | Op::Add { .. } | Op::Append { .. } => None,
        }
    }

    /// Returns whether a log entry would see these keys as they are here. An entry first expires the
    /// overdue keys that it names, and a range may contain such a key.
    fn is_current(&self, keys: &KeyRange<'_>) -> bool {
        matches!(keys, KeyRange::One(key) if !self.state.is_overdue(key, self.now))
    }
}
