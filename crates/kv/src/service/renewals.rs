//! Lease renewals wait for each other, so that one log append serves several of them.
//!
//! A renewal is a write, with an fsync on every member. Renewals arrive steadily and independently,
//! so the log's group commit finds few to combine. But they are not urgent: a client renews its
//! lease seconds before it expires.
//!
//! So while renewals overlap at a member, each waits up to 10 ms. A single client that renews one
//! lease after another never waits. Two to seven such clients get about 100 renewals per second
//! each.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_net::rare_paths::Threshold;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

const WAIT_MAX: Duration = Duration::from_millis(10);

/// A batch of this many renewals goes ahead immediately.
const BATCH_RENEWALS: Threshold = Threshold { normal: 8, tiny: 2 };

/// How long renewals are batched after two of them have overlapped.
const BATCHING_TIME: Duration = Duration::from_millis(200);

/// The renewals in progress at this member.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    /// Each renewal holds a clone.
    in_progress: Arc<()>,
    state: Mutex<Batching>,
}

#[derive(Debug, Default)]
struct Batching {
    last_overlap: Option<Instant>,
    open: Option<Batch>,
}

#[derive(Debug, Clone)]
struct Batch {
    due: Instant,
    renewals: usize,
    is_full: CancellationToken,
}

impl Renewals {
    /// Waits until a renewal may be proposed. Keep the result until it has completed.
    pub async fn join_batch(&self) -> Arc<()> {
        let renewal = self.in_progress.clone();
        // Two references are the field and this renewal.
        let overlaps = Arc::strong_count(&renewal) > 2;
        let batch = self.state.lock().join(overlaps);
        if let Some(batch) = batch {
            timeout_at(batch.due, batch.is_full.cancelled()).await.ok();
        }
        renewal
    }
}

impl Batching {
    /// Returns the batch that a renewal must wait for, if any.
    fn join(&mut self, overlaps: bool) -> Option<Batch> {
        let now = Instant::now();
        self.last_overlap = overlaps.then_some(now).or(self.last_overlap.filter(|last| now < *last + BATCHING_TIME));
        self.last_overlap?;
        self.open.take_if(|batch| batch.due <= now || batch.renewals == BATCH_RENEWALS.get());
        let new_batch = || Batch { due: now + WAIT_MAX, renewals: 0, is_full: CancellationToken::new() };
        let batch = self.open.get_or_insert_with(new_batch);
        batch.renewals += 1;
        if batch.renewals == BATCH_RENEWALS.get() {
            batch.is_full.cancel();
        }
        Some(batch.clone())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_overlapping_renewals_wait() {
        let renewals = Renewals::default();
        let wait_of = async |count: usize| {
            let start = Instant::now();
            join_all((0..count).map(|_| renewals.join_batch())).await;
            start.elapsed()
        };
        assert_eq!([wait_of(1).await, wait_of(1).await], [Duration::ZERO; 2]);
        assert_eq!([wait_of(2).await, wait_of(1).await], [WAIT_MAX; 2]);
        assert_eq!(wait_of(BATCH_RENEWALS.get()).await, Duration::ZERO);
        advance(BATCHING_TIME).await;
        assert_eq!(wait_of(1).await, Duration::ZERO);
    }
}
