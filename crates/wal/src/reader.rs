//! Reads old entries from an open log, for followers that need more than the leader has in memory.
//!
//! The reader opens its own handles to the segment files, so it never delays an append. It looks up
//! the frame at which to start in the [`FrameIndex`].

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::eraftpb::Entry;
use raftkv_cluster::LogPosition;

use crate::disk::Disk;
use crate::frame_index::FrameIndex;
use crate::recovery::terms::Terms;
use crate::{Entries, Error};

/// Reads entries while the log is being written.
#[derive(Clone)]
pub struct EntryReader {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) frames: Arc<Mutex<FrameIndex>>,
}

impl EntryReader {
    /// Returns the entries from the index `first` to `last`. They must be committed and durable,
    /// and all have the term of `last`. This blocks on the disk.
    ///
    /// The files may still contain an overwritten entry with the same index. The term distinguishes
    /// the two, because index and term identify an entry (Raft paper, section 5.3).
    ///
    /// # Errors
    ///
    /// Fails if a segment is unreadable or corrupt, or if a compaction has removed it.
    pub fn read(&self, first: u64, last: LogPosition) -> Result<Vec<Entry>, Error> {
        let (start, last_segment) = {
            let frames = self.frames.lock();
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
