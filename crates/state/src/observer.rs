//! Tells the local member when applying a command drops changes from the history.
//!
//! The member can then keep the changes that its watchers and streamed lists have not read yet.

use std::sync::Arc;

use super::history::Chunk;

/// Receives events from the store. No method returns anything, so an observer cannot make the
/// replicated state differ between members.
pub trait Observer {
    /// These changes have left the history, whose oldest readable revision is now `oldest`.
    fn on_dropped(&self, _chunks: &[Arc<Chunk>], _oldest: u64) {}
}

/// Ignores all events, for private copies of the state.
impl Observer for () {}

/// Passes each event to both observers.
impl<A: Observer, B: Observer> Observer for (&A, &B) {
    fn on_dropped(&self, chunks: &[Arc<Chunk>], oldest: u64) {
        self.0.on_dropped(chunks, oldest);
        self.1.on_dropped(chunks, oldest);
    }
}
