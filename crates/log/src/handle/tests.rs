//! How the requests of a handle reach the node, whose part the tests play.

use std::io::Read;
use std::pin::pin;
use std::task::{Context, Waker};

use raftkv_channels::{ProposeReceiver, WriteSnapshot, propose_channel, respond};
use raftkv_cluster::LogPosition;
use raftkv_interleavings::{block_on, explore, spawn};
use tokio::task::JoinSet;

use super::*;
use crate::apply::Applier;
use crate::{Error, batcher};

const CHANNEL_CAPACITY: usize = 1024;

struct Empty;

impl StateMachine for Empty {
    type Command<'a> = ();
    type Output = ();

    fn initial(_: u64) -> Self {
        Empty
    }

    fn decode(_: &[u8]) -> Result<(), Error> {
        Ok(())
    }

    fn apply(&mut self, _: LogPosition, (): (), _: Timestamp) {}

    fn snapshot(&self) -> WriteSnapshot {
        Box::new(|_| Ok(()))
    }

    fn restore(_: u64, _: &mut dyn Read) -> Result<Self, Error> {
        Ok(Empty)
    }
}

fn connect() -> (Handle<Empty>, ProposeReceiver<()>) {
    let (sender, node) = propose_channel(CHANNEL_CAPACITY);
    let (_, leadership) = watch::channel(Leadership::default());
    let handle = Handle::new(sender.clone(), leadership, Applier::new(Empty).view(), Vec::new());
    (Handle { batcher: batcher::spawn(sender), ..handle }, node)
}

fn start_reads(handle: &Handle<Empty>, count: usize) -> JoinSet<Result<(), Rejection>> {
    vec![handle.clone(); count].into_iter().map(|handle| async move { handle.barrier().await }).collect()
}

/// Returns what the node receives with one wake-up.
async fn receive(node: &mut ProposeReceiver<()>) -> Vec<Request<()>> {
    match timeout(Duration::from_secs(60), node.recv()).await.expect("a request is missing").unwrap() {
        Request::Batch(requests) => requests,
        request => vec![request],
    }
}

fn confirm(request: Request<()>) {
    let Request::Read { reply } = request else { panic!("{request:?} is not a single read") };
    respond(reply, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn single_client_skips_the_batcher() {
    let (handle, mut node) = connect();
    let mut canceled = start_reads(&handle, 1);
    let _unanswered = receive(&mut node).await;
    canceled.shutdown().await;

    for _ in 0..3 {
        let read = start_reads(&handle, 1);
        confirm(node.recv().await.unwrap());
        assert_eq!(read.join_all().await, [Ok(())]);
    }
}

#[tokio::test(start_paused = true)]
async fn read_of_unloaded_state_is_rejected() {
    let applier = Applier::new(Empty);
    let (handle, mut node) = connect();
    let handle = Handle { view: applier.view(), ..handle };

    // A snapshot arrives after the barrier, before the reader's task runs again.
    let (read, ()) = tokio::join!(handle.read(|_| ()), async {
        confirm(node.recv().await.unwrap());
        applier.unload().await;
    });
    assert_eq!(read, Err(Rejection::Behind));

    applier.restore(5, &mut &[0; 8][..]).unwrap();
    let (read, ()) = tokio::join!(handle.read(|_| ()), async { confirm(node.recv().await.unwrap()) });
    assert_eq!(read, Ok(()));
}

/// The server's scheduler runs a task right after the one that has woken it. So this test fails if
/// the batcher does not yield.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn runnable_requests_share_one_batch() {
    let on_worker = tokio::spawn(async {
        let (handle, mut node) = connect();
        let _first = start_reads(&handle, 1);
        let _unanswered = receive(&mut node).await;
        // The batcher's task starts, and waits for requests.
        tokio::task::yield_now().await;

        let _reads = start_reads(&handle, 32);
        receive(&mut node).await.len()
    });
    assert_eq!(on_worker.await.unwrap(), 32);
}

#[tokio::test(start_paused = true)]
async fn burst_larger_than_a_batch_is_not_rejected() {
    let (handle, mut node) = connect();
    let reads = start_reads(&handle, 1500);
    let mut requests = Vec::new();
    while requests.len() < 1500 {
        requests.extend(receive(&mut node).await);
    }
    requests.into_iter().for_each(confirm);
    assert_eq!(reads.join_all().await, [Ok(()); 1500]);
}

#[tokio::test(start_paused = true)]
async fn write_after_the_node_stops_is_not_applied() {
    let (handle, mut node) = connect();
    let _read = start_reads(&handle, 1);
    let _unanswered = receive(&mut node).await;
    drop(node);
    assert_eq!(handle.write(Bytes::new()).await, Err(Failure::Rejected(Rejection::Stopping)));
}

#[tokio::test(start_paused = true)]
async fn blocked_node_accepts_only_a_few_batches() {
    let (handle, _blocked_node) = connect();
    let mut bursts = Vec::new();
    for _ in 0..2 * CHANNEL_CAPACITY / 32 {
        bursts.push(start_reads(&handle, 32));
        tokio::task::yield_now().await;
    }
    let write = timeout(Duration::from_secs(60), handle.write(Bytes::new())).await;
    assert_eq!(write, Ok(Err(Failure::Rejected(Rejection::Busy))));
}

#[tokio::test(start_paused = true)]
async fn batch_that_does_not_fit_is_rejected_as_busy() {
    let (handle, _blocked_node) = connect();
    let mut context = Context::from_waker(Waker::noop());
    let mut first = pin!(handle.barrier());
    assert!(first.as_mut().poll(&mut context).is_pending());
    let mut batched = pin!(handle.write(Bytes::new()));
    assert!(batched.as_mut().poll(&mut context).is_pending());

    let _all_room = handle.propose_channel.try_reserve_many(CHANNEL_CAPACITY - 1).unwrap();
    let outcome = timeout(Duration::from_secs(1), batched).await;
    assert_eq!(outcome, Ok(Err(Failure::Rejected(Rejection::Busy))));
}

/// A restarted member learns that it has diverged, while a client starts a stale read.
#[test]
fn race_with_log_comparison_rejects_stale_read() {
    explore(|| {
        let (sender, _node) = propose_channel(1);
        // The channel is full, so a read that sends a barrier is rejected without the node's help.
        sender.try_send(Request::Batch(Vec::new())).unwrap();
        let (_, leadership) = watch::channel(Leadership::default());
        let handle = Handle::new(sender, leadership, Applier::new(Empty).view(), Vec::new());
        let from_node = handle.view.cells.from_node.clone();
        from_node.is_unconfirmed.store(true, Ordering::Relaxed);
        spawn(move || {
            from_node.has_diverged.store(true, Ordering::Relaxed);
            from_node.is_unconfirmed.store(false, Ordering::Release);
        });
        assert!(block_on(handle.check_stale_read()).is_err());
    });
}
