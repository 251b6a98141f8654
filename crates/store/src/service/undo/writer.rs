//! Writes the keys of an undo that has passed its checks.
//!
//! Each batch is one transaction, on the condition that none of its keys has changed. If it fails,
//! the writer examines those keys again, and sets aside the ones that can no longer be undone. It
//! then gives each remaining key its own condition, so that further changes cannot starve it.

use std::mem;
use std::time::Duration;

use raftkv_json_types::{UndoProgress, UndoResult};
use raftkv_log::Rejection;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::report::Report;
use super::source::{Source, examine};
use super::{Repeat, Undo, UndoError};
use crate::command::{Block, Command, Compare, KeyRange, LeaseOption, OPS_MAX, Op, Operand, Relation};
use crate::service::undo::{ChangedKey, Decision, Difference, Reason, Rules, Since, nested_requests, pieces};
use crate::service::writes::{only_result, txn_result};
use crate::service::{Consistency, Error, Failed, Outcome, Revisioned, Session};
use crate::state::{ApplyError, OpResult, Requirement, TxnResult};

/// An undo gives up after this long without progress, which bounds how long it keeps its source.
const STALL_MAX: Duration = Duration::from_secs(15);
/// How long the read of one batch may wait for memory and for other long reads.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub struct Writer<'s> {
    session: Session<'s>,
    undo: &'s Undo,
    source: Source,
    rules: Rules,
    /// Whether the keys of all batches go into one transaction.
    is_atomic: bool,
    /// The keys that the next transaction writes, in key order.
    pending: Vec<ChangedKey>,
    report: Report,
    progress: watch::Sender<UndoProgress>,
    progressed_at: Instant,
    /// Whether a part of the undo may have been applied, so that the rest must follow.
    has_begun: bool,
    /// Whether a transaction with an unknown outcome may have written the pending keys.
    may_have_written: bool,
    /// Whether the writes may have taken several revisions.
    is_split: bool,
    /// The store's revision after the last write.
    revision: u64,
}

impl<'s> Writer<'s> {
    pub fn new(
        session: Session<'s>,
        undo: &'s Undo,
        source: Source,
        is_atomic: bool,
        progress: watch::Sender<UndoProgress>,
    ) -> Self {
        Writer {
            session,
            undo,
            source,
            rules: Rules::new(undo.policy, session.service.value_bytes_max()),
            is_atomic,
            pending: Vec::new(),
            report: Report::new(session.account(), undo),
            progress,
            progressed_at: Instant::now(),
            has_begun: false,
            may_have_written: false,
            is_split: false,
            revision: session.service.position().revision,
        }
    }

    pub async fn run(mut self) -> Result<UndoResult, UndoError> {
        match self.write_batches().await {
            Ok(()) => Ok(self.report.into_result(self.revision, !self.is_split)),
            Err(UndoError::Store(Failed { error, .. })) if self.has_begun => {
                let written = self.report.tally.counts.total();
                Err(UndoError::Incomplete { written, cause: error, repeat: self.repeat() })
            }
            Err(error) => Err(error),
        }
    }

    async fn write_batches(&mut self) -> Result<(), UndoError> {
        while !self.source.is_at_end() {
            let read = timeout(READ_TIMEOUT, self.source.next_batch(self.session, self.undo)).await;
            let batch = match read.unwrap_or_else(|_| Err(Error::from(Rejection::Busy).into())) {
                Ok(batch) => batch,
                Err(failed) => {
                    self.wait_to_retry(failed).await?;
                    continue;
                }
            };
            self.progressed_at = Instant::now();
            self.decide(batch)?;
            // An atomic undo collects the pending keys of all batches.
            if !self.is_atomic || self.source.is_at_end() {
                self.write_pending().await?;
            }
            self.report.take_memory();
        }
        Ok(())
    }

