//! A batch: optimistic transactions that run in order on one copy of the state, and commit as one.
//!
//! For example, scripts A and B increment `x`, and script C increments `y`. B sees the write of A.
//! The commit writes all three values, on the condition that `x` and `y` still have the revisions
//! that the batch read. If another member has written `x` meanwhile, nothing is applied. A and B
//! then have a conflict and back off. C was only aborted by the batch, and runs again at once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::context::{Effects, RunLimits, TxnContext};
use crate::command::{Block, Compare, KeyRange, Op, Operand, Relation};
use crate::service::{Caller, Charge, Error, Service};

/// A batch starts no further transaction after this time, or above these sizes.
const TIME_MAX: Duration = Duration::from_millis(20);
const OPERATIONS_MAX: usize = 4000;
const BYTES_MAX: usize = 1 << 20;

/// A transaction that waits for its commit.
pub(crate) struct Job {
    pub body: Box<dyn FnMut(&mut TxnContext<'_>) + Send>,
    pub caller: Caller,
    /// Whether this member has applied all writes that were acknowledged before the transaction arrived.
    pub is_caught_up: bool,
    /// What its last run has done, and the memory for that.
    pub effects: Effects,
    pub charge: Charge,
}

/// How a batch has ended for a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobResult {
    /// Its output is valid, and its writes are applied.
    Done,
    Failed(Error),
    /// A key that it has read has changed.
    Conflict,
    /// Nothing was applied, because of another job in the batch.
    Aborted,
    /// It needs higher limits, or a transaction of its own.
    NeedsMore,
}

/// Jobs that have run. `J` is a job with whatever its owner keeps beside it.
pub(crate) struct Batch<J> {
    /// The jobs whose outcome depends on the commit.
    pub pending: Vec<J>,
    pub ended: Vec<(J, JobResult)>,
    /// The jobs for which the batch had no space.
    pub rest: VecDeque<J>,
}

impl<J: AsMut<Job>> Batch<J> {
    /// Runs jobs of one identity. This blocks the thread. `is_last` says that no higher limits exist.
    pub fn run(service: &Service, jobs: VecDeque<J>, limits: RunLimits, is_last: bool) -> Self {
        let base = service.log.read_stale(|state| state.without_history());
        let (mut state, started) = (base.clone(), Instant::now());
        let mut batch = Batch { pending: Vec::new(), ended: Vec::new(), rest: jobs };
        let (mut operations, mut bytes, mut has_writes) = (0, 0, false);
        while let Some(mut next) = batch.rest.pop_front() {
            let job = next.as_mut();
            let mut context = TxnContext::new(service.session(&job.caller), &base, state.without_history(), limits);
            (job.body)(&mut context);
            if context.needs_more && !is_last {
                batch.ended.push((next, JobResult::NeedsMore));
            } else {
                (state, job.effects) = (context.state, context.effects);
                job.charge.resize(job.effects.log_bytes + job.effects.output_bytes);
                operations += 1 + job.effects.reads.len() + job.effects.writes.len();
                bytes += job.charge.bytes();
                has_writes |= !job.effects.writes.is_empty();
                // The job has seen a current state, and nothing that is uncommitted.
                if job.is_caught_up && !has_writes {
                    batch.ended.push((next, JobResult::Done));
                } else {
                    batch.pending.push(next);
                }
            }
            if operations > OPERATIONS_MAX || bytes > BYTES_MAX || started.elapsed() > TIME_MAX {
                break;
            }
        }
        batch
    }
}

/// The result of a commit.
pub(crate) struct Commit {
    /// One for each job.
    pub outcomes: Vec<JobResult>,
    /// Whether the batch has written a key on which other transactions have failed.
    pub is_contended: bool,
}

/// Commits the writes of a batch if everything that it has read is unchanged. Without writes, this
/// takes a read barrier and no log entry.
pub(crate) async fn commit<J: AsMut<Job>>(service: &Service, jobs: &mut [J]) -> Commit {
    let mut jobs: Vec<&mut Job> = jobs.iter_mut().map(AsMut::as_mut).collect();
    let Some(caller) = jobs.first().map(|job| job.caller.clone()) else {
        return Commit { outcomes: Vec::new(), is_contended: false };
    };
    let reads: BTreeMap<_, _> = jobs.iter().flat_map(|job| &job.effects.reads).collect();
    let is_unchanged = |(key, revision): (&Vec<u8>, &u64)| Compare {
        keys: KeyRange::One(key.clone().into()),
        relation: Relation::Equal,
        operand: Operand::ModRevision(*revision),
    };
    let mut block = Block { when: reads.into_iter().map(is_unchanged).collect(), ..Block::default() };
    for job in &mut jobs {
        block.when.append(&mut job.effects.ranges);
        block.then.extend(job.effects.writes.iter().cloned());
    }
    let result = service.session(&caller).transact(vec![block], None).await;
    let result = result.map(|done| done.value.succeeded).map_err(Error::from);
    jobs.iter_mut().for_each(|job| job.is_caught_up |= result.is_ok());
    service.log.read_stale(|state| {
        let is_stale = |job: &Job| job.effects.reads.iter().any(|(key, read)| state.mod_revision(key) != *read);
        // A missing key may have been created and deleted again, or a range may have a new key.
        let knows_cause = result == Ok(false) && jobs.iter().any(|job| is_stale(job));
        let outcome = |job: &&mut Job| match result {
            Ok(true) => JobResult::Done,
            Ok(false) if knows_cause && !is_stale(job) => JobResult::Aborted,
            Ok(false) => JobResult::Conflict,
            Err(Error::Unknown) if job.effects.writes.is_empty() => JobResult::Aborted,
            Err(error @ (Error::Unknown | Error::NotApplied(_))) => JobResult::Failed(error),
            // The store has rejected the transaction, perhaps because of only one job.
            Err(_) if jobs.len() > 1 => JobResult::NeedsMore,
            Err(error) => JobResult::Failed(error),
        };
        let written = jobs.iter().flat_map(|job| &job.effects.writes).filter_map(written_key);
        let is_contended = result == Ok(true) && written.filter(|key| state.local.conflicts.take(key)).count() > 0;
        Commit { outcomes: jobs.iter().map(outcome).collect(), is_contended }
    })
}

fn written_key<'o>(op: &'o Op<'_>) -> Option<&'o [u8]> {
    match op {
        Op::Put { key, .. } | Op::Add { key, .. } | Op::Append { key, .. } => Some(key),
        Op::Delete { keys: KeyRange::One(key), .. } => Some(key),
        _ => None,
    }
}
