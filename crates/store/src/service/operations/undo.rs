//! Undoes a revision of the history on this member, by the rules in [`crate::undo`].
//!
//! An undo reads its revision twice: first to check all keys, and then to write them. It holds only
//! one batch at a time, so the size of the revision does not count toward the memory budget. In
//! return, the revision must stay in the history until the last write, which the check ensures.

use std::collections::BTreeMap;

use raftkv_base::{blocking, counted};
use raftkv_json_types::{UndoKey, UndoProgress, UndoResult};
use raftkv_memory_budget::Charge;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::warn;

use crate::command::{Block, Command, Compare, KeyRange, LeaseOption, OPS_MAX, Op, Operand, Relation};
use crate::service::session::Guarded;
use crate::service::undo::{
    ChangedKey, Decision, Difference, Policy, Reason, Rules, TXN_KEYS_MAX, Tally, TxnSize, entry, nested_requests,
    pieces,
};
use crate::service::{Caller, Consistency, Error, Failed, Session};
use crate::state::{Change, OpResult, Requirement, State, Version, WorkLimit};

/// A result names up to this many written keys, and as many keys that are not written.
const SAMPLE_KEYS_MAX: usize = 100;

/// The memory of a [`ChangedKey`] and its part of a transaction, besides its key and its values.
const CHANGED_KEY_BYTES: usize = 256;

/// Which changes to take back.
#[derive(Debug, Clone)]
pub struct Undo {
    /// The revision that has made the changes.
    pub revision: u64,
    /// Changes of other keys stay.
    pub keys: KeyRange<'static>,
    /// The choices of the user.
    pub policy: Policy,
}

/// Why an undo has failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum UndoError {
    #[error("that revision has changed none of the selected keys")]
    NoKeys,
    #[error("some keys cannot be undone ({})", describe(.0))]
    Blocked(BTreeMap<Reason, usize>),
    #[error("the writes of this undo would push its revision out of the history before it is complete")]
    HistoryTooSmall,
    #[error("another client has changed a key")]
    Conflict,
    #[error("{}", .0.error)]
    Store(Failed),
    #[error("the undo has stopped after {}: {}", counted(*written, "key"), cause.reason())]
    Incomplete { written: usize, cause: Box<UndoError> },
}

impl UndoError {
    /// Returns the message as the cause of an incomplete undo. "Not applied" would hold only for
    /// the last transaction.
    fn reason(&self) -> String {
        match self {
            UndoError::Store(failed) if failed.error != Error::Unknown => failed.error.reason(),
            _ => self.to_string(),
        }
    }
}

impl From<Error> for UndoError {
    fn from(error: Error) -> Self {
        UndoError::Store(error.into())
    }
}

impl From<Failed> for UndoError {
    fn from(failed: Failed) -> Self {
        UndoError::Store(failed)
    }
}

fn describe(blocked: &BTreeMap<Reason, usize>) -> String {
    Vec::from_iter(blocked.iter().map(|(reason, keys)| format!("{}: {reason}", counted(*keys, "key")))).join("; ")
}

/// An undo that has passed its checks. It continues if this is dropped.
#[derive(Debug)]
pub struct RunningUndo {
    /// Changes after each transaction, and closes at the end.
    pub progress: watch::Receiver<UndoProgress>,
    task: JoinHandle<Result<UndoResult, UndoError>>,
}

impl RunningUndo {
    /// Waits for the end of the undo.
    pub async fn result(self) -> Result<UndoResult, UndoError> {
        blocking::finished(self.task).await
    }
}

/// The decisions so far.
#[derive(Default)]
struct Report {
    tally: Tally,
    skipped: Vec<UndoKey>,
    written: Vec<UndoKey>,
    /// Whether the retry of a batch has taken two transactions.
    is_split: bool,
}

impl Report {
    fn add(&mut self, inverse: &Difference<'_>, decision: Decision) {
        self.tally.add(inverse, decision);
        let (sample, reason) = match decision {
            Decision::Pending if inverse.is_write() => (&mut self.written, None),
            Decision::Excluded(reason) | Decision::Blocked(reason) => (&mut self.skipped, Some(name(reason))),
            Decision::Pending | Decision::AlreadyUndone | Decision::Ignored => return,
        };
        if sample.len() < SAMPLE_KEYS_MAX {
            sample.push(UndoKey { key: inverse.key().to_vec(), action: inverse.action().to_owned(), reason });
        }
    }

