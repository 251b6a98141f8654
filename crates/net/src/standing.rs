//! Tells the connections of strangers from those of known clients, for the connection limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::AbortHandle;

/// Whether a connection's client has proved who it is. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Standing(Arc<AtomicBool>);

impl Standing {
    /// Keeps the connection open when a port with TLS reaches its connection limit.
    pub fn trust(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Standing::trust`] was called.
    pub fn is_trusted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The open connections that may still be untrusted, by the order of their arrival.
#[derive(Default)]
pub struct Strangers(BTreeMap<u64, (Standing, AbortHandle)>);

impl Strangers {
    pub fn insert(&mut self, number: u64, standing: Standing, task: AbortHandle) {
        self.0.insert(number, (standing, task));
    }

    pub fn remove(&mut self, number: u64) {
        self.0.remove(&number);
    }

    /// Closes the oldest untrusted connection. Returns `false` if there is none.
    pub fn close_oldest(&mut self) -> bool {
        while let Some((_, (standing, task))) = self.0.pop_first() {
            if !standing.is_trusted() {
                task.abort();
                return true;
            }
        }
        false
    }
}