    /// Adds each key to the pending ones, or else to the report. Until the undo has begun, a blocked
    /// key ends it.
    fn decide(&mut self, keys: Vec<ChangedKey>) -> Result<(), UndoError> {
        let decisions = self.rules.decide(&keys);
        for (changed, decision) in keys.into_iter().zip(decisions) {
            let is_restored = changed.since == Since::Restored;
            let decision = match decision {
                Decision::Pending => {
                    self.pending.push(changed);
                    continue;
                }
                _ if is_restored && self.may_have_written => Decision::Pending,
                Decision::Blocked(_) if self.has_begun && is_restored => Decision::AlreadyUndone,
                Decision::Blocked(reason) if self.has_begun => Decision::Excluded(reason),
                Decision::Blocked(Reason::Changed) => return Err(UndoError::Conflict),
                Decision::Blocked(reason) => return Err(UndoError::Blocked([(reason, 1)].into())),
                Decision::AlreadyUndone | Decision::Ignored | Decision::Excluded(_) => decision,
            };
            self.report.add(&changed, decision);
        }
        Ok(())
    }

    async fn write_pending(&mut self) -> Result<(), UndoError> {
        let mut is_nested = false;
        while self.pending.iter().any(|changed| changed.inverse().is_write()) {
            let written = if is_nested { self.write_each().await } else { self.write_all().await };
            match written {
                Ok(true) => continue,
                Ok(false) if self.has_begun || self.undo.policy.excludes_changed => is_nested = true,
                Ok(false) => return Err(UndoError::Conflict),
                Err(failed) => {
                    // An atomic undo cannot stop halfway, so its client decides about a retry.
                    let is_unknown = failed.error == Error::Unknown && (self.has_begun || !self.is_atomic);
                    self.has_begun |= is_unknown;
                    self.may_have_written |= is_unknown;
                    self.wait_to_retry(failed).await?;
                }
            }
            while let Err(failed) = self.examine_pending().await {
                self.wait_to_retry(failed).await?;
            }
            let examined = mem::take(&mut self.pending);
            self.decide(examined)?;
        }
        self.pending.clear();
        self.may_have_written = false;
        self.publish();
        Ok(())
    }

    /// Writes all pending keys, or none if one of them has changed. Returns whether it wrote them.
    async fn write_all(&mut self) -> Result<bool, Failed> {
        let inverses = Vec::from_iter(self.pending.iter().map(ChangedKey::inverse));
        let done = self.transact(vec![block(&inverses, self.session.service.value_bytes_max())]).await?;
        Ok(self.record(done.header.revision, vec![done.value.succeeded; self.pending.len()]))
    }

    /// Writes the unchanged ones of as many pending keys as fit into a transaction. Returns whether
    /// none had changed.
    async fn write_each(&mut self) -> Result<bool, Failed> {
        let inverses = Vec::from_iter(self.pending.iter().map(ChangedKey::inverse));
        let part = nested_requests(&inverses, OPS_MAX)[0];
        let mut blocks = vec![Block { then: (1..=part.len() as u32).map(Op::Txn).collect(), ..Block::default() }];
        blocks.extend(part.chunks(1).map(|inverse| block(inverse, self.session.service.value_bytes_max())));
        let done = self.transact(blocks).await?;
        let has_succeeded = |result: &OpResult| matches!(result, OpResult::Txn(nested) if nested.succeeded);
        Ok(self.record(done.header.revision, done.value.results.iter().map(has_succeeded).collect()))
    }

    async fn transact(&self, blocks: Vec<Block<'_>>) -> Result<Revisioned<TxnResult>, Failed> {
        if !self.has_begun {
            return self.session.transact(blocks, None).await;
        }
        // This skips the quota. The check has found room for all keys, and other clients must not
        // stop the undo by taking that room.
        let mut envelope = self.session.envelope([Command::Txn(blocks)].into());
        let applied = self.session.propose_with_retries(&mut envelope, &[]).await?;
        Ok(only_result(applied).split()?.map(txn_result))
    }

