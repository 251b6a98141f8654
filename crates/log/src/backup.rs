//! A copy of the whole state in one file, from which a new cluster can start.
//!
//! The file has the format of a snapshot. `docs/design/formats.md` describes it.

use std::fmt;
use std::io::Write;
use std::sync::Arc;

use raftkv_base::blocking;
use raftkv_channels::state_checks::StateChecks;
use raftkv_channels::{StateCopy, WriteSnapshot};
use raftkv_cluster::LogPosition;
use raftkv_wal as wal;
use raftkv_wal::snapshot;
use raftkv_wal::snapshot::Meta;

use crate::seen::SeenRequests;

/// The state at one log position. It holds on to memory until it is written or dropped.
pub struct Backup {
    meta: Meta,
    write_data: WriteSnapshot,
    checks: Arc<StateChecks>,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("meta", &self.meta).finish_non_exhaustive()
    }
}

impl Backup {
    pub(super) fn new(copy: StateCopy, write_data: WriteSnapshot, checks: Arc<StateChecks>) -> Self {
        let StateCopy { position: LogPosition { index, term }, cluster_id, command_format, members, .. } = copy;
        let meta = Meta { index, term, cluster_id, command_format, ..Meta::bootstrap(&members) };
        Backup { meta, write_data, checks }
    }

    /// Replaces the content of the backup, for example to omit data that a restore does not need.
    ///
    /// `write` must write the state after the entry at `index`, which must not be newer than this
    /// backup.
    #[must_use]
    pub fn with_state(self, index: u64, write: WriteSnapshot) -> Self {
        let write = self.checks.clone().observe(write);
        // A snapshot begins with the IDs of recent requests, for deduplication. A restore discards
        // these IDs, so write an empty set.
        let write_data = move |out: &mut dyn Write| {
            SeenRequests::default().write(out)?;
            write(out)
        };
        Backup { meta: Meta { index, ..self.meta }, write_data: Box::new(write_data), ..self }
    }

    /// Writes a file for [`offline::restore`](crate::offline::restore). This blocks.
    ///
    /// # Errors
    ///
    /// Fails if writing to `out` fails, or if the state machine or the system's random number
    /// generator returns an error.
    pub fn write(self, out: &mut dyn Write) -> Result<(), wal::Error> {
        // The simulation uses a fixed salt for the file. The checksum of a scheduled backup goes
        // into the log, so a random salt would make simulation runs nondeterministic.
        let salt = if blocking::is_in_place() { 1 } else { getrandom::u64().map_err(wal::Error::Random)? };
        snapshot::send(&self.meta, salt, out, self.write_data)
    }
}
