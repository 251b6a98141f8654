//! Prints the members' logs as the figures of the Raft paper do: a row for each member, a column for
//! each index, and the term of an entry in each cell.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};
use raftkv_cluster::BOOTSTRAP;
use raftkv_log::offline::EntryContent;
use raftkv_log::status::RaftRole;
use raftkv_store::command::{Command, Envelope};
use raftkv_wal as wal;
use raftkv_wal::Recovered;

use crate::script_runner::commands::without_padding;
use crate::world::host::Host;

/// What a running member has only in memory.
pub struct Volatile {
    pub role: RaftRole,
    pub commit: u64,
    pub voters: Vec<u64>,
}

/// What a member has on its disk.
#[derive(Clone, Default, PartialEq)]
pub struct Stored {
    pub term: u64,
    pub vote: u64,
    /// The term and the content of each entry, by index.
    pub entries: BTreeMap<u64, (u64, String)>,
    /// The index of the entry that makes this member a voter.
    pub promotion: Option<u64>,
}

impl Stored {
    pub fn read(host: &Host) -> Result<Self, wal::Error> {
        if host.disk.used_bytes() == 0 {
            return Ok(Stored::default());
        }
        // A copy, because faults are scheduled by the number of operations on a disk.
        let (recovered, _corruption) = Recovered::read(Arc::new(host.disk.fork()), Path::new("/data/wal"))?;
        let (base, content) = recovered.compacted.map_or((BOOTSTRAP, "initial members"), |last| (last, "snapshot"));
        let mut entries = BTreeMap::from([(base.index, (base.term, content.to_owned()))]);
        let mut promotion = None;
        for entry in recovered.entries.read() {
            let entry = entry?;
            entries.insert(entry.index, (entry.term, describe(&entry)));
            let promotes =
                |change: &ConfChangeSingle| change.change_type == ConfChangeType::AddNode && change.node_id == host.id;
            if membership_changes(&entry).iter().any(promotes) {
                promotion = Some(entry.index);
            }
        }
        Ok(Stored { term: recovered.hard_state.term, vote: recovered.hard_state.vote, entries, promotion })
    }
}

/// One member.
pub struct Row {
    id: u64,
    role: &'static str,
    commit: Option<u64>,
    stored: Stored,
}

impl Row {
    pub fn read(host: &Host, volatile: Option<&Volatile>) -> Result<Self, wal::Error> {
        let role = match (&host.process, volatile.map(|volatile| volatile.role)) {
            (Some(process), None) if process.gate.is_frozen() => "frozen",
            (_, None) => "down",
            (Some(process), Some(RaftRole::Candidate)) if process.raft_role == StateRole::PreCandidate => "pre-vote",
            (_, Some(RaftRole::Candidate)) => "candidate",
            (_, Some(RaftRole::Leader)) => "leader",
            (_, Some(RaftRole::Follower)) => "follower",
            (_, Some(RaftRole::Learner)) => "learner",
        };
        let commit = volatile.map(|volatile| volatile.commit);
        Ok(Row { id: host.id, role, commit, stored: Stored::read(host)? })
    }
}

/// Returns the lines of the table, with the columns from index `first` on.
pub fn table(rows: &[Row], first: u64) -> Vec<String> {
    let last = rows.iter().filter_map(|row| row.stored.entries.keys().last().copied()).max().unwrap_or(0);
    let width = last.to_string().len().max(2) + 1;
    let indexes: String = (first..=last).map(|index| format!("{index:>width$}")).collect();
    let mut lines = vec![format!("member  role       term  vote  commit  index{indexes}")];
    for Row { id, role, commit, stored } in rows {
        let [term, vote, commit] = [stored.term, stored.vote, commit.unwrap_or(0)]
            .map(|number| if number == 0 { "-".to_owned() } else { number.to_string() });
        let mut line = format!("{id:>6}  {role:<9}  {term:>4}  {vote:>4}  {commit:>6}      |");
        for index in first..=last {
            let term = stored.entries.get(&index).map_or(String::new(), |(term, _)| term.to_string());
            line += &format!("{term:>width$}");
        }
        lines.push(line.trim_end().to_owned());
    }
    lines
}

/// Returns a line with the content of each distinct entry from index `first` on.
pub fn contents(rows: &[Row], first: u64) -> Vec<String> {
    let mut entries = Vec::from_iter(rows.iter().flat_map(|row| row.stored.entries.range(first..)));
    entries.sort();
    entries.dedup();
    entries.into_iter().map(|(index, (term, content))| format!("{index:>4}@{term}  {content}")).collect()
}

fn membership_changes(entry: &Entry) -> Vec<ConfChangeSingle> {
    if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
        return Vec::new();
    }
    ConfChangeV2::parse_from_bytes(&entry.data).expect("a leader has encoded the change").changes.into()
}

fn describe(entry: &Entry) -> String {
    match EntryContent::of(entry) {
        EntryContent::Empty => "no-op".to_owned(),
        EntryContent::Commands(writes) => Vec::from_iter(writes.iter().map(|write| describe_write(write))).join(", "),
        EntryContent::Internal(description) => description,
    }
}

fn describe_write(command: &[u8]) -> String {
    if let Ok(envelope) = Envelope::decode(command)
        && let [Command::Put { key, value }] = envelope.commands[..]
    {
        return format!("{} = {}", String::from_utf8_lossy(key), without_padding(Some(value)));
    }
    "a command other than put".to_owned()
}
