//! Replays the local log at startup.
//!
//! Entries known to be committed are applied before the node runs. Only the log tail stays in
//! memory, so startup needs no more memory than normal operation, however long the log is.
//!
//! For example, a member was killed with a snapshot at entry 100, entries up to 250 in its log, and
//! the commit index 240. The service restores the snapshot and applies entries 101 to 240. The node
//! continues with the last 10, which it must not apply before a leader commits them.

use raft::eraftpb::{Entry, EntryType, HardState};
use raftkv_channels::{Commit, Conflict};
use raftkv_cluster::settings::SharedSettings;
use raftkv_cluster::{BOOTSTRAP, ClusterId, LogPosition, Member, MemberId, PeerUrl};
use raftkv_wal::Recovered;
use raftkv_wal::record::entry_bytes;
use raftkv_wal::snapshot::{Meta, TermHashes};
use tokio::sync::watch;

use crate::commits::commit;
use crate::core::log_hash::extend_hash;
use crate::core::memory_log::entry_writes;
use crate::core::{Core, MemoryLog, Start};
use crate::formats::logged_change::{LoggedChange, members_with};
use crate::membership::members::Members;
use crate::reconfiguration::changes::AppliedChanges;
use crate::snapshots::retention::{Growth, LogRetention};
use crate::snapshots::{StartupSnapshot, metadata};
use crate::{Settings, SnapshotPolicy, Stopped};

/// The state of a log replay.
pub struct Replay {
    id: MemberId,
    members: Members,
    /// Membership changes applied after the snapshot, oldest first.
    applied_changes: AppliedChanges,
    /// A raft instance without a log, used only to apply membership changes to the snapshot.
    raft: Core,
    hard_state: HardState,
    snapshot: Meta,
    snapshot_bytes: u64,
    /// Index of the last entry compacted on disk.
    log_base: u64,
    /// The entries replayed so far. Only their tail stays in memory.
    kept: MemoryLog,
    /// The position of the last applied entry.
    applied: LogPosition,
    /// The hash of the log through that entry.
    applied_hash: u64,
    term_hashes: TermHashes,
    /// Log growth since the snapshot. Only applied writes count.
    log: Growth,
    pub policy: SnapshotPolicy,
}

impl Replay {
    /// Starts after the restored snapshot `meta`. `snapshot_bytes` is its file size, or 0 if it has
    /// no file.
    pub fn new(id: MemberId, recovered: &Recovered, meta: &Meta, snapshot_bytes: u64, policy: SnapshotPolicy) -> Self {
        let Recovered { hard_state, entries, directory_ids, compacted, .. } = recovered;
        let base = compacted.unwrap_or(BOOTSTRAP);
        let fresh = hard_state.term == 0 && entries.is_empty() && base == BOOTSTRAP;
        let mut hard_state = hard_state.clone();
        // A snapshot covers only committed entries, and the stored commit index may be older.
        hard_state.commit = hard_state.commit.max(meta.index);
        // This core never ticks or sends, so its timing and its limits do not matter.
        let raft = Core::new(Start {
            id,
            log: MemoryLog::new(meta.position(), Vec::new()),
            applied: metadata(meta),
            hard_state: HardState::default(),
            election_ticks: 10,
            seed: 0,
            message_bytes_max: 0,
        });
        Replay {
            id,
            members: Members::new(id, meta, directory_ids.clone(), fresh),
            applied_changes: AppliedChanges::default(),
            raft,
            hard_state,
            snapshot: meta.clone(),
            snapshot_bytes,
            log_base: base.index,
            kept: MemoryLog::new(base, Vec::new()),
            applied: meta.position(),
            applied_hash: meta.log_hash,
            term_hashes: meta.term_hashes.clone(),
            log: Growth::default(),
            policy,
        }
    }

    /// Whether the data directory has never participated in a cluster.
    pub fn is_fresh(&self) -> bool {
        self.members.vote_guard.is_fresh()
    }

    /// Whether the applied entries do not list this member yet.
    pub fn is_joining(&self) -> bool {
        self.members.is_joining()
    }

