//! Maps an entry index to the frame at which a reader starts to search for that entry.
//!
//! The frame index exists only in memory, and recovery rebuilds it.

use std::collections::VecDeque;

use raftkv_base::rare_paths::Threshold;

/// The minimum distance between two indexed frames of a segment.
const SPACING_BYTES: Threshold<u64> = Threshold { normal: if cfg!(test) { 300 } else { 256 << 10 }, tiny: 1 << 10 };

/// A sparse index from entries to frames. It lists the first frame with entries in each segment,
/// and further frames that are at least `SPACING_BYTES` apart.
///
/// All entries after an indexed frame have a higher index than that frame's `first_index`. So a
/// reader that starts at an indexed frame finds the current version of every entry from
/// `first_index` on.
#[derive(Debug, Default)]
pub(crate) struct FrameIndex {
    /// The indexed frames. They are sorted both by entry index and by location in the log.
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
    /// Records a frame with entries that was appended to the log. The frame is not indexed if it is
    /// close to the previous indexed frame.
    pub fn push(&mut self, frame: IndexedFrame) {
        // The new frame may overwrite entries. Remove the indexed frames whose entries it replaces.
        while self.frames.pop_back_if(|last| last.first_index >= frame.first_index).is_some() {}
        let is_near =
            |last: &IndexedFrame| last.segment == frame.segment && frame.position - last.position < SPACING_BYTES.get();
        if !self.frames.back().is_some_and(is_near) {
            self.frames.push_back(frame);
        }
    }

    /// Removes the frames of `segment` and of all earlier segments from the index.
    pub fn remove_through(&mut self, segment: u64) {
        while self.frames.pop_front_if(|first| first.segment <= segment).is_some() {}
    }

    /// Returns the frame at which to begin the search for an entry. The entry is in the same
    /// segment as that frame.
    pub fn find(&self, index: u64) -> Option<IndexedFrame> {
        let later = self.frames.partition_point(|frame| frame.first_index <= index);
        Some(self.frames[later.checked_sub(1)?])
    }

    /// Returns how many segments become obsolete if a compaction moves the base of the log from the
    /// index `from` to the index `to`.
    pub fn segments_between(&self, from: u64, to: u64) -> u64 {
        let oldest = self.frames.front().map_or(0, |frame| frame.segment);
        let first_needed = |base: u64| self.find(base + 1).map_or(oldest, |frame| frame.segment);
        first_needed(to).saturating_sub(first_needed(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of three segments, each with five frames of 100 bytes and two entries. The
    /// segments begin with the entries 10, 20 and 30.
    fn frame_index() -> FrameIndex {
        let mut frames = FrameIndex::default();
        for first_index in (10..40).step_by(2) {
            frames.push(IndexedFrame {
                first_index,
                segment: first_index / 10,
                position: 1000 + first_index % 10 * 50,
            });
        }
        frames
    }

    #[test]
    fn search_begins_less_than_300_bytes_before_an_entry() {
        let frames = frame_index();
        let start = |index| frames.find(index).map(|frame| (frame.segment, frame.position));
        assert_eq!(
            [9, 10, 15, 16, 19, 20].map(start),
            [None, Some((1, 1000)), Some((1, 1000)), Some((1, 1300)), Some((1, 1300)), Some((2, 1000))]
        );
    }

    #[test]
    fn segment_is_obsolete_once_its_last_entry_is() {
        let frames = frame_index();
        assert_eq!([18, 19, 28, 29].map(|to| frames.segments_between(9, to)), [0, 1, 1, 2]);
    }

    #[test]
    fn removed_segments_leave_the_index() {
        let mut frames = frame_index();
        frames.remove_through(2);
        assert_eq!([29, 30].map(|index| frames.find(index).is_some()), [false, true]);
    }
}
