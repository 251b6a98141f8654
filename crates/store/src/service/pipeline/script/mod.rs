//! Scripts: code that reads keys and then decides what to write, as one atomic step.
//!
//! A script runs as an optimistic transaction on a [`TxnContext`]. If a key that the script has
//! read changes before the commit, the script runs again. See `docs/design/front-ends.md`.
//!
//! - A *job* holds the scripts that one connection has submitted.
//! - A *queue* holds the waiting jobs of one user in one lane.
//! - A *lane* is fast or slow. A script starts in the fast lane. If it needs more time or memory,
//!   it moves to the slow lane, and runs alone.
//! - A *batch* is the scripts that a queue runs and commits together. It may span several jobs.

mod batch;
pub(crate) mod context;
mod job;
mod lane;
mod queue;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use self::batch::ScriptBody;
use self::context::TxnContext;
use self::job::{Job, JobOutcome};
use self::lane::Lane;
use self::queue::{QueueId, ScriptQueue};
use crate::service::{Error, Session};
use crate::state_machine::Claims;

/// How many threads run scripts in each lane. A user has one queue per lane, which uses one thread
/// at a time. So one user cannot take all threads.
const FAST_THREADS_MAX: usize = 4;
const SLOW_THREADS_MAX: usize = 2;

/// The scripts that wait to run on this member. The queues are bounded, because each connection has
/// at most one job.
pub(crate) struct ScriptScheduler {
    /// The newly submitted jobs, by queue. Each entry has a task that takes these jobs and runs
    /// them. The task removes the entry when it has no work left.
    arrivals: Mutex<BTreeMap<QueueId, Vec<Job>>>,
    fast_threads: Arc<Semaphore>,
    slow_threads: Arc<Semaphore>,
    /// The keys that are reserved for the next attempt of a script. The store shares them.
    pub claims: Arc<Claims>,
}

impl ScriptScheduler {
    pub fn new(claims: Arc<Claims>) -> Self {
        ScriptScheduler {
            arrivals: Mutex::default(),
            fast_threads: Arc::new(Semaphore::new(FAST_THREADS_MAX)),
            slow_threads: Arc::new(Semaphore::new(SLOW_THREADS_MAX)),
            claims,
        }
    }

    /// Returns the permits for the threads that all queues of a lane share.
    fn threads(&self, lane: Lane) -> Arc<Semaphore> {
        match lane {
            Lane::Fast => self.fast_threads.clone(),
            Lane::Slow => self.slow_threads.clone(),
        }
    }
}

impl Session<'_> {
    /// Runs the scripts with the numbers `0..count` in order. May return results for only the first
    /// few scripts, but always for at least one. The remaining scripts have not been applied, and
    /// the caller must submit them again.
    ///
    /// `script` may run many times for one number, and only its last output counts. The member must
    /// have passed a read barrier since the scripts arrived.
    pub(crate) async fn run_scripts<T: Send + 'static>(
        &self,
        count: usize,
        script: impl Fn(&mut TxnContext<'_>, usize) -> T + Send + Sync + 'static,
    ) -> Vec<Result<T, Error>> {
        let outputs = Arc::new(Mutex::new(Vec::new()));
        let last_outputs = outputs.clone();
        let body: ScriptBody = Arc::new(move |context, nth| {
            let output = script(context, nth);
            let mut outputs = last_outputs.lock();
            // A script that runs again invalidates its own output, and those of later scripts.
            outputs.truncate(nth);
            outputs.push(output);
        });

        let mut outcome = self.submit(Lane::Fast, body.clone(), count).await;
        if let JobOutcome::NeedsSlowLane = outcome {
            outputs.lock().clear();
            // A slow script runs alone.
            outcome = self.submit(Lane::Slow, body, 1).await;
        }
        let JobOutcome::Results(results) = outcome else { unreachable!("only a fast script changes lanes") };

        let mut outputs = std::mem::take(&mut *outputs.lock()).into_iter();
        let with_output = |result: Result<(), Error>| {
            let output = outputs.next();
            result.map(|()| output.expect("a committed script has run"))
        };
        results.into_iter().map(with_output).collect()
    }

    /// Queues scripts as one job, and waits until it ends.
    async fn submit(&self, lane: Lane, body: ScriptBody, count: usize) -> JobOutcome {
        let (reply, outcome) = oneshot::channel();
        let job = Job::new(self.caller.clone(), body, count, reply);

        let id = QueueId { user: self.caller.identity().user.to_owned(), lane };
        match self.service.scripts.arrivals.lock().entry(id) {
            Entry::Occupied(mut queue) => queue.get_mut().push(job),
            Entry::Vacant(vacant) => {
                tokio::spawn(ScriptQueue::new(self.service.clone(), vacant.key().clone()).serve());
                vacant.insert(vec![job]);
            }
        }

        // A queue only drops a job when the runtime shuts down.
        outcome.await.unwrap_or_else(|_| JobOutcome::Results(vec![Err(Error::Unknown); count]))
    }
}

#[cfg(test)]
mod tests;