    fn into_result(self, revision: u64) -> UndoResult {
        let Report { tally, skipped, written, is_split } = self;
        let by_name = |counts: &BTreeMap<Reason, usize>| counts.iter().map(|(why, keys)| (name(*why), *keys)).collect();
        UndoResult {
            revision,
            created: tally.counts.created,
            updated: tally.counts.updated,
            deleted: tally.counts.deleted,
            already_undone: tally.already_undone,
            excluded: by_name(&tally.excluded),
            blocked: by_name(&tally.blocked),
            atomic: tally.is_atomic(TXN_KEYS_MAX.get()) && !is_split,
            keys: [skipped, written].concat(),
        }
    }
}

fn name(reason: Reason) -> String {
    <&str>::from(reason).to_owned()
}

/// Reads the batches of a revision, and decides about their keys.
struct Batches<'s> {
    session: Session<'s>,
    revision: u64,
    rules: Rules,
    /// The keys after the last batch, or `None` at the end.
    rest: Option<KeyRange<'static>>,
    /// The memory of the last batch.
    charge: Option<Charge>,
}

impl<'s> Batches<'s> {
    fn new(session: Session<'s>, undo: &Undo) -> Self {
        let rules = Rules::new(undo.policy, session.service.value_bytes_max);
        Batches { session, revision: undo.revision, rules, rest: Some(undo.keys.clone()), charge: None }
    }

    async fn next(&mut self) -> Result<Option<Vec<(ChangedKey, Decision)>>, UndoError> {
        self.charge = None;
        let Some(keys) = self.rest.take() else { return Ok(None) };
        let revision = self.revision;
        let caller = self.session.caller.clone();
        let keys_max = TXN_KEYS_MAX.get();
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Read(&keys))?;
            if !state.has_changes_after(revision - 1) {
                return Err(Error::BeforeHistory(state.oldest_moment()).into());
            }
            state.check_revision(revision)?;

            let mut batch: Vec<ChangedKey> = Vec::new();
            let mut size = TxnSize::default();
            for change in state.changes_by_key(revision, &keys) {
                size = size.with_bytes(change.key.len(), value_bytes(change.before));
                if !size.fits(keys_max) {
                    let rest = batch.last().map(|last| keys.after(last.key()));
                    return Ok((batch, rest));
                }
                let values_bytes = value_bytes(change.before) + value_bytes(change.after);
                work_limit.copy(CHANGED_KEY_BYTES + change.key.len() + values_bytes)?;
                batch.push(examine(state, &caller, change));
            }
            Ok((batch, None))
        };
        let (read, charge) = self.session.read_long_charged(read).await?;
        let (batch, rest) = read.value;
        self.rest = rest;
        self.charge = Some(charge);
        if batch.is_empty() {
            return Err(UndoError::NoKeys);
        }
        let decisions = self.rules.decide(&batch);
        Ok(Some(batch.into_iter().zip(decisions).collect()))
    }
}

fn value_bytes(version: Version<'_>) -> usize {
    version.parts().map_or(0, |(_, value)| value.len())
}

/// Collects what the rules need to know about a change.
fn examine(state: &State, caller: &Caller, change: Change<'_>) -> ChangedKey {
    let Change { revision, key, before, after, .. } = change;
    let copy = |version: Version<'_>| version.read().map(|found| Box::new(entry(key, &found)));
    let mut changed = ChangedKey { before: copy(before), after: copy(after), ..ChangedKey::default() };
    if state.last_change(key) != revision {
        let current = state.get(key);
        changed.set_changed(current.as_ref().map(|current| (&current.value[..], current.revisions.lease)));
    }

    let is_denied = |requirement: Requirement<'_>| caller.authorize(state, requirement).is_err();
    changed.is_forbidden = is_denied(Requirement::Write(&KeyRange::One(key.into())));
    if let Some(lease) = changed.inverse().lease_to_attach() {
        changed.has_lease_ended = state.leases().get(lease).is_none();
        // Attaching a key to a lease needs the same permission as revoking that lease.
        changed.is_forbidden |= is_denied(Requirement::Command(&Command::Revoke { lease }));
    }
    changed
}

