//! Tracks the connections whose clients have not authenticated, for the connection limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::AbortHandle;

/// The open connections that may still be unauthenticated, in the order of their arrival.
#[derive(Default)]
pub struct Unauthenticated(BTreeMap<u64, (Arc<AtomicBool>, AbortHandle)>);

impl Unauthenticated {
    pub fn insert(&mut self, number: u64, is_authenticated: Arc<AtomicBool>, task: AbortHandle) {
        self.0.insert(number, (is_authenticated, task));
    }

    pub fn remove(&mut self, number: u64) {
        self.0.remove(&number);
    }

    /// Closes the oldest unauthenticated connection. Returns `false` if there is none.
    pub fn close_oldest(&mut self) -> bool {
        while let Some((_, (is_authenticated, task))) = self.0.pop_first() {
            if !is_authenticated.load(Ordering::Relaxed) {
                task.abort();
                return true;
            }
        }
        false
    }
}
