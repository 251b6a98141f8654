//! Reads old entries from an open log, for followers that need more than the leader has in memory.
//!
//! The reader opens the segments by itself, so it never delays an append. A sparse index tells it
//! where to begin. That index exists only in memory, and recovery rebuilds it.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use raft::eraftpb::Entry;
use raftkv_base::rare_paths::Threshold;
use raftkv_cluster::LogPosition;

use crate::disk::Disk;
use crate::log::WalStats;
use crate::recovery::terms::Terms;
use crate::{Entries, Error};

/// The minimum distance between two indexed frames of a segment.
const SPACING_BYTES: Threshold<u64> = Threshold { normal: if cfg!(test) { 300 } else { 256 << 10 }, tiny: 1 << 10 };

/// Reads entries while the log is being written.
#[derive(Clone)]
pub struct EntryReader {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) stats: Arc<WalStats>,
}

impl EntryReader {
    /// Returns the entries from the index `first` to `last`. They must be committed and durable,
    /// and all have the term of `last`. This blocks on the disk.
    ///
    /// The term tells an entry from an overwritten one with the same index, which is still in the
    /// files (Raft paper, section 5.3).
    ///
    /// # Errors
    ///
    /// Fails if a segment is unreadable or corrupt, or if a compaction has removed it.
    pub fn read(&self, first: u64, last: LogPosition) -> Result<Vec<Entry>, Error> {
        let (start, last_segment) = {
            let frames = self.stats.frames.lock();
            (frames.find(first), frames.find(last.index).map_or(0, |frame| frame.segment))
        };
        let Some(start) = start else {
            let why = format!("entry {first} is no longer in the log");
            return Err(Error::Corrupt { file: self.dir.clone(), offset: 0, why });
        };
        let entries = Entries::new(self.disk.clone(), &self.dir, start.segment..=last_segment, Terms::run(first, last));
        entries.read_from(start.position).collect()
    }
}

/// A sparse index from entries to frames. It lists the first frame with entries in each segment.
///
/// No frame after an indexed one has an entry with the same or a lower index. So the current
/// versions of that entry and of all later ones are in the indexed frame, or after it.
#[derive(Debug, Default)]
pub(crate) struct FrameIndex {
    /// Sorted both by index and by location.
    frames: VecDeque<IndexedFrame>,
}

/// The location of a frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexedFrame {
    /// The lowest entry index in the frame.
    pub first_index: u64,
    pub segment: u64,
    /// The [position](crate::sector) in the segment.
    pub position: u64,
}

impl FrameIndex {
    /// Records the next frame that has entries.
    pub fn push(&mut self, frame: IndexedFrame) {
        // The frame may overwrite entries.
        while self.frames.pop_back_if(|last| last.first_index >= frame.first_index).is_some() {}
        let is_near =
            |last: &IndexedFrame| last.segment == frame.segment && frame.position - last.position < SPACING_BYTES.get();
        if !self.frames.back().is_some_and(is_near) {
            self.frames.push_back(frame);
        }
    }

    /// Forgets a segment and all before it.
    pub fn remove_through(&mut self, segment: u64) {
        while self.frames.pop_front_if(|first| first.segment <= segment).is_some() {}
    }

    /// Returns the frame at which to begin the search for an entry. The entry is in that segment.
    fn find(&self, index: u64) -> Option<IndexedFrame> {
        let later = self.frames.partition_point(|frame| frame.first_index <= index);
        Some(self.frames[later.checked_sub(1)?])
    }

    /// Returns how many more segments are obsolete if the log begins after `to` instead of `from`.
    pub fn segments_between(&self, from: u64, to: u64) -> u64 {
        let oldest = self.frames.front().map_or(0, |frame| frame.segment);
        let first_needed = |base: u64| self.find(base + 1).map_or(oldest, |frame| frame.segment);
        first_needed(to).saturating_sub(first_needed(from))
    }
}
