//! Paces the watchers of a member, so that they cannot delay its other clients.
//!
//! One change can wake thousands of watchers. If all of them were ready to run, the next request
//! would wait behind them in tokio's run queue. So after each 64 KiB of events, the remaining
//! watchers wait at a mutex, while the first of them yields to the other tasks.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use raftkv_base::blocking;
use raftkv_base::rare_paths::Threshold;
use tokio::sync::Mutex;
use tokio::task::yield_now;
use tokio_util::task::AbortOnDropHandle;

/// After watchers have handled this many bytes, other clients get a turn.
const TURN_BYTES: Threshold = Threshold { normal: 64 << 10, tiny: 100 };

/// Counts the work of all watchers, and makes them yield regularly.
#[derive(Debug, Default)]
pub struct Pacer {
    /// The queue of the waiting watchers. The mutex is fair, so it wakes them in order, one at a
    /// time.
    queue: Mutex<()>,
    /// What the watchers have handled since other clients last had a turn.
    spent_bytes: AtomicUsize,
}

impl Pacer {
    /// Records the work of a watcher.
    pub fn spend(&self, bytes: usize) {
        self.spent_bytes.fetch_add(bytes, Relaxed);
    }

    /// Waits until a watcher may read.
    pub async fn wait(self: &Arc<Self>) {
        if self.spent_bytes.load(Relaxed) <= TURN_BYTES.get() {
            return;
        }
        // A separate task takes the mutex. A response stream is not polled while its client does
        // not read, so a stream that took the mutex itself could hold it forever.
        let pacer = self.clone();
        let waiting = tokio::spawn(async move {
            let _first = pacer.queue.lock().await;
            if pacer.spent_bytes.load(Relaxed) > TURN_BYTES.get() {
                yield_now().await;
                pacer.spent_bytes.store(0, Relaxed);
            }
        });
        blocking::finished(AbortOnDropHandle::new(waiting)).await;
    }
}