impl Session<'_> {
    /// Returns what an undo would do, and which keys block it.
    pub async fn preview_undo(&self, undo: &Undo) -> Result<UndoResult, UndoError> {
        Ok(self.check_undo(undo).await?.into_result(self.service.position().revision))
    }

    /// Checks all keys of an undo, and starts to write them in a separate task.
    pub async fn start_undo(&self, undo: Undo) -> Result<RunningUndo, UndoError> {
        let permit = self.service.undos.acquire(self.account()).await;
        let tally = self.check_undo(&undo).await?.tally;
        if !tally.blocked.is_empty() {
            return Err(UndoError::Blocked(tally.blocked));
        }

        let is_atomic = tally.is_atomic(TXN_KEYS_MAX.get());
        let (updates, progress) = watch::channel(UndoProgress { done: 0, total: tally.counts.total() });
        let service = self.service.clone();
        let caller = self.caller.clone();
        let task = tokio::spawn(async move {
            let _held = permit;
            let error = match service.session(&caller).write_undo(&undo, is_atomic, &updates).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            let written = updates.borrow().done;
            // The client may have left, so this can be the only report.
            warn!(revision = undo.revision, written, %caller, %error, "an undo has stopped; repeat it to finish it");
            Err(if written == 0 { error } else { UndoError::Incomplete { written, cause: Box::new(error) } })
        });
        Ok(RunningUndo { progress, task })
    }

    /// Decides about all keys. If none is blocked, also checks that there is space for the writes.
    async fn check_undo(&self, undo: &Undo) -> Result<Report, UndoError> {
        self.wait_for(Consistency::Linearizable).await?;
        self.authorize(Requirement::Read(&undo.keys)).await?;
        let mut report = Report::default();
        let mut batches = Batches::new(*self, undo);
        while let Some(batch) = batches.next().await? {
            batch.iter().for_each(|(changed, decision)| report.add(&changed.inverse(), *decision));
        }

        let tally = &report.tally;
        if !tally.blocked.is_empty() {
            return Ok(report);
        }
        if tally.counts.quota_bytes() > self.service.quota_bytes().saturating_sub(self.service.size_bytes()) {
            return Err(Error::StoreFull.into());
        }
        let room_bytes = self.service.history_room_bytes(undo.revision - 1)?;
        if !tally.is_atomic(TXN_KEYS_MAX.get()) && tally.counts.history_bytes > room_bytes {
            return Err(UndoError::HistoryTooSmall);
        }
        Ok(report)
    }

    async fn write_undo(
        &self,
        undo: &Undo,
        is_atomic: bool,
        updates: &watch::Sender<UndoProgress>,
    ) -> Result<UndoResult, UndoError> {
        let mut report = Report::default();
        let mut revision = self.service.position().revision;
        let mut pending = Vec::new();
        let mut batches = Batches::new(*self, undo);
        while let Some(batch) = batches.next().await? {
            for (changed, decision) in batch {
                match decision {
                    Decision::Pending => pending.push(changed),
                    Decision::Blocked(Reason::Changed) => return Err(UndoError::Conflict),
                    Decision::Blocked(reason) => return Err(UndoError::Blocked([(reason, 1)].into())),
                    Decision::AlreadyUndone | Decision::Ignored | Decision::Excluded(_) => {
                        report.add(&changed.inverse(), decision);
                    }
                }
            }
            // An atomic undo collects the pending keys of all batches.
            if is_atomic && batches.rest.is_some() {
                continue;
            }

            let inverses = Vec::from_iter(pending.iter().map(ChangedKey::inverse));
            if inverses.iter().any(Difference::is_write) {
                revision = self.write_batch(&inverses, undo.policy, &mut report, updates).await?;
            }
            pending.clear();
        }
        Ok(report.into_result(revision))
    }

    /// Writes one batch, and returns the revision afterward.
    async fn write_batch(
        &self,
        batch: &[Difference<'_>],
        policy: Policy,
        report: &mut Report,
        updates: &watch::Sender<UndoProgress>,
    ) -> Result<u64, UndoError> {
        let publish = |report: &Report| updates.send_modify(|progress| progress.done = report.tally.counts.total());
        let value_bytes_max = self.service.value_bytes_max;
        let mut done = self.transact(vec![block(batch, value_bytes_max)], None).await?;
        if done.value.succeeded {
            batch.iter().for_each(|inverse| report.add(inverse, Decision::Pending));
            publish(report);
            return Ok(done.header.revision);
        }
        if !policy.excludes_changed {
            return Err(UndoError::Conflict);
        }

        let requests = nested_requests(batch, OPS_MAX);
        report.is_split |= requests.len() > 1;
        for part in requests {
            let mut blocks = vec![Block { then: (1..=part.len() as u32).map(Op::Txn).collect(), ..Block::default() }];
            blocks.extend(part.chunks(1).map(|inverse| block(inverse, value_bytes_max)));
            done = self.transact(blocks, None).await?;
            for (inverse, result) in part.iter().zip(&done.value.results) {
                let is_written = matches!(result, OpResult::Txn(nested) if nested.succeeded);
                report.add(inverse, if is_written { Decision::Pending } else { Decision::Excluded(Reason::Changed) });
            }
            publish(report);
        }
        Ok(done.header.revision)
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
