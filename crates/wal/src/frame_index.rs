//! Finds the frame that has an entry. The index exists only in memory, and recovery rebuilds it.

use std::collections::VecDeque;

use raftkv_base::rare_paths::Threshold;

/// The minimum distance between two indexed frames of a segment.
const SPACING_BYTES: Threshold<u64> = Threshold { normal: if cfg!(test) { 300 } else { 256 << 10 }, tiny: 1 << 10 };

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
    pub fn find(&self, index: u64) -> Option<IndexedFrame> {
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
