//! A copy of the whole state in one file, from which a new cluster can start.
//!
//! The file has the format of a snapshot. `docs/design/formats.md` describes it.

use std::io::Write;

use crate::channel::{StateCopy, WriteSnapshot};
use crate::wal;
use crate::wal::snapshot::{self, Meta};

/// The state at one place in the log. It takes memory while clients write.
pub struct Backup {
    meta: Meta,
    image: WriteSnapshot,
}

impl Backup {
    pub(super) fn new(copy: StateCopy, image: WriteSnapshot) -> Self {
        let StateCopy { index, term, cluster_id, command_format, members, .. } = copy;
        let voters = members.iter().map(|member| member.id).collect();
        let meta = Meta {
            index,
            term,
            cluster_id,
            command_format,
            voters,
            initial_members: members.clone(),
            members,
            ..Meta::default()
        };
        Backup { meta, image }
    }

    /// Writes the file. This blocks.
    pub fn write(self, out: &mut dyn Write) -> Result<(), wal::Error> {
        snapshot::send(&self.meta, getrandom::u64().map_err(wal::Error::Random)?, out, self.image)
    }
}
