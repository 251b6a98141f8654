//! Watchers take turns with the other clients of their member.
//!
//! One change can wake thousands of watchers. If all of them were ready to run, the next request
//! would wait behind them. So once watchers have done some work, the rest wait in a queue that
//! keeps no thread busy.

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

#[derive(Debug, Default)]
pub struct Turns {
    queue: Mutex<()>,
    /// What the watchers have handled since other clients last had a turn.
    spent_bytes: AtomicUsize,
}

impl Turns {
    /// Records the work of a watcher.
    pub fn spend(&self, bytes: usize) {
        self.spent_bytes.fetch_add(bytes, Relaxed);
    }

    /// Waits until a watcher may read.
    pub async fn wait(self: &Arc<Self>) {
        if self.spent_bytes.load(Relaxed) <= TURN_BYTES.get() {
            return;
        }
        // A response stream is not polled while its client does not read. Without a task, it could
        // block the queue.
        let turns = self.clone();
        let waiting = tokio::spawn(async move {
            let _first = turns.queue.lock().await;
            if turns.spent_bytes.load(Relaxed) > TURN_BYTES.get() {
                yield_now().await;
                turns.spent_bytes.store(0, Relaxed);
            }
        });
        blocking::finished(AbortOnDropHandle::new(waiting)).await;
    }
}
