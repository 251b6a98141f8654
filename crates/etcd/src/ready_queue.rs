//! Tells a stream which of its watchers were woken, so that it need not poll all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use raftkv_base::Preemptible;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

/// The watchers that may have events. Each is in the queue at most once.
pub struct ReadyQueue {
    sender: UnboundedSender<Arc<Enqueue>>,
    receiver: UnboundedReceiver<Arc<Enqueue>>,
}

impl ReadyQueue {
    pub fn new() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        ReadyQueue { sender, receiver }
    }

    /// Returns a waker that puts the watcher `id` into this queue.
    pub fn waker(&self, id: i64) -> Waker {
        let queue = Preemptible::new(self.sender.clone());
        Arc::new(Enqueue { id, is_queued: Preemptible::default(), queue }).into()
    }

    /// Waits for a woken watcher, and returns its ID. Any later wake-up queues it again.
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> i64 {
        let woken = self.receiver.recv().await.expect("the queue has a sender");
        // A wake-up that found the flag set has sent nothing. Unlike an atomic `store`, the swap
        // synchronizes with such wake-ups, so the caller sees the changes that they announced.
        woken.is_queued.swap(false, Ordering::AcqRel);
        woken.id
    }
}

/// Puts a watcher into the queue when it is woken.
struct Enqueue {
    id: i64,
    is_queued: Preemptible<AtomicBool>,
    queue: Preemptible<UnboundedSender<Arc<Enqueue>>>,
}

impl Wake for Enqueue {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            // The stream may have ended.
            self.queue.send(self.clone()).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use raftkv_interleavings::{block_on, explore, spawn};

    use super::*;

    #[test]
    fn race_with_dequeuing_loses_no_wake_up() {
        explore(|| {
            let mut queue = ReadyQueue::new();
            let revision = Arc::<Preemptible<AtomicU64>>::default();
            let (waker, written) = (queue.waker(7), revision.clone());
            spawn(move || {
                for revision in 1..=2 {
                    written.store(revision, Ordering::Relaxed);
                    waker.wake_by_ref();
                }
            });
            while revision.load(Ordering::Relaxed) < 2 {
                assert_eq!(block_on(queue.next()), 7);
            }
        });
    }
}
