//! The scripts that one connection has submitted to a queue, and their results.
//!
//! A job may end before all of its scripts have run, so that connections take turns. For example,
//! a connection submits 100 scripts, and the batch is full after 30. The job ends once those 30 have
//! their results, and the connection submits the other 70 as a new job.

use std::mem;
use std::ops::Range;

use raftkv_memory_budget::Charge;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::batch::{ScriptBody, Submission};
use super::context::ScriptEffects;
use crate::service::{Caller, Error};

/// The scripts of one connection.
pub(super) struct Job {
    pub caller: Caller,
    pub arrived: Instant,
    body: ScriptBody,
    /// The numbers of the scripts that still need a result.
    pending: Range<usize>,
    results: Vec<Result<(), Error>>,
    /// The memory of the scripts' effects and outputs.
    charge: Charge,
    /// `None` once the job has ended.
    reply: Option<oneshot::Sender<JobOutcome>>,
}

/// How a job has ended.
pub(super) enum JobOutcome {
    /// The results of the first scripts, at least one. The other scripts were not applied.
    Results(Vec<Result<(), Error>>),
    /// The first script has exceeded the limits of the fast lane, and must run again with the
    /// higher limits of the slow lane. No script was applied.
    NeedsSlowLane,
}

impl Job {
    /// Returns a job for the scripts with the numbers `0..count`.
    pub fn new(caller: Caller, body: ScriptBody, count: usize, reply: oneshot::Sender<JobOutcome>) -> Self {
        let charge = caller.account.charge(0);
        Job {
            caller,
            arrived: Instant::now(),
            body,
            pending: 0..count,
            results: Vec::new(),
            charge,
            reply: Some(reply),
        }
    }

    /// Returns whether the connection still waits for the outcome.
    pub fn is_awaited(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| !reply.is_closed())
    }

    /// Returns the scripts for the next batch.
    pub fn pending_scripts(&self) -> Submission {
        Submission { caller: self.caller.clone(), body: self.body.clone(), scripts: self.pending.clone() }
    }

    /// Limits the job to the pending scripts that a batch has run. The connection submits the other
    /// scripts as a new job.
    pub fn truncate_to_batch(&mut self, effects: &[ScriptEffects]) {
        self.pending.end = self.pending.start + effects.len();
    }

    /// Counts the memory of a batch's effects toward the connection's account.
    ///
    /// The charge never shrinks. When some scripts run again after a conflict, the job still holds
    /// the outputs of the scripts that have committed.
    pub fn charge_for(&mut self, effects: &[ScriptEffects]) {
        let bytes = effects.iter().map(ScriptEffects::size_bytes).sum();
        self.charge.resize(self.charge.bytes().max(bytes));
    }

    /// Records the result of the first pending script.
    pub fn record(&mut self, result: Result<(), Error>) {
        self.results.push(result);
        self.pending.start += 1;
    }

    /// Ends the job with an error for the first pending script.
    pub fn fail(&mut self, error: Error) {
        self.record(Err(error));
        self.reply_if_done();
    }

    /// Ends the job if no script is pending, or if one has failed.
    pub fn reply_if_done(&mut self) {
        // An error ends the job, because its outcome may be unknown, and no later script of the
        // connection may overtake that script.
        let has_failed = self.results.last().is_some_and(Result::is_err);
        let is_done = has_failed || self.pending.is_empty();
        if is_done && let Some(reply) = self.reply.take() {
            let results = mem::take(&mut self.results);
            // A batch runs at least one script of each job that it reaches, unless that script
            // exceeds its limits. So a job without results needs higher limits.
            let outcome = if results.is_empty() { JobOutcome::NeedsSlowLane } else { JobOutcome::Results(results) };
            // The client may have disconnected.
            reply.send(outcome).ok();
        }
    }
}
