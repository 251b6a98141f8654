//! Sends concurrent reads and writes to the node together.
//!
//! The *node*, the task that runs raft, has its own thread. Waking that thread costs about as much
//! as serving an HTTP request. A read also starts a round of heartbeats, and a read that arrives
//! just afterward must wait for the next round.
//!
//! For example, a Tokio worker thread finds requests on 32 sockets. The first request wakes the
//! batcher's task, which moves to the end of the worker's run queue. When the task runs again, the
//! other 31 requests have been parsed, and all 32 share one wake-up and one round of heartbeats.
//! There is no timer: a batch never waits for a request that has yet to arrive.

use std::future::poll_fn;
use std::iter;
use std::task::Poll;

use raftkv_channels::{Failure, ProposeReceiver, ProposeSender, Rejection, Request, respond};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

/// The capacity of the batcher's queue. While it is full, requests go directly to the node.
const REQUESTS_MAX: usize = 1024;

/// Starts a batcher on the current runtime, and returns its queue.
pub fn spawn<A: Send + 'static>(propose_channel: ProposeSender<A>) -> ProposeSender<A> {
    let (queue, requests) = mpsc::channel(REQUESTS_MAX);
    tokio::spawn(send_batches(requests, propose_channel));
    queue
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
        Request::ToLeader { reply, .. } => respond(reply, Err(Failure::Rejected(why))),
        Request::Read { reply } => respond(reply, Err(why)),
        Request::Batch(requests) => requests.into_iter().for_each(|request| reject(request, why)),
        _ => unreachable!("only reads, writes and leader requests are batched"),
    }
}

/// Moves this task to the end of the run queue. Tokio's `yield_now` would also poll the kernel for
/// I/O events, which a batch does not need.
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
