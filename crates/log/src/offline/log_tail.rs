//! Reads the last entries of a log from its files, to show them to a person.

use std::path::Path;
use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};
use raftkv_channels::Payload;
use raftkv_cluster::{BOOTSTRAP, LogPosition, MemberId};
use raftkv_node::formats::notice::Notice;
use raftkv_wal as wal;
use raftkv_wal::Recovered;
use raftkv_wal::disk::RealDisk;
use raftkv_wal::identity::LOG_DIR;

/// The end of a member's log, and its vote.
#[derive(Debug)]
pub struct LogTail {
    /// The member's current term.
    pub term: u64,
    /// The member for which it has voted in that term.
    pub vote: Option<MemberId>,
    /// The last entries, oldest first.
    pub entries: Vec<(LogPosition, EntryContent)>,
}

/// What a log entry holds.
#[derive(Debug)]
pub enum EntryContent {
    /// Nothing. A new leader appends such an entry.
    Empty,
    /// Commands for the state machine.
    Commands(Vec<Vec<u8>>),
    /// A description of an entry that is not for the state machine, such as a membership change.
    Internal(String),
}

impl LogTail {
    /// Scans the log of a data directory, and returns up to `entries_max` entries from its end.
    ///
    /// The member may be running. An append in progress then looks like corruption, and the result
    /// ends before it.
    ///
    /// # Errors
    ///
    /// Fails on a disk error, or if the member compacts its log meanwhile.
    pub fn read(data_dir: &Path, entries_max: u64) -> Result<Self, wal::Error> {
        let (log, failure) = Recovered::read(Arc::new(RealDisk), &data_dir.join(LOG_DIR))?;
        if let Some(error @ wal::Error::Disk(_)) = failure {
            return Err(error);
        }
        let last_skipped = log.entries.last().unwrap_or(BOOTSTRAP.index).saturating_sub(entries_max);
        let mut entries = Vec::new();
        if log.compacted.is_none() && BOOTSTRAP.index > last_skipped {
            entries.push((BOOTSTRAP, EntryContent::Internal("initial members".to_owned())));
        }
        for entry in log.entries.read() {
            let entry = entry?;
            if entry.index > last_skipped {
                entries.push((LogPosition { term: entry.term, index: entry.index }, EntryContent::of(&entry)));
            }
        }
        let vote = MemberId::from_optional(log.hard_state.vote);
        Ok(LogTail { term: log.hard_state.term, vote, entries })
    }
}

impl EntryContent {
    /// Decodes an entry. It is public for the simulation, which has no real files.
    #[doc(hidden)]
    pub fn of(entry: &Entry) -> Self {
        Self::decode(entry).unwrap_or_else(|| EntryContent::Internal("an entry of an unknown format".to_owned()))
    }

    fn decode(entry: &Entry) -> Option<Self> {
        if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
            let change = ConfChangeV2::parse_from_bytes(&entry.data).ok()?;
            let steps = Vec::from_iter(change.changes.iter().map(describe_change));
            return Some(EntryContent::Internal(steps.join(", ")));
        }
        if !entry.context.is_empty() {
            let payload = Payload::read(entry.context.clone(), entry.data.clone())?;
            return Some(EntryContent::Commands(payload.iter().map(|(_, command)| command.to_vec()).collect()));
        }
        let description = match Notice::read(entry).ok()? {
            None => return Some(EntryContent::Empty),
            Some(Notice::Bootstrap { .. }) => "cluster ID".to_owned(),
            Some(Notice::Member { id, .. }) => format!("profile of member {id}"),
            Some(Notice::DiskCheck) => "disk check".to_owned(),
        };
        Some(EntryContent::Internal(description))
    }
}

fn describe_change(change: &ConfChangeSingle) -> String {
    match change.get_change_type() {
        ConfChangeType::AddLearnerNode => format!("add {} as a learner", change.node_id),
        ConfChangeType::AddNode => format!("make {} a voter", change.node_id),
        ConfChangeType::RemoveNode => format!("remove {}", change.node_id),
    }
}
