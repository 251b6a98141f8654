//! Tells the local member what happens while commands are applied.

use std::sync::Arc;

use super::history::Chunk;

/// No method returns anything, so what a member does with these events cannot change the state.
pub trait Observer {
    /// These changes have left the history.
    fn on_dropped(&self, _chunks: &[Arc<Chunk>]) {}

    /// A condition on the revision of this key has failed.
    fn on_conflict(&self, _key: &[u8]) {}
}

/// Ignores all events, for private copies of the state.
impl Observer for () {}
