//! Optimistic transactions: code that reads keys and then decides what to write, as one atomic
//! step. Redis scripts run this way.
//!
//! A transaction runs on a [`TxnContext`], and runs again if a key that it has read changes before
//! the commit. It starts in the shared queue of its user, where all waiting transactions form one
//! [`Batch`]. A transaction that needs more time or memory moves to a queue where it runs alone.
//! See `docs/design/scripts.md`.

mod batch;
pub(super) mod context;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_log::Rejection;
use raftkv_net::blocking;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::batch::{Batch, Job, JobResult, commit};
use self::context::{Effects, RunLimits, TxnContext};
use super::budget::QUEUE_TIMEOUT;
use super::writes::ENCODED_BYTES_MAX;
use super::{Consistency, Error, Service, Session};
use crate::command::{OPS_MAX, to_bytes};

/// The limits in a shared queue.
const SHARED: RunLimits = RunLimits {
    time: Duration::from_millis(5),
    memory_bytes: 1 << 20,
    operations: 256,
    log_bytes: 64 << 10,
    is_shared: true,
};

/// The time limit of each further queue. The first keeps large but quick transactions, and those
/// that were only preempted, from waiting behind endless loops.
const SOLO_TIMES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// The memory limit in these queues, unless the client memory budget is small.
const MEMORY_BYTES_MAX: usize = 32 << 20;

/// The number of striped locks that the names of transactions share.
const LOCK_STRIPES: usize = 256;

/// A transaction gives up this long after its first conflict.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest pause between two batches.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The transactions that wait on this member. A connection has at most one, which bounds the
/// queues.
pub(super) struct Queues {
    /// By encoded identity. A task serves each queue, and removes the queue once it is empty.
    shared: Mutex<BTreeMap<Bytes, VecDeque<Waiting>>>,
    solo: [Arc<Semaphore>; SOLO_TIMES.len()],
    /// Each name takes a striped lock first, so that many copies of an endless loop take one place
    /// in a queue.
    name_locks: [[tokio::sync::Mutex<()>; LOCK_STRIPES]; SOLO_TIMES.len()],
}

/// A job in a shared queue.
struct Waiting {
    job: Job,
    arrived: Instant,
    first_conflict: Option<Instant>,
    reply: oneshot::Sender<(Job, JobResult)>,
}

impl Session<'_> {
    /// Runs `body` atomically and linearizably, and returns the output of the run that counts.
    /// Returns `None` if other writes kept changing its keys. Nothing was applied then.
    ///
    /// The transaction runs on a thread that may block, possibly many times. It never runs again
    /// after a commit with an unknown outcome. Slow transactions with the same `name` and user take
    /// turns.
    pub async fn run_optimistic<T: Send + 'static>(
        &self,
        name: &[u8],
        mut body: impl FnMut(&mut TxnContext<'_>) -> T + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let output = Arc::new(Mutex::new(None));
        let last_output = output.clone();
        let job = Job {
            body: Box::new(move |context| {
                let output = body(context);
                *last_output.lock() = Some(output);
            }),
            caller: self.caller.clone(),
            is_caught_up: false,
            effects: Effects::default(),
            charge: self.account().charge(0),
        };
        let (mut job, mut outcome) = self.run_shared(job).await?;
        if outcome == JobResult::NeedsMore {
            // The thread may only have been preempted. Alone, the job would conflict with the
            // shared queue.
            output.lock().take();
            (job, outcome) = self.run_shared(job).await?;
        }
        let (mut queue, mut first_conflict) = (0, None);
        if outcome == JobResult::NeedsMore {
            output.lock().take();
            self.wait_for(Consistency::Linearizable).await?;
            job.is_caught_up = true;
        }
        while outcome == JobResult::NeedsMore {
            (job, outcome) = self.run_solo(job, name, queue).await?;
            match outcome {
                JobResult::NeedsMore => queue += 1,
                JobResult::Conflict if !has_timed_out(&mut first_conflict) => outcome = JobResult::NeedsMore,
                _ => break,
            }
            output.lock().take();
        }
        match outcome {
            JobResult::Done => Ok(output.lock().take()),
            JobResult::Failed(error) => Err(error),
            JobResult::Conflict | JobResult::Aborted | JobResult::NeedsMore => Ok(None),
        }
    }

    async fn run_shared(&self, job: Job) -> Result<(Job, JobResult), Error> {
        let (identity, (reply, ended)) = (to_bytes(&self.caller.identity()), oneshot::channel());
        let waiting = Waiting { job, arrived: Instant::now(), first_conflict: None, reply };
        let start = |identity: &Bytes| {
            tokio::spawn(serve_queue(self.service.clone(), identity.clone()));
            VecDeque::new()
        };
        self.service.script_queues.shared.lock().entry(identity).or_insert_with_key(start).push_back(waiting);
        // The queue only drops a job when the runtime shuts down.
        ended.await.map_err(|_| Error::Unknown)
    }

    /// Runs a job once, in a batch of its own.
    async fn run_solo(&self, mut job: Job, name: &[u8], queue: usize) -> Result<(Job, JobResult), Error> {
        job.effects = Effects::default();
        job.charge.resize(0);
        let queues = &self.service.script_queues;
        let stripe = xxh3_64_with_seed(name, xxh3_64(self.caller.identity().user.as_bytes())) as usize % LOCK_STRIPES;
        let acquired =
            async { (queues.name_locks[queue][stripe].lock().await, self.acquire_permit(&queues.solo[queue]).await) };
        let (name_lock, (lock, permit)) =
            timeout(QUEUE_TIMEOUT, acquired).await.map_err(|_| Error::NotApplied(Rejection::Busy))?;
        // Each of the two queues takes at most a third of the memory for large requests.
        let memory_bytes = MEMORY_BYTES_MAX.min(self.account().budget().large_bytes_max() / 6);
        job.charge.grow(2 * memory_bytes).await?;
        let (time, log_bytes) = (SOLO_TIMES[queue], ENCODED_BYTES_MAX - 1024);
        let limits = RunLimits { time, memory_bytes, operations: OPS_MAX, log_bytes, is_shared: false };
        let service = self.service.clone();
        let mut batch = blocking::run(move || {
            let _permit = permit;
            Batch::run(&service, [job].into(), limits, queue + 1 == SOLO_TIMES.len())
        })
        .await;
        // A long commit needs the connection's lock itself.
        drop((name_lock, lock));
        let started = Instant::now();
        let outcomes = commit(self.service, &mut batch.pending).await.outcomes;
        if outcomes == [JobResult::Conflict] {
            pause(started.elapsed(), 0.0, 1.0).await;
        }
        Ok(batch.pending.into_iter().zip(outcomes).chain(batch.ended).next().expect("the batch has one job"))
    }
}

