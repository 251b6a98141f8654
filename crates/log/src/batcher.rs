//! Sends concurrent reads and writes to the node together.
//!
//! The node has its own thread, and waking it costs about as much as serving an HTTP request. A
//! read also starts a round of heartbeats, which the reads just behind it cannot share.
//!
//! For example, a worker finds requests on 32 sockets. The first request wakes the batcher's task,
//! which moves to the end of the worker's run queue. When its turn comes, the other 31 requests
//! have been parsed, and all of them share one wake-up and one round of heartbeats. There is no
//! timer: a batch never waits for a request that has yet to arrive.

use std::future::poll_fn;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use raftkv_channels::{Failure, ProposeReceiver, ProposeSender, Rejection, Request, respond};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio_util::task::TaskTracker;

/// The capacity of the batcher's queue. While it is full, requests go directly to the node.
const REQUESTS_MAX: usize = 256;

/// While this many items wait in the propose channel, requests are not batched. The node has been
/// woken already, and more batches would multiply the number of requests that the channel holds.
const BACKLOG_MAX: usize = 4;

/// Decides which requests are batched. All handles of a member share it.
#[derive(Debug)]
pub struct Batcher<A> {
    queue: ProposeSender<A>,
    /// Counts the reads and writes that wait for their replies.
    pub in_flight: TaskTracker,
    /// Whether the previous request found no other in flight.
    was_alone: AtomicBool,
}

impl<A: Send + 'static> Batcher<A> {
    /// Starts the batcher's task on the current runtime.
    pub fn spawn(propose_channel: ProposeSender<A>) -> Arc<Self> {
        let (queue, requests) = mpsc::channel(REQUESTS_MAX);
        tokio::spawn(send_batches(requests, propose_channel));
        Batcher::new(queue)
    }

    /// Returns a batcher without a task, which sends each request into `queue`.
    pub fn new(queue: ProposeSender<A>) -> Arc<Self> {
        Arc::new(Batcher { queue, in_flight: TaskTracker::new(), was_alone: AtomicBool::new(true) })
    }

    /// Adds a request to the next batch, or returns it if it should go directly to the node.
    /// `backlog` is the length of the propose channel.
    ///
    /// A single client's requests are always alone, so it pays nothing for batching. One such
    /// request is not enough to tell, because it may be the first of a burst.
    pub fn offer(&self, request: Request<A>, backlog: usize) -> Option<Request<A>> {
        let is_alone = self.in_flight.is_empty();
        let was_alone = self.was_alone.swap(is_alone, Ordering::Relaxed);
        if (is_alone && was_alone) || backlog >= BACKLOG_MAX {
            return Some(request);
        }
        self.queue.try_send(request).err().map(TrySendError::into_inner)
    }
}

async fn send_batches<A>(mut requests: ProposeReceiver<A>, propose_channel: ProposeSender<A>) {
    while let Some(first) = requests.recv().await {
        yield_to_runnable_tasks().await;
        let mut batch = vec![first];
        batch.extend(iter::from_fn(|| requests.try_recv().ok()).take(REQUESTS_MAX));
        match propose_channel.try_send(Request::Batch(batch)) {
            Ok(()) => {}
            Err(TrySendError::Full(batch)) => reject(batch, Rejection::Busy),
            Err(TrySendError::Closed(batch)) => reject(batch, Rejection::Stopping),
        }
    }
}

fn reject<A>(request: Request<A>, why: Rejection) {
    match request {
        Request::Write { reply, .. } => respond(reply, Err(Failure::Rejected(why))),
        Request::Read { reply } => respond(reply, Err(why)),
        Request::Batch(requests) => requests.into_iter().for_each(|request| reject(request, why)),
        _ => unreachable!("only reads and writes are batched"),
    }
}

/// Moves this task to the end of the run queue. Tokio's `yield_now` would also poll the kernel.
async fn yield_to_runnable_tasks() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