    /// Moves the written keys to the report. `written` has an element for each of the first pending
    /// keys. Returns whether all of those were written.
    fn record(&mut self, revision: u64, written: Vec<bool>) -> bool {
        let is_complete = !written.contains(&false);
        let total_before = self.report.tally.counts.total();
        let mut written = written.into_iter();
        for changed in self.pending.extract_if(.., |_| written.next() == Some(true)) {
            self.report.add(&changed, Decision::Pending);
        }
        if self.report.tally.counts.total() > total_before {
            self.revision = revision;
            self.has_begun = true;
            self.is_split |= total_before > 0;
            self.progressed_at = Instant::now();
            self.publish();
        }
        is_complete
    }

    fn publish(&self) {
        let done = self.report.tally.counts.total();
        self.progress.send_if_modified(|progress| mem::replace(&mut progress.done, done) != done);
    }

    /// Reads the current condition of the pending keys. One batch is within the limits of a short
    /// read.
    async fn examine_pending(&mut self) -> Result<(), Failed> {
        let Writer { session, undo, pending, .. } = self;
        session.wait_for(Consistency::Linearizable).await?;
        let read = session.read_local(|state| {
            let state = state.require(Requirement::Read(&undo.keys))?;
            pending.iter_mut().for_each(|changed| examine(state, session.caller, undo.revision, changed));
            Ok(())
        })?;
        if self.may_have_written && self.pending.iter().any(|changed| changed.since == Since::Restored) {
            // The revision of that transaction is unknown, so the result must not claim to be one
            // revision.
            self.is_split = true;
            self.revision = read.header.revision;
        }
        Ok(())
    }

    /// Pauses if another attempt is due, and otherwise returns the failure.
    async fn wait_to_retry(&self, failed: Failed) -> Result<(), Failed> {
        let may_succeed = match failed.error {
            Error::NotApplied(Rejection::Stopping | Rejection::Diverged) => false,
            // The next attempt sets the key aside.
            Error::Apply(ApplyError::LeaseNotFound(_) | ApplyError::Denied(_)) => true,
            error => error.outcome() != Outcome::Rejected,
        };
        if !self.has_begun || !may_succeed || self.progressed_at.elapsed() >= STALL_MAX {
            return Err(failed);
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    fn repeat(&self) -> Repeat {
        let before = self.undo.revision - 1;
        let log = &self.session.service.log;
        if log.read_stale(|store| store.loaded().is_ok_and(|state| !state.has_changes_after(before))) {
            Repeat::Impossible
        } else if self.report.tally.excluded.contains_key(&Reason::Changed) && !self.undo.policy.excludes_changed {
            Repeat::ExcludingChanged
        } else {
            Repeat::Possible
        }
    }
}

/// Returns a transaction that restores these keys if none of them has changed.
fn block<'d>(inverses: &'d [Difference<'_>], value_bytes_max: usize) -> Block<'d> {
    let mut block = Block::default();
    for inverse in inverses {
        let keys = KeyRange::One(inverse.key().into());
        let operand = Operand::ModRevision(inverse.found_revision());
        block.when.push(Compare { keys: keys.clone(), relation: Relation::Equal, operand });
        match inverse.wanted {
            None => block.then.push(Op::Delete { keys, prev: false }),
            Some(wanted) if inverse.is_write() => {
                let lease = match inverse.lease_to_attach() {
                    Some(lease) => LeaseOption::Lease(lease),
                    None if wanted.lease != 0 => LeaseOption::Keep { must_exist: false },
                    None => LeaseOption::None,
                };
                let key = inverse.key();
                let (first, rest) = pieces(&wanted.value, value_bytes_max);
                block.then.push(Op::Put { key: key.into(), value: Some(first.into()), lease, prev: false });
                block.then.extend(rest.map(|piece| Op::Append { key: key.into(), value: piece.into() }));
            }
            Some(_) => {}
        }
    }
    block
}
