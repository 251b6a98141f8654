//! Programs: code that reads keys and then decides what to write, as one atomic step.
//!
//! A program runs on a [`Workspace`], and runs again if a key that it has read changes before the
//! commit. It starts in the shared lane of its user, where all waiting programs form one [`Round`].
//! If it needs more time or memory, it moves on to lanes in which it runs alone. See
//! `docs/design/scripts.md`.

mod batch;
pub(super) mod context;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raftkv_log::{Rejection, blocking};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::batch::{Job, Outcome, Round, commit};
use self::context::{Effects, Limits, Workspace};
use super::budget::QUEUE_TIMEOUT;
use super::writes::ENCODED_BYTES_MAX;
use super::{Consistency, Error, Service, Session};
use crate::command::{OPS_MAX, to_bytes};

/// The limits in a shared lane.
const SHARED: Limits = Limits {
    time: Duration::from_millis(5),
    memory_bytes: 1 << 20,
    operations: 256,
    log_bytes: 64 << 10,
    is_shared: true,
};

/// The time limit of each further lane. The first keeps large but quick programs, and those that
/// were only preempted, from waiting behind endless loops.
const SOLO_TIMES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// The memory limit in these lanes, unless the client memory budget is small.
const MEMORY_BYTES_MAX: usize = 32 << 20;

/// Names share this many gates.
const GATES: usize = 256;

/// A program gives up this long after its first conflict.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The programs that wait on this member. A connection has at most one, which bounds the queues.
pub(super) struct Lanes {
    /// By encoded identity. A task serves each queue, and removes it when it is empty.
    shared: Mutex<BTreeMap<Bytes, VecDeque<Waiting>>>,
    solo: [Arc<Semaphore>; SOLO_TIMES.len()],
    /// Each name waits at a gate first, so that many copies of an endless loop take one place in a lane.
    gates: [[tokio::sync::Mutex<()>; GATES]; SOLO_TIMES.len()],
}

/// A job in a shared lane.
struct Waiting {
    job: Job,
    arrived: Instant,
    first_conflict: Option<Instant>,
    reply: oneshot::Sender<(Job, Outcome)>,
}

impl Session<'_> {
    /// Runs `program` atomically and linearizably, and returns the output of the run that counts.
    /// Returns `None` if other writes kept changing its keys. Nothing was applied then.
    ///
    /// The program runs on a thread that may block, possibly many times. It never runs again after
    /// a commit with an unknown outcome. Slow programs with the same `name` and user take turns.
    pub async fn run_program<T: Send + 'static>(
        &self,
        name: &[u8],
        mut program: impl FnMut(&mut Workspace<'_>) -> T + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let output = Arc::new(Mutex::new(None));
        let last_output = output.clone();
        let job = Job {
            program: Box::new(move |workspace| {
                let output = program(workspace);
                *lock(&last_output) = Some(output);
            }),
            caller: self.caller.clone(),
            is_caught_up: false,
            effects: Effects::default(),
            charge: self.account().charge(0),
        };
        let (mut job, mut outcome) = self.run_shared(job).await?;
        if outcome == Outcome::NeedsMore {
            // Its thread may only have been preempted. Alone, it would conflict with the shared lane.
            lock(&output).take();
            (job, outcome) = self.run_shared(job).await?;
        }
        let (mut lane, mut first_conflict) = (0, None);
        if outcome == Outcome::NeedsMore {
            lock(&output).take();
            self.wait_for(Consistency::Linearizable).await?;
            job.is_caught_up = true;
        }
        while outcome == Outcome::NeedsMore {
            (job, outcome) = self.run_solo(job, name, lane).await?;
            match outcome {
                Outcome::NeedsMore => lane += 1,
                Outcome::Conflict if !has_timed_out(&mut first_conflict) => outcome = Outcome::NeedsMore,
                _ => break,
            }
            lock(&output).take();
        }
        match outcome {
            Outcome::Done => Ok(lock(&output).take()),
            Outcome::Failed(error) => Err(error),
            Outcome::Conflict | Outcome::Bystander | Outcome::NeedsMore => Ok(None),
        }
    }

    async fn run_shared(&self, job: Job) -> Result<(Job, Outcome), Error> {
        let (identity, (reply, ended)) = (to_bytes(&self.caller.identity()), oneshot::channel());
        let waiting = Waiting { job, arrived: Instant::now(), first_conflict: None, reply };
        let start = |identity: &Bytes| {
            tokio::spawn(serve_lane(self.service.clone(), identity.clone()));
            VecDeque::new()
        };
        lock(&self.service.lanes.shared).entry(identity).or_insert_with_key(start).push_back(waiting);
        // The lane only drops a job when the runtime shuts down.
        ended.await.map_err(|_| Error::Unknown)
    }

    /// Runs a job once, in a round of its own.
    async fn run_solo(&self, mut job: Job, name: &[u8], lane: usize) -> Result<(Job, Outcome), Error> {
        job.effects = Effects::default();
        job.charge.resize(0);
        let lanes = &self.service.lanes;
        let gate = xxh3_64_with_seed(name, xxh3_64(self.caller.identity().user.as_bytes())) as usize % GATES;
        let turn = async { (lanes.gates[lane][gate].lock().await, self.wait_turn(&lanes.solo[lane]).await) };
        let (gate, (turn, permit)) =
            timeout(QUEUE_TIMEOUT, turn).await.map_err(|_| Error::NotApplied(Rejection::Busy))?;
        // Each of the two lanes takes at most a third of the memory for large requests.
        let memory_bytes = MEMORY_BYTES_MAX.min(self.account().budget().large_bytes_max() / 6);
        job.charge.grow(2 * memory_bytes).await?;
        let (time, log_bytes) = (SOLO_TIMES[lane], ENCODED_BYTES_MAX - 1024);
        let limits = Limits { time, memory_bytes, operations: OPS_MAX, log_bytes, is_shared: false };
        let service = self.service.clone();
        let mut round = blocking::run(move || {
            let _permit = permit;
            Round::run(&service, [job].into(), limits, lane + 1 == SOLO_TIMES.len())
        })
        .await;
        // A long commit takes a turn of its own.
        drop((gate, turn));
        let started = Instant::now();
        let outcomes = commit(self.service, &mut round.pending).await.outcomes;
        if outcomes == [Outcome::Conflict] {
            pause(started.elapsed(), 0.0, 1.0).await;
        }
        Ok(round.pending.into_iter().zip(outcomes).chain(round.ended).next().expect("the round has one job"))
    }
}

