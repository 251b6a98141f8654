//! Tells the local member when applying a command drops changes from the history. The member keeps
//! those that its watchers have not read yet.

use std::sync::Arc;

use super::history::Chunk;

/// Receives events from the store. No method returns anything, so an observer cannot make the
/// replicated state differ between members.
pub trait Observer {
    /// These changes have left the history.
    fn on_dropped(&self, _chunks: &[Arc<Chunk>]) {}
}

/// Ignores all events, for private copies of the state.
impl Observer for () {}