/// Runs the batches of one identity, until no job waits.
async fn serve_queue(service: Service, identity: Bytes) {
    // The aborted jobs get a batch without new jobs, which could make them fail again.
    let mut aborted = VecDeque::new();
    loop {
        let mut jobs = std::mem::take(&mut aborted);
        if jobs.is_empty() {
            let mut queues = service.script_queues.shared.lock();
            jobs = queues.get_mut(&identity).map(std::mem::take).unwrap_or_default();
            if jobs.is_empty() {
                queues.remove(&identity);
                return;
            }
        }
        jobs.retain(|waiting| !waiting.reply.is_closed());
        let (late, mut jobs): (VecDeque<_>, _) =
            jobs.into_iter().partition(|waiting| waiting.arrived.elapsed() > QUEUE_TIMEOUT);
        late.into_iter().for_each(|waiting| waiting.end(JobResult::Failed(Error::NotApplied(Rejection::Busy))));
        // A reader needs no commit if it has caught up and runs before all writers.
        jobs.make_contiguous().sort_by_key(|Waiting { job, .. }| !(job.is_caught_up && job.effects.writes.is_empty()));
        let runner = service.clone();
        let Batch { mut pending, ended, rest } = blocking::run(move || Batch::run(&runner, jobs, SHARED, false)).await;
        ended.into_iter().for_each(|(waiting, outcome)| waiting.end(outcome));

        let started = Instant::now();
        let commit = commit(&service, &mut pending).await;
        let mut losers = Vec::new();
        for (mut waiting, outcome) in pending.into_iter().zip(commit.outcomes) {
            match outcome {
                JobResult::Aborted => aborted.push_back(waiting),
                JobResult::Conflict if !has_timed_out(&mut waiting.first_conflict) => losers.push(waiting),
                outcome => waiting.end(outcome),
            }
        }
        if commit.is_contended {
            // The leader learns of each commit first, so it would win every race with a follower.
            pause(started.elapsed(), 1.0, 3.0).await;
        } else if !losers.is_empty() && aborted.is_empty() {
            pause(started.elapsed(), 0.0, 1.0).await;
        }
        let mut queues = service.script_queues.shared.lock();
        let queue = queues.entry(identity.clone()).or_default();
        *queue = rest.into_iter().chain(queue.drain(..)).chain(losers).collect();
    }
}

/// Records a conflict, and returns whether the first one was too long ago for another attempt.
fn has_timed_out(first_conflict: &mut Option<Instant>) -> bool {
    first_conflict.get_or_insert_with(Instant::now).elapsed() > CONFLICT_TIMEOUT
}

/// Waits for a random multiple of the time that a commit has taken.
async fn pause(commit_time: Duration, factor_min: f64, factor_max: f64) {
    let random = f64::from(getrandom::u32().expect("the system provides random numbers")) / f64::from(u32::MAX);
    let time = commit_time.mul_f64(factor_min + random * (factor_max - factor_min)).min(PAUSE_MAX);
    // The timer rounds up to a millisecond, which would hide a shorter jitter.
    if factor_min > 0.0 || time >= Duration::from_millis(1) {
        sleep(time).await;
    }
}

impl Waiting {
    fn end(self, outcome: JobResult) {
        // The client may have disconnected.
        drop(self.reply.send((self.job, outcome)));
    }
}

impl AsMut<Job> for Waiting {
    fn as_mut(&mut self) -> &mut Job {
        &mut self.job
    }
}

impl AsMut<Job> for Job {
    fn as_mut(&mut self) -> &mut Job {
        self
    }
}

impl Default for Queues {
    fn default() -> Self {
        Queues {
            shared: Mutex::default(),
            solo: SOLO_TIMES.map(|_| Arc::new(Semaphore::new(1))),
            name_locks: SOLO_TIMES.map(|_| std::array::from_fn(|_| Default::default())),
        }
    }
}

impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queues").finish_non_exhaustive()
    }
}
