//! Scripts: code that reads keys and then decides what to write, as one atomic step.
//!
//! A script runs as an optimistic transaction on a [`TxnContext`], and runs again if a key that it
//! has read changes before the commit. Each user has two queues. A script starts in the fast one,
//! where all waiting scripts form one batch. If it needs more time or memory, it moves to the slow
//! one, and runs alone. See `docs/design/front-end/scripts.md`.
//!
//! A *lane* is the kind of a queue, fast or slow. A *job* holds the scripts that one connection has
//! submitted.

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

/// The threads of all fast queues, and of all slow ones. A queue uses at most one at a time, so one
/// user cannot take all of them.
const FAST_THREADS_MAX: usize = 4;
const SLOW_THREADS_MAX: usize = 2;

/// The scripts that wait on this member. A connection has at most one job, which bounds the queues.
pub(crate) struct ScriptScheduler {
    /// The jobs that each queue has not seen yet. A task serves each queue, and removes it from
    /// here once it is empty.
    arrivals: Mutex<BTreeMap<QueueId, Vec<Job>>>,
    fast_threads: Arc<Semaphore>,
    slow_threads: Arc<Semaphore>,
}

impl ScriptScheduler {
    /// Returns the permits for the threads that all queues of a lane share.
    fn threads(&self, lane: Lane) -> Arc<Semaphore> {
        match lane {
            Lane::Fast => self.fast_threads.clone(),
            Lane::Slow => self.slow_threads.clone(),
        }
    }
}

impl Session<'_> {
    /// Runs the scripts with the numbers `0..count` in order. Returns the results of only a prefix
    /// of them, but at least one. The rest have not been applied, and the caller submits them
    /// again.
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
        match self.service.scheduler.arrivals.lock().entry(id) {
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

impl Default for ScriptScheduler {
    fn default() -> Self {
        ScriptScheduler {
            arrivals: Mutex::default(),
            fast_threads: Arc::new(Semaphore::new(FAST_THREADS_MAX)),
            slow_threads: Arc::new(Semaphore::new(SLOW_THREADS_MAX)),
        }
    }
}

#[cfg(test)]
mod tests;
