//! The write-ahead log (WAL). It stores raft's persistent state: entries, votes and the initial
//! members.
//!
//! - An append is durable before the node acknowledges it. A batch of appends is normally written
//!   as one frame, with one sync.
//! - Recovery returns what was written, or fails with an error that names the file and the offset.
//!   A torn write at the end of the log was never acknowledged, so the next append overwrites it. A
//!   flipped bit in the last frame is corruption like any other.
//! - After any error the log accepts no more appends, because a failed sync leaves unknown data on
//!   the disk.
//!
//! The replica opens the log. The node writes to it through the thread in [`writer`]. All file
//! operations go through [`disk`]. `docs/design/formats.md` has the byte maps of all files.
//!
//! Read the files in this order:
//!
//! 1. Write: `record` encodes frames, `sector` stores them in checksummed sectors, and `segment` is
//!    one file of sectors. `log` appends frames to segments, `spare` prepares the next segment, and
//!    [`writer`] runs the log on its own thread.
//! 2. Read: `recovery` reads the segments back, and returns the entries. `reader` reads old entries
//!    while the log is open, with the help of `frame_index`.
//! 3. [`snapshot`] stores the files that replace compacted entries. [`identity`] and [`mark`]
//!    protect the data directory. `scrubber` verifies all files while the member runs, and
//!    [`set_aside`] keeps corrupt files for the operator. `other_format` refuses directories of
//!    unknown formats.

// Skip this crate on Windows. Its compile errors would bury the explanation from the
// `compile_error!` in crates/support/tls/src/lib.rs.
#![cfg(unix)]
#![warn(clippy::disallowed_types)]

#[cfg(target_os = "linux")]
mod copy_on_write;
pub mod disk;
mod error;
mod frame_index;
pub mod identity;
pub mod locked_disk;
mod log;
pub mod mark;
mod other_format;
mod reader;
pub mod record;
mod recovery;
mod scrubber;
mod sector;
mod segment;
pub mod set_aside;
pub mod snapshot;
mod spare;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod writer;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};
use raftkv_cluster::{BOOTSTRAP, LogPosition, Member, MemberId};

use self::disk::Disk;
pub use self::error::Error;
pub use self::log::Wal;
pub use self::other_format::reject_other_format;
pub use self::reader::EntryReader;
pub use self::recovery::entries::Entries;
use self::recovery::replay::RecordReplay;
pub use self::scrubber::{ScrubError, Scrubber};
pub use self::segment::{SEGMENT_BYTES_MIN, frame_ranges};

/// The settings of a log.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory of the segments, `<data-dir>/wal`.
    pub dir: PathBuf,
    /// The size of new segments. Existing segments may have another size.
    pub segment_bytes: u64,
}

/// Changes that the node wants to make durable together.
#[derive(Debug, Clone, Default)]
pub struct Append {
    /// A number that increases with each append. [`writer::WalEvent::Persisted`] reports the number
    /// when the append is durable.
    pub number: u64,
    /// An installed snapshot, which is already durable. It replaces the whole log, and the entries
    /// of this append follow it.
    pub snapshot: Option<LogPosition>,
    /// Contiguous entries. The first one replaces the entry at its index and all later ones. Its
    /// index is at most one above the last entry of the log.
    pub entries: Vec<Entry>,
    pub hard_state: Option<HardState>,
    /// The random ID of each peer's data directory, by member ID. If a peer shows up with another
    /// ID, it has lost its disk.
    pub directory_ids: BTreeMap<MemberId, u64>,
}

impl Append {
    /// Returns the approximate size in the log.
    pub fn size_bytes(&self) -> u64 {
        let entries: usize = self.entries.iter().map(record::entry_bytes).sum();
        let state = self.hard_state.as_ref().map_or(0, |_| record::HARD_STATE_BYTES);
        let snapshot = self.snapshot.map_or(0, |_| record::COMPACTED_BYTES);
        (snapshot + entries + state + self.directory_ids.len() * record::DIRECTORY_ID_BYTES) as u64
    }
}

