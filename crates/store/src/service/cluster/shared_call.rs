//! Lets concurrent requests share one call, without a stale result.
//!
//! For example, request A starts a call to the peers, and B and C arrive while that call is in
//! flight. Its result may predate B and C, so they wait. B then starts a second call, and C shares
//! the result of the second call.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftkv_base::blocking;
use tokio::sync::Mutex;

/// Runs one call at a time, and shares its result among the requests that arrived before it began.
#[derive(Debug)]
pub struct SharedCall<T> {
    /// The number of calls that have started.
    started: AtomicU64,
    /// The number and the result of the last call. The call in flight holds the lock.
    last: Arc<Mutex<Option<FinishedCall<T>>>>,
}

#[derive(Debug)]
struct FinishedCall<T> {
    number: u64,
    result: T,
}

impl<T> Default for SharedCall<T> {
    fn default() -> Self {
        SharedCall { started: AtomicU64::new(0), last: Arc::default() }
    }
}

impl<T: Clone + Send + 'static> SharedCall<T> {
    /// Returns the result of a call that has started after this request. Runs `call` if there is
    /// none.
    pub async fn run(&self, call: impl Future<Output = T> + Send + 'static) -> T {
        let started_before = self.started.load(Ordering::SeqCst);
        let mut last = self.last.clone().lock_owned().await;
        if let Some(finished) = &*last
            && finished.number > started_before
        {
            return finished.result.clone();
        }

        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        // A separate task holds the lock, so the call finishes even if this request is canceled.
        let task = tokio::spawn(async move {
            let result = call.await;
            *last = Some(FinishedCall { number, result: result.clone() });
            result
        });
        blocking::finished(task).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn requests_during_a_call_share_the_next_one() {
        let shared = SharedCall::default();
        let results = join_all((0..5).map(|request| shared.run(async move { request }))).await;
        assert_eq!(results, [0, 1, 1, 1, 1]);
    }
}
