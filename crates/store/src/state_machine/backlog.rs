//! Changes that have left the history, but that a watcher of this member has not read yet.
//!
//! The history has a size limit, and drops its oldest changes one [`Chunk`] at a time. One large
//! deletion can push everything out of the history, and the next write drops the deletion itself.
//! The backlog keeps the dropped chunks until the watchers have caught up. It is local to a member:
//! no command reads the backlog or waits for it.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::state::{Chunk, FREED_INLINE_CHANGES_MAX, Observer};

/// The dropped chunks that watchers still need. By default it keeps nothing.
#[derive(Debug, Default)]
pub struct WatchBacklog(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    /// The oldest revision that a watcher needs, or `None` if there are no watchers.
    from: Option<u64>,
    bytes_max: u64,
    bytes: u64,
    chunks: VecDeque<Arc<Chunk>>,
    /// Large chunks that are no longer kept. [`WatchBacklog::release_before`] hands them to its
    /// caller, which frees them outside the apply path.
    to_free: Vec<Arc<Chunk>>,
}

impl WatchBacklog {
    /// Keeps the changes from `revision` on, in addition to those that are kept already. Above
    /// `bytes_max`, the oldest ones are dropped.
    pub fn keep(&self, revision: u64, bytes_max: u64) {
        let mut kept = self.0.lock();
        kept.from = Some(kept.from.map_or(revision, |from| from.min(revision)));
        kept.bytes_max = bytes_max;
    }

    /// Keeps only the changes from `revision` on, or none. Returns the other chunks, which may take
    /// long to free.
    pub fn release_before(&self, revision: Option<u64>) -> Vec<Arc<Chunk>> {
        let mut kept = self.0.lock();
        kept.from = revision;
        [kept.take_unneeded(), std::mem::take(&mut kept.to_free)].concat()
    }

    /// Returns the chunk that has the changes of this revision.
    pub fn find(&self, revision: u64) -> Option<Arc<Chunk>> {
        let kept = self.0.lock();
        let position = kept.chunks.partition_point(|chunk| chunk.last() < revision);
        kept.chunks.get(position).filter(|chunk| chunk.first() <= revision).cloned()
    }

    pub fn bytes(&self) -> u64 {
        self.0.lock().bytes
    }
}

impl Observer for WatchBacklog {
    /// Keeps the chunks if a watcher needs them.
    fn on_dropped(&self, chunks: &[Arc<Chunk>], _oldest: u64) {
        let mut kept = self.0.lock();
        kept.bytes += chunks.iter().map(|chunk| chunk.size_bytes()).sum::<u64>();
        kept.chunks.extend(chunks.iter().cloned());
        let unneeded = kept.take_unneeded();
        // Freeing a large chunk here would delay the command, so only small ones are freed inline.
        // Without watchers, the backlog was empty. `unneeded` then has only clones of `chunks`,
        // which the caller still holds and frees itself.
        if kept.from.is_some() {
            kept.to_free.extend(unneeded.into_iter().filter(|chunk| chunk.len() > FREED_INLINE_CHANGES_MAX.get()));
        }
    }
}

impl Kept {
    /// Removes the oldest chunks while no watcher needs them, or the backlog exceeds its limit.
    fn take_unneeded(&mut self) -> Vec<Arc<Chunk>> {
        let mut unneeded = Vec::new();
        while let Some(oldest) = self.chunks.front() {
            let is_needed = self.from.is_some_and(|from| oldest.last() >= from);
            if is_needed && self.bytes <= self.bytes_max {
                break;
            }
            self.bytes -= oldest.size_bytes();
            unneeded.extend(self.chunks.pop_front());
        }
        unneeded
    }
}