/// The content of a log when it was opened.
#[derive(Debug, Clone)]
pub struct Recovered {
    pub initial_members: Vec<Member>,
    /// The boot number of this process. It is durable and higher than all earlier ones.
    pub boot: u64,
    /// The last hard state. Its commit index covers all compacted entries, even if that commit
    /// index was not durable.
    pub hard_state: HardState,
    /// Contiguous entries. They begin after `compacted`, or else at index 2, because index 1 stands
    /// for the initial state.
    pub entries: Entries,
    /// The random ID of each peer's data directory, by member ID. If a peer shows up with another
    /// ID, it has lost its disk.
    pub directory_ids: BTreeMap<MemberId, u64>,
    /// The last entry that was compacted away or replaced by an installed snapshot.
    pub compacted: Option<LogPosition>,
    /// The length of the torn write discarded from the end of the log. It was never acknowledged.
    pub cut_bytes: u64,
    /// The number of segment files.
    pub segments: usize,
}

impl Recovered {
    /// Reads a log as [`Wal::open`] does, but without modifying any file. A log that is too damaged
    /// to open causes the same error here.
    pub fn read_needed(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, Error> {
        let (found, _) = recovery::recover_needed(&disk, dir)?;
        let last = found.active.header.id;
        let first = found.closed.front().map_or(last, |oldest| oldest.id);
        Ok(Recovered::new(found.replay, disk, dir, first..=last))
    }

    /// Reads the intact prefix of a log without modifying it. Also returns the corruption, if any.
    pub fn read(disk: Arc<dyn Disk>, dir: &Path) -> Result<(Self, Option<Error>), Error> {
        let ids = segment::ids(disk.as_ref(), dir)?;
        let (replay, corruption) = match recovery::recover(disk.as_ref(), dir) {
            Ok(whole) => (whole.replay, None),
            Err(corruption) => (recovery::read_until_corruption(disk.as_ref(), dir, &ids).0, Some(corruption)),
        };
        // Without segments, the range is empty.
        let first = ids.first().copied().unwrap_or(1);
        let last = ids.last().copied().unwrap_or(0);
        let recovered = Recovered { segments: ids.len(), ..Recovered::new(replay, disk, dir, first..=last) };
        Ok((recovered, corruption))
    }

    /// Like [`Recovered::read`], but returns only the entries after `snapshot`, and skips any
    /// corruption before them. Returns `None` if no intact entry follows the snapshot.
    pub fn read_after(disk: Arc<dyn Disk>, dir: &Path, snapshot: LogPosition) -> Result<Option<Self>, Error> {
        let ids = segment::ids(disk.as_ref(), dir)?;
        let mut remaining = &ids[..];
        while let (Some(&first), Some(&last)) = (remaining.first(), remaining.last()) {
            let (mut replay, later) = recovery::read_until_corruption(disk.as_ref(), dir, remaining);
            if replay.entries.last() > Some(snapshot.index) && replay.entries.continues(snapshot) {
                replay.entries.remove_up_to(snapshot.index);
                replay.base = Some(snapshot);
                return Ok(Some(Recovered { segments: ids.len(), ..Recovered::new(replay, disk, dir, first..=last) }));
            }
            remaining = later;
        }
        Ok(None)
    }

    /// Builds the result from `replay`, which has applied the records in `segments`.
    fn new(replay: RecordReplay, disk: Arc<dyn Disk>, dir: &Path, segments: RangeInclusive<u64>) -> Self {
        Recovered {
            boot: replay.boot,
            hard_state: replay.hard_state(),
            initial_members: replay.initial_members.unwrap_or_default(),
            compacted: replay.base.filter(|base| *base != BOOTSTRAP),
            entries: Entries::new(disk, dir, segments, replay.entries),
            directory_ids: replay.directory_ids,
            cut_bytes: 0,
            segments: 1,
        }
    }
}

/// Whether the disk has space for the next segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FreeSpace {
    Ok,
    /// The disk is full. The node rejects writes that may enlarge the state, until there is space
    /// again.
    Full,
}