    /// Replays the next entry. Returns the commit to apply, or `None` if the entry is covered by
    /// the snapshot or not known to be committed.
    ///
    /// # Errors
    ///
    /// Fails if a newer version wrote the entry.
    pub fn take<A>(&mut self, entry: Entry) -> Result<Option<Commit<A>>, Stopped> {
        self.keep(entry.clone());
        if entry.index <= self.snapshot.index {
            return Ok(None);
        }
        self.log.bytes += entry_bytes(&entry) as u64;
        if entry.index > self.hard_state.commit {
            return Ok(None);
        }

        self.applied = LogPosition { term: entry.term, index: entry.index };
        self.applied_hash = extend_hash(self.applied_hash, &entry);
        self.term_hashes.record(&entry, || self.applied_hash);
        self.log.writes += entry_writes(&entry);
        if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
            self.apply_change(&entry);
        }
        // No client waits for a replayed write.
        let commit = commit(entry, &mut self.members, |_| None)?;
        Ok(Some(commit))
    }

    /// Applies a membership change. Like the running node, it skips an invalid change.
    fn apply_change(&mut self, entry: &Entry) {
        let Some(change) = self.raft.apply_change(&entry.data) else { return };
        let Some(logged) = LoggedChange::of(&change) else { return };
        self.members.apply(&logged.change, self.raft.configuration());
        self.applied_changes.record(&logged);
    }

    /// Keeps an entry in memory, and drops the committed ones before the tail.
    fn keep(&mut self, entry: Entry) {
        self.kept.extend([entry]);
        self.kept.shrink(self.hard_state.commit, self.policy.tail_bytes());
        self.kept.free_dropped();
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied.index
    }

    /// Returns the metadata for a snapshot of the current state.
    pub fn meta(&self) -> Meta {
        let meta = self.members.meta(self.applied, self.applied_hash, self.raft.configuration());
        Meta { term_hashes: self.term_hashes.clone(), ..meta }
    }

    /// Returns the cluster ID, if this member knows it yet.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.members.cluster_id()
    }

    /// Returns a receiver for the voters' settings, which the node will keep current.
    pub fn watch_settings(&self) -> watch::Receiver<SharedSettings> {
        self.members.watch_settings()
    }

    /// Sets the URLs at which this process listens.
    ///
    /// # Errors
    ///
    /// Fails if this member's peers could not reach these URLs.
    pub fn advertise(&mut self, urls: &[PeerUrl]) -> Result<(), Conflict> {
        self.members.advertise(urls)
    }

    /// Returns the members to connect to at startup, including those added or moved by entries that
    /// may not be committed yet.
    pub fn members_in_log(&self) -> Vec<Member> {
        let unapplied = (self.applied.index + 1..=self.kept.last()).filter_map(|index| self.kept.entry(index));
        members_with(self.members.addresses(), unapplied)
    }

    /// Returns the members from before a restore or a recovery.
    pub fn former_members(&self) -> &[Member] {
        &self.members.former_members
    }

    /// Returns the node's initial state. Call it after the last entry.
    pub(crate) fn finish(self, settings: &Settings) -> Replayed {
        let applied = self.meta();
        let mut core = Core::new(Start {
            id: self.id,
            log: self.kept,
            applied: metadata(&applied),
            hard_state: self.hard_state,
            election_ticks: settings.election_ticks,
            seed: settings.seed,
            message_bytes_max: settings.message_bytes_max,
        });
        core.set_hashes(&applied);
        let retention = LogRetention::new(self.policy, self.snapshot.index, self.snapshot_bytes);
        let origin =
            StartupSnapshot { retention, newest: self.snapshot.position(), log: self.log, log_base: self.log_base };
        let Replay { members, applied_changes, .. } = self;
        Replayed { core, members, applied_changes, applied: self.applied.index, origin }
    }
}

/// The state that a node resumes from.
pub(crate) struct Replayed {
    pub core: Core,
    pub members: Members,
    /// Membership changes applied after the snapshot, oldest first.
    pub applied_changes: AppliedChanges,
    /// Index of the last applied entry.
    pub applied: u64,
    pub origin: StartupSnapshot,
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use proptest::prelude::*;
    use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
    use raftkv_channels::{ClusterChange, Payload, RequestId};
    use raftkv_cluster::Process;
    use raftkv_wal::testing::MemoryDisk;
    use raftkv_wal::{Append, Options, Wal};