/// Runs the rounds of one identity, until no job waits.
async fn serve_lane(service: Service, identity: Bytes) {
    // They get a round without new jobs, which could make them fail again.
    let mut bystanders = VecDeque::new();
    loop {
        let mut jobs = std::mem::take(&mut bystanders);
        if jobs.is_empty() {
            let mut lanes = lock(&service.lanes.shared);
            jobs = lanes.get_mut(&identity).map(std::mem::take).unwrap_or_default();
            if jobs.is_empty() {
                lanes.remove(&identity);
                return;
            }
        }
        jobs.retain(|waiting| !waiting.reply.is_closed());
        let (late, mut jobs): (VecDeque<_>, _) =
            jobs.into_iter().partition(|waiting| waiting.arrived.elapsed() > QUEUE_TIMEOUT);
        late.into_iter().for_each(|waiting| waiting.end(Outcome::Failed(Error::NotApplied(Rejection::Busy))));
        // A reader needs no commit if it has caught up and runs before all writers.
        jobs.make_contiguous().sort_by_key(|Waiting { job, .. }| !(job.is_caught_up && job.effects.writes.is_empty()));
        let runner = service.clone();
        let Round { mut pending, ended, rest } = blocking::run(move || Round::run(&runner, jobs, SHARED, false)).await;
        ended.into_iter().for_each(|(waiting, outcome)| waiting.end(outcome));

        let started = Instant::now();
        let commit = commit(&service, &mut pending).await;
        let mut losers = Vec::new();
        for (mut waiting, outcome) in pending.into_iter().zip(commit.outcomes) {
            match outcome {
                Outcome::Bystander => bystanders.push_back(waiting),
                Outcome::Conflict if !has_timed_out(&mut waiting.first_conflict) => losers.push(waiting),
                outcome => waiting.end(outcome),
            }
        }
        if commit.has_rivals {
            // The leader learns of each commit first, so it would win every race with a follower.
            pause(started.elapsed(), 1.0, 3.0).await;
        } else if !losers.is_empty() && bystanders.is_empty() {
            pause(started.elapsed(), 0.0, 1.0).await;
        }
        let mut lanes = lock(&service.lanes.shared);
        let queue = lanes.entry(identity.clone()).or_default();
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Waiting {
    fn end(self, outcome: Outcome) {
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

impl Default for Lanes {
    fn default() -> Self {
        Lanes {
            shared: Mutex::default(),
            solo: SOLO_TIMES.map(|_| Arc::new(Semaphore::new(1))),
            gates: SOLO_TIMES.map(|_| std::array::from_fn(|_| Default::default())),
        }
    }
}

impl fmt::Debug for Lanes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lanes").finish_non_exhaustive()
    }
}
