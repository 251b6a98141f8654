//! Streams the entries of a recovered log from its segments.
//!
//! The whole log may not fit in memory. So recovery keeps only the index and the term of each
//! entry, and startup then reads the segments a second time to apply the entries one by one.

use std::collections::VecDeque;
use std::mem;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::Entry;
use raftkv_cluster::LogPosition;

use super::frame_reader::FrameReader;
use super::terms::Terms;
use crate::disk::Disk;
use crate::error::Error;
use crate::record::Record;
use crate::{record, recovery, segment};

/// A range of entries in the segments of a log, for example all entries that the log held when it
/// was opened. The entries stay on the disk until they are read.
#[derive(Clone)]
pub struct Entries {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segments: RangeInclusive<u64>,
    terms: Terms,
}

impl Entries {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, segments: RangeInclusive<u64>, terms: Terms) -> Self {
        Entries { disk, dir: dir.to_owned(), segments, terms }
    }

    /// Returns whether these entries can be applied on top of a snapshot: they begin right after
    /// it, or contain its last entry.
    pub fn continues(&self, snapshot: LogPosition) -> bool {
        self.terms.continues(snapshot)
    }

    /// Discards all entries.
    pub fn clear(&mut self) {
        self.terms = Terms::default();
    }

    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.terms.len()
    }

    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// Returns the index of the last entry.
    pub fn last(&self) -> Option<u64> {
        self.terms.last()
    }

    /// Returns the term of the entry at `index`.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.terms.at(index)
    }

    /// Reads all entries in order.
    ///
    /// Read them before the log is compacted: a compaction removes the files of old entries.
    pub fn read(&self) -> Reader<'_> {
        self.read_from(0)
    }

    /// Like [`Entries::read`], but skips the frames before `position` in the first segment.
    pub(crate) fn read_from(&self, position: u64) -> Reader<'_> {
        let next_index = self.terms.first().unwrap_or(0);
        let remaining = self.len();
        let segments = self.segments.clone();
        Reader {
            entries: self,
            remaining,
            next_index,
            segments,
            position,
            frame_reader: None,
            buffered: VecDeque::new(),
        }
    }
}

impl std::fmt::Debug for Entries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.terms.fmt(f)
    }
}

/// An iterator over the entries. It ends after the first error.
pub struct Reader<'a> {
    entries: &'a Entries,
    remaining: u64,
    next_index: u64,
    /// The segments that are not open yet.
    segments: RangeInclusive<u64>,
    /// The position at which to start reading the next segment. It is 0 after the first segment.
    position: u64,
    frame_reader: Option<FrameReader>,
    /// The remaining entries of the last frame.
    buffered: VecDeque<Entry>,
}

impl Reader<'_> {
    /// Reads the entry at `next_index`.
    ///
    /// The log may hold several entries with this index, because later entries overwrite earlier
    /// ones. Entries with the same index and term are identical, so the first entry with the term
    /// that recovery found is the right one. The next entry of the recovered log is always stored
    /// after this one, so the reader never has to go back.
    fn read_next(&mut self) -> Result<Entry, Error> {
        loop {
            while let Some(entry) = self.buffered.pop_front() {
                if entry.index == self.next_index && self.entries.term(entry.index) == Some(entry.term) {
                    self.remaining -= 1;
                    self.next_index = self.next_index.saturating_add(1);
                    return Ok(entry);
                }
            }

            if let Some(reader) = &mut self.frame_reader
                && let Some(frame) = reader.next()?
            {
                for record in record::records(frame.payload) {
                    if let Ok(Record::Entry(entry)) = record {
                        self.buffered.push_back(entry);
                    }
                }
                continue;
            }

            let Some(id) = self.segments.next() else {
                let why = format!("entry {} was in the log, but is missing or corrupt now", self.next_index);
                return Err(Error::Corrupt { file: self.entries.dir.clone(), offset: 0, why });
            };
            let path = segment::path(&self.entries.dir, id);
            let mut frames = recovery::open_segment(self.entries.disk.as_ref(), &path, id)?.frames;
            frames.seek(mem::take(&mut self.position));
            self.frame_reader = Some(frames);
        }
    }
}

impl Iterator for Reader<'_> {
    type Item = Result<Entry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining == 0 {
            return None;
        }
        let read = self.read_next();
        if read.is_err() {
            self.remaining = 0;
        }
        Some(read)
    }
}
