//! Undoes a revision of the history on this member. The rules are public, so that
//! `raftkv undo` can apply them to a revision from backups.
//!
//! An undo reads its revision twice: first to check all keys, and then to write them. Until the
//! first write, any obstacle ends it with nothing written. From then on it finishes: it keeps the
//! revision even if the history drops it, and skips the keys that other clients change.
//!
//! ```text
//! rules.rs       decides what happens to each key, without I/O
//! difference.rs  the write that restores a key
//! source.rs      keeps the revision, and reads it one batch at a time
//! writer.rs      sends the transactions, and retries them
//! report.rs      counts the decisions, and names keys
//! ```

mod difference;
mod report;
mod rules;
mod source;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::{BTreeMap, BTreeSet};

use raftkv_base::message::{escape_line, excerpt};
use raftkv_base::{blocking, counted};
use raftkv_json_types::{UndoProgress, UndoResult};
use raftkv_memory_budget::FairSemaphore;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::warn;

pub use self::difference::{
    Counts, Difference, TXN_KEYS_MAX, TxnSize, VALUE_PIECES_MAX, batches, entry, nested_requests, pieces,
};
use self::report::Report;
pub use self::rules::{ALREADY_UNDONE, ChangedKey, Decision, Leased, Policy, REQUESTED, Reason, Rules, Since, Tally};
use self::source::Source;
use self::writer::Writer;
use crate::command::KeyRange;
use crate::service::{Consistency, Error, Failed, Session};
use crate::state::Requirement;

/// Maximum number of concurrent undos, which outlive their requests. Additional undos wait, so that
/// a repeated one sees the result of the first. The limits of the client port bound that queue.
const UNDOS_MAX: usize = 1;

/// The permits for undos.
pub(crate) struct Undos(FairSemaphore);

impl Default for Undos {
    fn default() -> Self {
        Undos(FairSemaphore::new(UNDOS_MAX))
    }
}

/// Which changes to take back.
#[derive(Debug, Clone)]
pub struct Undo {
    /// The revision that has made the changes.
    pub revision: u64,
    /// Changes of other keys stay.
    pub keys: KeyRange<'static>,
    /// The changes of these keys stay, too. The revision must have changed each of them.
    pub excluded: BTreeSet<Vec<u8>>,
    /// The choices of the user.
    pub policy: Policy,
    /// Whether the result names every key that is not written, instead of a sample.
    pub lists_skipped: bool,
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
    #[error(
        "the excluded key \"{}\" is not among the selected keys that the revision has changed",
        excerpt(&escape_line(.0))
    )]
    UnusedExclusion(Vec<u8>),
    #[error("{}", .0.error)]
    Store(Failed),
    #[error("the undo has stopped after {}: {}", counted(*written, "key"), cause.reason())]
    Incomplete { written: usize, cause: Error, repeat: Repeat },
}

/// Whether the same request can finish an incomplete undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// It can, for as long as the history has the revision.
    Possible,
    /// It can if it excludes the keys that other clients have changed.
    ExcludingChanged,
    /// The history has dropped the revision.
    Impossible,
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

impl Session<'_> {
    /// Returns what an undo would do, and which keys block it.
    pub async fn preview_undo(&self, undo: &Undo) -> Result<UndoResult, UndoError> {
        let (_, report) = self.check_undo(undo).await?;
        let is_atomic = report.is_atomic();
        Ok(report.into_result(self.service.position().revision, is_atomic))
    }

    /// Checks all keys of an undo, and starts to write them in a separate task.
    pub async fn start_undo(&self, undo: Undo) -> Result<RunningUndo, UndoError> {
        let permit = self.service.undos.0.acquire(self.account()).await;
        let (mut source, plan) = self.check_undo(&undo).await?;
        let is_atomic = plan.is_atomic();
        if !plan.tally.blocked.is_empty() {
            return Err(UndoError::Blocked(plan.tally.blocked));
        }
        source.keep(*self, &undo)?;

        let (updates, progress) = watch::channel(UndoProgress { done: 0, total: plan.tally.counts.total() });
        let service = self.service.clone();
        let caller = self.caller.clone();
        let task = tokio::spawn(async move {
            let _held = permit;
            let writer = Writer::new(service.session(&caller), &undo, source, is_atomic, updates);
            // The client may have left, so this can be the only report.
            let log = |error: &UndoError| warn!(revision = undo.revision, %caller, %error, "an undo has stopped");
            writer.run().await.inspect_err(log)
        });
        Ok(RunningUndo { progress, task })
    }

    /// Decides about all keys. If none is blocked, also checks that there is space for the writes.
    async fn check_undo(&self, undo: &Undo) -> Result<(Source, Report), UndoError> {
        self.wait_for(Consistency::Linearizable).await?;
        self.authorize(Requirement::Read(&undo.keys)).await?;
        let mut source = Source::new(self.account(), undo);
        let mut rules = Rules::new(undo.policy, self.service.value_bytes_max());
        let mut report = Report::new(self.account(), undo);
        let mut unused_exclusions = BTreeSet::from_iter(undo.excluded.iter().map(Vec::as_slice));
        while !source.is_at_end() {
            let batch = source.next_batch(*self, undo).await?;
            if batch.is_empty() {
                return Err(UndoError::NoKeys);
            }
            for changed in &batch {
                unused_exclusions.remove(changed.key());
            }
            let decisions = rules.decide(&batch);
            batch.iter().zip(decisions).for_each(|(changed, decision)| report.add(changed, decision));
            report.wait_for_memory().await?;
        }
        if let Some(key) = unused_exclusions.first() {
            return Err(UndoError::UnusedExclusion(key.to_vec()));
        }

        let tally = &report.tally;
        if !tally.blocked.is_empty() {
            return Ok((source, report));
        }
        if tally.counts.quota_bytes() > self.service.quota_bytes().saturating_sub(self.service.size_bytes()) {
            return Err(Error::StoreFull.into());
        }
        // The source does not survive a crash of this member, so a repeat needs the history.
        let room_bytes = self.service.history_room_bytes(undo.revision - 1)?;
        if !report.is_atomic() && tally.counts.history_bytes > room_bytes {
            return Err(UndoError::HistoryTooSmall);
        }
        Ok((source, report))
    }
}
