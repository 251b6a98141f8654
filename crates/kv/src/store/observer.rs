//! Tells the local member what happens while commands are applied.

use std::sync::Arc;

use super::history::Chunk;

/// No method returns anything, so what a member does with these events cannot change the state.
pub trait Observer {
    /// These changes have left the history.
    fn on_dropped(&self, _chunks: &[Arc<Chunk>]) {}
}

/// Ignores all events, for private copies of the state.
impl Observer for () {}
