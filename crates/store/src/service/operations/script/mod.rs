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
mod queue;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use self::batch::Body;
use self::context::TxnContext;
use self::queue::{Job, Lane, Queue, QueueId};
use crate::service::{Error, Session};

/// The threads of all fast queues, and of all slow ones. A queue uses at most one at a time, so one
/// user cannot take all of them.
const FAST_THREADS_MAX: usize = 4;
const SLOW_THREADS_MAX: usize = 2;

/// The scripts that wait on this member. A connection has at most one job, which bounds the queues.
pub(crate) struct Scheduler {
    /// The jobs that each queue has not seen yet. A task serves each queue, and removes it from
    /// here once it is empty.
    arrivals: Mutex<BTreeMap<QueueId, Vec<Job>>>,
    fast_threads: Arc<Semaphore>,
    slow_threads: Arc<Semaphore>,
}

impl Scheduler {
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
        let body: Body = Arc::new(move |context, nth| {
            let output = script(context, nth);
            let mut outputs = last_outputs.lock();
            // A script that runs again invalidates its own output, and those of later scripts.
            outputs.truncate(nth);
            outputs.push(output);
        });

        // An empty list means that the first script needs the slow lane, where it runs alone.
        let mut results = self.submit(Lane::Fast, body.clone(), count).await;
        if results.is_empty() {
            outputs.lock().clear();
            results = self.submit(Lane::Slow, body, 1).await;
        }

        let mut outputs = std::mem::take(&mut *outputs.lock()).into_iter();
        let with_output = |result: Result<(), Error>| {
            let output = outputs.next();
            result.map(|()| output.expect("a committed script has run"))
        };
        results.into_iter().map(with_output).collect()
    }

    /// Queues scripts, and waits for the results of a prefix of them. The list is empty if the
    /// first script needs the higher limits of the slow lane.
    async fn submit(&self, lane: Lane, body: Body, count: usize) -> Vec<Result<(), Error>> {
        let caller = self.caller.clone();
        let charge = self.account().charge(0);
        let (reply, results) = oneshot::channel();
        let job = Job { caller, body, count, results: Vec::new(), arrived: Instant::now(), charge, reply: Some(reply) };

        let id = QueueId { user: self.caller.identity().user.to_owned(), lane };
        match self.service.scheduler.arrivals.lock().entry(id) {
            Entry::Occupied(mut queue) => queue.get_mut().push(job),
            Entry::Vacant(vacant) => {
                tokio::spawn(Queue::new(self.service.clone(), vacant.key().clone()).serve());
                vacant.insert(vec![job]);
            }
        }

        // A queue only drops a job when the runtime shuts down.
        results.await.unwrap_or_else(|_| vec![Err(Error::Unknown); count])
    }
}

impl Default for Scheduler {
    fn default() -> Self {
        Scheduler {
            arrivals: Mutex::default(),
            fast_threads: Arc::new(Semaphore::new(FAST_THREADS_MAX)),
            slow_threads: Arc::new(Semaphore::new(SLOW_THREADS_MAX)),
        }
    }
}

#[cfg(test)]
mod tests;