    use super::*;
    use crate::core::Effects;
    use crate::formats::notice::Notice;

    const ID: u64 = 1;

    fn member(id: u64) -> Member {
        Member { id: MemberId(id), urls: vec![PeerUrl::parse(&format!("http://a:{id}")).unwrap()] }
    }

    fn policy(memory_bytes: u64) -> SnapshotPolicy {
        SnapshotPolicy { log_bytes: 8 * memory_bytes, ..SnapshotPolicy::default() }
    }

    fn change(kind: ConfChangeType, id: u64, change: ClusterChange, index: u64) -> Entry {
        let logged = LoggedChange { request: RequestId { node: MemberId(2), boot: 2, counter: index }, change };
        let mut single = ConfChangeSingle { node_id: id, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        let context = serde_json::to_vec(&logged).unwrap().into();
        let change = ConfChangeV2 { changes: vec![single].into(), context, ..ConfChangeV2::default() };
        let data = protobuf::Message::write_to_bytes(&change).unwrap().into();
        let mut entry = Entry { data, ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry
    }

    /// Returns an entry of the given kind. Some membership changes are invalid or malformed.
    fn entry(kind: u8, number: u64, index: u64) -> Entry {
        let request = RequestId { node: MemberId(2), boot: 2, counter: index };
        let id = 1 + number % 5;
        let mut entry = match kind {
            0 => Entry::default(),
            1 => {
                let process = Process { directory_id: number % 2, boot: number % 7, ..Process::default() };
                Entry { data: Notice::Member { id: MemberId(id), process }.to_bytes().into(), ..Entry::default() }
            }
            2 => change(ConfChangeType::AddLearnerNode, id, ClusterChange::Add(member(id)), index),
            3 => change(ConfChangeType::AddNode, id, ClusterChange::Promote(MemberId(id)), index),
            4 => change(ConfChangeType::RemoveNode, id, ClusterChange::Remove(MemberId(id)), index),
            5 => {
                let mut entry = Entry { data: vec![0xff; 3].into(), ..Entry::default() };
                entry.set_entry_type(EntryType::EntryConfChangeV2);
                entry
            }
            6 => {
                let write =
                    |nth: u64| (RequestId { node: MemberId(2 + nth), ..request }, vec![kind; nth as usize].into());
                let writes: Vec<_> = (0..2 + number % 3).map(write).collect();
                let (context, data) = Payload::pack(Default::default(), &writes).remove(0).into_entry();
                Entry { context, data, ..Entry::default() }
            }
            _ => {
                let (context, data) = Payload::one(request, vec![kind; number as usize % 60].into()).into_entry();
                Entry { context, data, ..Entry::default() }
            }
        };
        entry.index = index;
        entry.term = 1 + index / 7;
        entry
    }

    /// Returns a recovered log with these entries, compacted up to `base`.
    fn recovered(entries: &[Entry], commit: u64, base: u64) -> Recovered {
        let disk = Arc::new(MemoryDisk::new());
        let options = Options { dir: Path::new("/data/wal").into(), segment_bytes: 8 << 10 };
        let initial_members = [member(1), member(2), member(3)];
        let (mut wal, _) = Wal::create(disk.clone(), &options, &initial_members, 1, Arc::default()).unwrap();
        let term = entries.last().map_or(1, |last| last.term);
        let hard_state = HardState { term, vote: 1, commit, ..HardState::default() };
        let append = Append { entries: entries.to_vec(), hard_state: Some(hard_state), ..Append::default() };
        wal.append(&[append]).unwrap();
        if let Some(last) = entries.iter().find(|entry| entry.index == base) {
            wal.compact(LogPosition { index: base, term: last.term }).unwrap();
        }
        Wal::open(disk, &options, 2, Arc::default()).unwrap().1
    }

    /// The reference replay: gives raft the whole log and applies what it reports as committed.
    fn by_raft(recovered: &Recovered, entries: Vec<Entry>, meta: &Meta) -> (Vec<String>, Meta) {
        let mut core = Core::new(Start {
            // No entry removes this ID. Unlike a replay, a core stops before its own removal.
            id: MemberId(9),
            log: MemoryLog::new(BOOTSTRAP, entries),
            applied: metadata(meta),
            hard_state: recovered.hard_state.clone(),
            election_ticks: 10,
            seed: 0,
            message_bytes_max: 1 << 20,
        });
        let mut members = Members::new(MemberId(ID), meta, recovered.directory_ids.clone(), false);
        let Effects { committed, changes, .. } = core.handle_ready();
        let mut commits = Vec::new();
        let mut changes = changes.into_iter().peekable();
        let mut position = meta.position();
        for entry in committed {
            // As in the node, each change is applied with the final voters of the whole iteration.
            if let Some((_, change)) = changes.next_if(|(index, _)| *index == entry.index)
                && let Some(logged) = LoggedChange::of(&change)
            {
                members.apply(&logged.change, core.configuration());
            }
            position = LogPosition { term: entry.term, index: entry.index };
            commits.push(format!("{:?}", commit::<()>(entry, &mut members, |_| None).unwrap()));
        }
        (commits, members.meta(position, 0, core.configuration()))
    }

    /// Skipping an entry that another version applies would make the replicas diverge.
    #[test]
    fn unknown_entry_kind_fails_startup() {
        for context in [1, 23, 28, 57, 28 * 513] {
            let newer = Entry { index: 2, term: 1, context: vec![0; context].into(), ..Entry::default() };
            let bootstrap = Meta::bootstrap(&[member(1)]);
            let mut replay =
                Replay::new(MemberId(ID), &recovered(&[entry(0, 0, 2)], 2, 1), &bootstrap, 0, policy(1000));
            let taken: Result<Option<Commit<()>>, Stopped> = replay.take(newer);
            assert!(matches!(taken, Err(Stopped::NewerEntry { index: 2 })), "{context} bytes of context");
        }
    }

    #[test]
    fn directory_is_fresh_without_term_and_entries() {
        let bootstrap = Meta::bootstrap(&[member(1), member(2), member(3)]);
        for (term, last, base, is_fresh) in [(0, 1, 1, true), (1, 1, 1, false), (0, 2, 1, false), (0, 2, 2, false)] {
            let entries: Vec<Entry> = (2..=last).map(|index| entry(0, 0, index)).collect();
            let mut recovered = recovered(&entries, last, base);
            recovered.hard_state.term = term;
            let replay = Replay::new(MemberId(ID), &recovered, &bootstrap, 0, policy(1000));
            assert_eq!(replay.is_fresh(), is_fresh, "term {term}, log from {base} to {last}");
        }
    }

    /// Member 4 replays a log that adds it, then member 5. A malformed change and the removal of
    /// member 2 are not committed.
    #[test]
    fn uncommitted_addition_only_provides_address() {
        let cluster_id = ClusterId::new(7);
        let meta = Meta { cluster_id, ..Meta::bootstrap(&[member(1), member(2), member(3)]) };
        let entries = [entry(2, 3, 2), entry(2, 4, 3), entry(5, 0, 4), entry(4, 1, 5)];
        for (commit, is_joining) in [(1, true), (2, false)] {
            let mut replay = Replay::new(MemberId(4), &recovered(&entries, commit, 1), &meta, 0, policy(1000));
            for entry in &entries {
                replay.take::<()>(entry.clone()).unwrap();
            }
            assert_eq!((replay.is_joining(), replay.cluster_id()), (is_joining, cluster_id));
            assert_eq!(replay.members_in_log(), [1, 2, 3, 4, 5].map(member));
        }
    }

    #[test]
    fn change_of_raft_legacy_type_fails_startup() {
        let bootstrap = Meta::bootstrap(&[member(1)]);
        let mut replay = Replay::new(MemberId(ID), &recovered(&[entry(0, 0, 2)], 2, 1), &bootstrap, 0, policy(1000));
        let legacy = Entry { entry_type: EntryType::EntryConfChange, ..entry(0, 0, 2) };
        assert!(matches!(replay.take::<()>(legacy), Err(Stopped::NewerEntry { index: 2 })));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        /// Replay yields the same commits and membership as raft would, and raft resumes from the
        /// log tail as it would from the whole log.
        #[test]
        fn replay_matches_raft(
            kinds in prop::collection::vec((0..12u8, any::<u64>()), 0..40),
            [snapshot, commit, base] in any::<[u64; 3]>(),
            memory in 0..3000u64,
        ) {
            let entries: Vec<Entry> =
                (2..).zip(&kinds).map(|(index, (kind, number))| entry(*kind, *number, index)).collect();
            let last = 1 + entries.len() as u64;
            let commit = 1 + commit % last;
            let covered = 1 + snapshot % commit;
            let bootstrap = Meta::bootstrap(&[member(1), member(2), member(3)]);
            let before = recovered(&entries, covered, 1);
            let meta = by_raft(&before, entries.clone(), &bootstrap).1;
            prop_assert_eq!(meta.index, covered);

            // The log on disk begins anywhere up to the snapshot.
            let base = 1 + base % covered;
            let recovered = recovered(&entries, commit, base);
            let mut replay = Replay::new(MemberId(ID), &recovered, &meta, 0, policy(memory));
            let mut commits = Vec::new();
            for entry in recovered.entries.read() {
                let commit: Option<Commit<()>> = replay.take(entry.unwrap()).unwrap();
                commits.extend(commit.map(|commit| format!("{commit:?}")));
            }
            let (expected, members) = by_raft(&recovered, entries.clone(), &meta);
            prop_assert_eq!(commits, expected);
            let configuration = replay.raft.configuration().clone();
            let after = || entries.iter().filter(|entry| entry.index > meta.index);
            let (mut log_hash, mut term_hashes) = (meta.log_hash, TermHashes::default());
            for entry in after().filter(|entry| entry.index <= commit) {
                log_hash = extend_hash(log_hash, entry);
                term_hashes.record(entry, || log_hash);
            }
            let expected = Meta { log_hash, term_hashes, ..members };
            prop_assert_eq!((replay.applied(), &replay.meta()), (commit, &expected));
            let bytes = after().map(|entry| entry_bytes(entry) as u64).sum();
            let writes = after().filter(|entry| entry.index <= commit).map(entry_writes).sum();
            prop_assert_eq!(replay.log, Growth { writes, bytes }, "the log after the snapshot");

            let start = replay.kept.start();
            let tail_bytes = replay.kept.memory_bytes_between(start.index, commit);
            prop_assert!(start.index <= commit && tail_bytes <= memory, "{tail_bytes} bytes kept after {start:?}");
            let settings = Settings {
                id: MemberId(ID),
                bootstrap_hash: 1,
                process: Process::default(),
                tick: std::time::Duration::from_millis(100),
                election_ticks: 10,
                seed: 0,
                request_timeout: std::time::Duration::from_secs(5),
                reserve_bytes: 0,
                is_last_resort: false,
                is_temporary: false,
                verify_interval: std::time::Duration::from_secs(1800),
                message_bytes_max: 1 << 20,
            };
            let Replayed { mut core, applied, origin, .. } = replay.finish(&settings);
            prop_assert_eq!((applied, core.memory_start(), core.log_start().index), (commit, start, base));
            for entry in entries.iter().filter(|entry| entry.index >= base) {
                prop_assert_eq!(core.term_at(entry.index), Some(entry.term));
            }
            prop_assert_eq!((core.log_hash(commit), core.term_hashes()), (Some(log_hash), &expected.term_hashes));
            prop_assert_eq!((origin.log_base, origin.retention.index()), (base, meta.index));
            let status = core.status();
            prop_assert_eq!((status.commit, status.last, core.configuration()), (commit, last, &configuration));
            prop_assert!(core.handle_ready().committed.is_empty(), "all of it went to the service before");
            prop_assert_eq!(core.term_at(last), entries.last().map(|entry| entry.term).or(Some(1)));
        }
    }
}
