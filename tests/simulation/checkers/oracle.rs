//! Checks the guarantees of raft and of the server during a run. The first violation ends the run.
//!
//! The oracle sees the messages that leave the nodes, the entries that they publish as committed,
//! the state after each batch, and the responses to clients. It ignores state that a node keeps to
//! itself.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry, EntryType, Message, MessageType, SnapshotMetadata};
use raftkv_base::rare_paths::count_reached;
use raftkv_channels::Commit;
use raftkv_cluster::{BOOTSTRAP, ClusterId, LogPosition, Process};
use raftkv_store::state::{CommandResult, Page, State};
use raftkv_store::{Block, Event, Header, KeyRange, Query, WatchPosition};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::checkers::automation::Automation;
use crate::checkers::expected_state::ExpectedState;
use crate::models;
use crate::models::auth::AuthModel;
#[cfg(feature = "backups")]
use crate::models::entry_history::EntryHistory;
use crate::models::store::StoreModel;

#[derive(Default)]
pub struct Oracle {
    failure: Option<String>,
    /// Tells the processes to stop after a failure.
    pub failed: Arc<AtomicBool>,
    /// The cluster ID, from the first member that learned it.
    pub cluster_id: Option<ClusterId>,
    /// Index of the snapshot that the cluster was bootstrapped or restored from.
    base: u64,
    /// The acknowledged keys that no client changes again, in order.
    pub permanent_keys: Vec<String>,
    /// The directory that has counted toward a quorum under each member ID.
    directories: BTreeMap<u64, u64>,
    /// The vote of each member in each term. A vote must survive every crash.
    votes: BTreeMap<Ballot, u64>,
    leaders: BTreeMap<u64, u64>,
    /// The campaigns that a leadership transfer has started.
    transfers: BTreeSet<Ballot>,
    /// Every entry that a leader ever sent, by index and term.
    entries: BTreeMap<LogPosition, Sent>,
    /// The committed entries after `base`.
    committed: Vec<Committed>,
    /// The next index that each host has to publish.
    next: BTreeMap<u64, u64>,
    /// The state hashes at each index.
    hashes: BTreeMap<u64, StateHashes>,
    expected: ExpectedState,
    /// Scripts and supervised hosts change the members in ways that this model does not know.
    pub automation: Option<Automation>,
    /// The highest index of a write that was acknowledged.
    acknowledged_index: u64,
    /// The writes of each value.
    writes: BTreeMap<Bytes, Writes>,
    /// Membership changes that a leader sent, by index and term.
    changes: BTreeMap<LogPosition, ConfChangeV2>,
    /// The entries that a leader sent with a member's profile, and the ID of that member.
    profiles: BTreeMap<LogPosition, u64>,
    voters: BTreeSet<u64>,
    /// Index of the entry that set the current voters.
    voters_since: u64,
    removed: BTreeSet<u64>,
    members: BTreeSet<u64>,
    /// Indices of the membership changes that took effect.
    changed: BTreeSet<u64>,
    /// IDs whose addition, or removal, was definitely rejected.
    rejected: BTreeSet<u64>,
    stays: BTreeSet<u64>,
}

#[derive(Clone, Copy, PartialEq)]
struct Sent {
    hash: u64,
    /// Term of the entry before it.
    before: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Ballot {
    voter: u64,
    term: u64,
}

#[derive(Clone, Copy, PartialEq)]
struct StateHashes {
    content: u64,
    log: u64,
}

struct Committed {
    term: u64,
    /// The lowest term in which a node knew that the entry is committed.
    known_in: u64,
    hash: u64,
    revision: u64,
    writes: u64,
    /// The total size of the commands.
    bytes: u64,
}

/// What is known about the writes of one value. A client may write the same value again.
#[derive(Default)]
struct Writes {
    sent: usize,
    /// Writes whose clients were told that they will never be applied.
    rejected: usize,
    applied: Vec<Header>,
    acknowledged: Vec<Header>,
}

impl Oracle {
    pub fn new() -> Self {
        Oracle { base: BOOTSTRAP.index, ..Oracle::default() }
    }

    /// Forgets the old cluster, and checks a new one that starts from `state` with these keys.
    pub fn restored(&mut self, cluster_id: ClusterId, state: &State, permanent_keys: Vec<String>) {
        *self = Oracle {
            failure: self.failure.take(),
            failed: self.failed.clone(),
            cluster_id: Some(cluster_id),
            base: state.applied(),
            permanent_keys,
            expected: ExpectedState::restored(state),
            ..Oracle::new()
        };
    }

    pub fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why);
        self.failed.store(true, Ordering::Relaxed);
    }

    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Sets the initial members.
    pub fn bootstrapped(&mut self, voters: impl Iterator<Item = u64>) {
        self.voters = voters.collect();
        self.members = self.voters.clone();
    }

    /// Returns the voters as of the last entry known to be committed.
    pub fn voters(&self) -> &BTreeSet<u64> {
        &self.voters
    }

    /// Returns whether this host knows the current voters. Otherwise it may need the vote of a
    /// removed member to learn about them.
    pub fn knows_voters(&self, host: u64) -> bool {
        self.next.get(&host).is_some_and(|next| *next > self.voters_since)
    }

    /// Returns the number of entries known to be committed.
    pub fn commits(&self) -> usize {
        self.committed.len()
    }

    /// Returns the number of writes that are committed after an entry.
    pub fn writes_after(&self, index: u64) -> u64 {
        self.committed.iter().skip(index.saturating_sub(self.base) as usize).map(|entry| entry.writes).sum()
    }

    /// Returns the size of the commands that were committed after this index.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.committed.iter().skip(index.saturating_sub(self.base) as usize).map(|entry| entry.bytes).sum()
    }

    /// Returns whether a member has led in the term of this committed entry, or in a later term.
    pub fn has_led_since(&self, member: u64, index: u64) -> bool {
        let term = self.committed[(index - self.base - 1) as usize].term;
        self.leaders.range(term..).any(|(_, leader)| *leader == member)
    }

    /// Returns whether the leader of this term was elected through a leadership transfer.
    pub fn began_with_transfer(&self, term: u64) -> bool {
        self.leaders.get(&term).is_some_and(|&voter| self.transfers.contains(&Ballot { voter, term }))
    }

    pub fn elections(&self) -> usize {
        self.leaders.len()
    }

    /// Fails the run unless a condition holds.
    pub fn expect(&mut self, holds: bool, why: impl FnOnce() -> String) {
        if !holds {
            self.fail(why());
        }
    }

    /// Shows a committed entry to the model of the automation, with the current voters.
    fn check_automation(
        &mut self,
        index: u64,
        check: impl FnOnce(&mut Automation, &BTreeSet<u64>) -> Result<(), String>,
    ) {
        if let Some(automation) = &mut self.automation
            && let Err(why) = check(automation, &self.voters)
        {
            self.fail(format!("entry {index}: {why}"));
        }
    }

    /// Checks that only one cluster exists. A member learns the ID before it serves.
    pub fn identified(&mut self, host: u64, cluster_id: ClusterId) {
        let first = *self.cluster_id.get_or_insert(cluster_id);
        self.expect(first == cluster_id, || {
            format!("host {host} has cluster ID {cluster_id}, and others have {first}")
        });
    }

    /// Checks that only one directory votes or acknowledges entries under each member ID.
    pub fn sent_by_directory(&mut self, directory_id: u64, message: &Message) {
        use MessageType::{MsgAppendResponse, MsgRequestVote, MsgRequestVoteResponse};
        let counts = matches!(message.get_msg_type(), MsgRequestVote | MsgRequestVoteResponse | MsgAppendResponse);
        if counts && !message.reject {
            let first = *self.directories.entry(message.from).or_insert(directory_id);
            self.expect(first == directory_id, || format!("two directories vote as member {}", message.from));
        }
    }

    /// Checks a message that leaves a node. The other nodes rely on its content from now on.
    pub fn sent(&mut self, from: u64, message: &Message) {
        if let Some(automation) = &mut self.automation {
            automation.sent(message);
        }
        let (term, kind) = (message.term, message.get_msg_type());
        match kind {
            MessageType::MsgRequestVote => {
                self.check_vote(from, term, from);
                if message.context == raft::CAMPAIGN_TRANSFER {
                    self.transfers.insert(Ballot { voter: from, term });
                }
            }
            MessageType::MsgRequestVoteResponse if !message.reject => self.check_vote(from, term, message.to),
            MessageType::MsgAppend => {
                self.check_leader(from, term);
                let mut before = message.log_term;
                let mut index = message.index;
                self.check_completeness(from, term, LogPosition { index, term: before });
                for entry in &message.entries {
                    self.expect(entry.index == index + 1, || {
                        format!("node {from} sends entry {} after entry {index}", entry.index)
                    });
                    self.entry(from, entry, before);
                    self.check_completeness(from, term, position(entry));
                    (before, index) = (entry.term, entry.index);
                }
            }
            MessageType::MsgHeartbeat => self.check_leader(from, term),
            MessageType::MsgSnapshot => {
                self.check_leader(from, term);
                self.learn_promotions(message.get_snapshot().get_metadata());
            }
            _ => {}
        }
    }

    /// A member votes only once in a term, even across crashes.
    fn check_vote(&mut self, voter: u64, term: u64, candidate: u64) {
        let first = *self.votes.entry(Ballot { voter, term }).or_insert(candidate);
        self.expect(first == candidate, || format!("{voter} votes for {first} and for {candidate} in term {term}"));
    }

    /// Election safety: a term has at most one leader.
    fn check_leader(&mut self, leader: u64, term: u64) {
        let first = *self.leaders.entry(term).or_insert(leader);
        self.expect(first == leader, || format!("term {term} has two leaders: {first} and {leader}"));
    }

    /// Log matching: an index and a term identify one entry and all entries before it.
    fn entry(&mut self, from: u64, entry: &Entry, before: u64) {
        let hash = hash(&entry.context, &entry.data);
        let sent = Sent { hash, before };
        if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
            let mut change = ConfChangeV2::default();
            let read = change.merge_from_bytes(&entry.data);
            self.expect(read.is_ok(), || {
                format!("node {from} sends a membership change that cannot be decoded: {read:?}")
            });
            self.changes.insert(position(entry), change);
            // A single voter commits the entry before any message about the commit.
            self.change(position(entry));
        } else if entry.context.is_empty()
            && let Ok(notice) = serde_json::from_slice::<serde_json::Value>(&entry.data)
            && let Some(id) = notice["member"]["id"].as_u64()
            && let Ok(process) = serde_json::from_value::<Process>(notice["member"]["process"].clone())
            // A restarted leader may know only the member's directory ID.
            && !process.profile.name.is_empty()
        {
            count_reached("oracle: a leader sends a profile");
            self.profiles.insert(position(entry), id);
        }
        let first = *self.entries.entry(position(entry)).or_insert(sent);
        if first != sent {
            self.fail(format!("node {from} sends a second, different entry {} of term {}", entry.index, entry.term));
        }
    }

    /// Checks the entries that a process recovers from its log. `before` is the term of the entry
    /// before them. Log matching holds for them too.
    pub fn recovered(&mut self, host: u64, mut before: u64, entries: &[Entry]) {
        for entry in entries {
            let found = Sent { hash: hash(&entry.context, &entry.data), before };
            let differs = self.entries.get(&position(entry)).is_some_and(|sent| *sent != found);
            self.expect(!differs, || {
                format!(
                    "host {host} recovers a different entry {} of term {}, after term {before}",
                    entry.index, entry.term
                )
            });
            before = entry.term;
        }
    }

    /// Leader completeness: a leader has every entry that was known to be committed in an earlier
    /// term. The check compares terms and not times, because a late election of an old term is
    /// legal.
    fn check_completeness(&mut self, leader: u64, term: u64, entry: LogPosition) {
        let LogPosition { index, term: entry_term } = entry;
        let Some(committed) = self.at(index) else { return };
        let holds = committed.known_in >= term || committed.term == entry_term;
        let (expected, known_in) = (committed.term, committed.known_in);
        self.expect(holds, || {
            format!(
                "leader {leader} of term {term} has entry {index} of term {entry_term}, but entry {index} of term \
                 {expected} was committed by term {known_in}"
            )
        });
    }

    /// Whether a profile of this member is known to be committed.
    pub fn has_profile(&self, member: u64) -> bool {
        let is_committed = |entry: &LogPosition| self.at(entry.index).is_some_and(|found| found.term == entry.term);
        self.profiles.iter().any(|(entry, id)| *id == member && is_committed(entry))
    }

    fn at(&self, index: u64) -> Option<&Committed> {
        self.committed.get(index.checked_sub(self.base + 1)? as usize)
    }

    /// A process starts from a snapshot at this index and will publish the entries after it.
    pub fn starts(&mut self, host: u64, snapshot: u64) {
        self.next.insert(host, snapshot + 1);
    }

    /// State machine safety: every node publishes the same entries, in order and without a gap.
    /// `term` is the current term of the node.
    pub fn committed<A>(&mut self, host: u64, term: u64, commit: &Commit<A>) {
        let (position, what) = match commit {
            Commit::Apply { position, payload, .. } => (*position, Some(payload)),
            Commit::Skip { position } | Commit::Identify { position, .. } => (*position, None),
            Commit::Restore { index, .. } => {
                let next = self.next[&host];
                self.expect(*index >= next, || {
                    format!("host {host} restores a snapshot of entry {index}, but was already at {next}")
                });
                self.expect(*index <= self.last(), || {
                    format!("host {host} restores a snapshot of entry {index}, which was never committed")
                });
                self.next.insert(host, index + 1);
                return;
            }
            Commit::Joined | Commit::Barrier { .. } | Commit::Snapshot { .. } => return,
        };
        let LogPosition { index, term: entry_term } = position;
        let next = self.next.insert(host, index + 1).expect("the host has started");
        self.expect(index == next, || format!("host {host} publishes entry {index} instead of {next}"));
        let hash = what.map_or(0, |payload| {
            let (context, data) = payload.clone().into_entry();
            hash(&context, &data)
        });
        if index > self.last() {
            self.expect(index == self.last() + 1, || format!("entry {index} is committed before {}", index - 1));
            let none = raftkv_channels::Payload::none();
            self.apply(position, what.unwrap_or(&none));
            if what.is_none()
                && let Some(automation) = &mut self.automation
            {
                automation.committed(position, &self.voters);
            }
            let revision = self.expected.model.revision;
            let writes = what.map_or(0, |payload| payload.count() as u64);
            let bytes = what.map_or(0, |payload| payload.iter().map(|(_, command)| command.len() as u64).sum());
            let known_in = term.max(entry_term);
            self.committed.push(Committed { term: entry_term, known_in, hash, revision, writes, bytes });
            self.change(position);
            return;
        }
        let same = {
            let at = (index - self.base - 1) as usize;
            let known = &mut self.committed[at];
            known.known_in = known.known_in.min(term.max(entry_term));
            (known.term, known.hash) == (entry_term, hash)
        };
        self.expect(same, || format!("host {host} commits a different entry {index} of term {entry_term}"));
    }

    /// Applies a membership change once it was sent by a leader and is committed.
    fn change(&mut self, position: LogPosition) {
        let LogPosition { index, term } = position;
        let committed = self.at(index).is_some_and(|committed| committed.term == term);
        let Some(change) = self.changes.get(&position).cloned() else { return };
        if !committed || !self.changed.insert(index) {
            return;
        }
        for single in &change.changes {
            let (id, kind) = (single.node_id, single.get_change_type());
            self.voters_since = index;
            if kind == ConfChangeType::RemoveNode {
                self.voters.remove(&id);
                self.members.remove(&id);
                self.removed.insert(id);
                self.check_automation(index, |automation, _| automation.removed(id));
                let stays = self.stays.contains(&id);
                self.expect(!stays, || {
                    format!("entry {index} removes member {id}, but the client was told that the member stays")
                });
                continue;
            }
            // The votes of a removed member are forgotten with its data, while old messages still
            // name it.
            let (removed, rejected) = (self.removed.contains(&id), self.rejected.contains(&id));
            self.expect(!removed, || format!("entry {index} adds member {id}, which was removed"));
            self.expect(!rejected, || {
                format!("entry {index} adds member {id}, but the client was told that the member is not added")
            });
            self.members.insert(id);
            if kind == ConfChangeType::AddNode {
                self.voters.insert(id);
            } else if self.voters.contains(&id) {
                self.fail(format!("entry {index} makes voter {id} a learner"));
            }
        }
    }

    /// A single voter commits a promotion alone, and the others may only see it in a snapshot.
    fn learn_promotions(&mut self, snapshot: &SnapshotMetadata) {
        let voters = &snapshot.get_conf_state().voters;
        if self.voters.len() == 1 && voters.len() > 1 && snapshot.index > self.voters_since {
            let is_valid = voters.iter().all(|id| !self.removed.contains(id) && !self.rejected.contains(id));
            self.expect(is_valid, || {
                format!("a snapshot has a removed or rejected member among its voters {voters:?}")
            });
            self.voters.extend(voters);
            self.members.extend(voters);
            self.voters_since = snapshot.index;
        }
    }

    /// Returns the members, including learners, as of the last entry known to be committed.
    pub fn members(&self) -> &BTreeSet<u64> {
        &self.members
    }

    /// A client was told that member `id` is definitely not added. The simulation asks for each ID
    /// only once.
    pub fn not_added(&mut self, id: u64) {
        let was_added = self.members.contains(&id) || self.removed.contains(&id);
        self.expect(!was_added, || format!("member {id} was added, but the client was told that it is not"));
        self.rejected.insert(id);
    }

    /// A client was told that member `id` definitely stays. No other client has asked for its
    /// removal.
    pub fn not_removed(&mut self, id: u64) {
        let was_removed = self.removed.contains(&id);
        self.expect(!was_removed, || format!("member {id} was removed, but the client was told that it stays"));
        self.stays.insert(id);
    }

    /// A client asks for the removal of member `id`.
    pub fn may_leave(&mut self, id: u64) {
        self.stays.remove(&id);
        if let Some(automation) = &mut self.automation {
            automation.may_leave(id);
        }
    }

    /// Returns the index of the last entry known to be committed.
    pub fn last(&self) -> u64 {
        self.base + self.committed.len() as u64
    }

    fn apply(&mut self, position: LogPosition, payload: &raftkv_channels::Payload) {
        let old_limit = self.expected.history_bytes_max();
        let written = match self.expected.apply(position, payload) {
            Ok(written) => written,
            Err(why) => return self.fail(why),
        };
        let limit = self.expected.history_bytes_max();
        if limit < old_limit {
            self.check_automation(position.index, |automation, voters| {
                automation.history_lowered(position, limit, voters)
            });
        }
        for (value, header) in written {
            self.writes.entry(value.clone()).or_default().applied.push(header);
            self.check_count(&value);
        }
    }

    /// A client sends a write.
    pub fn sent_write(&mut self, value: &Bytes) {
        self.writes.entry(value.clone()).or_default().sent += 1;
    }

    /// Checks that no write was applied twice, or applied and rejected.
    fn check_count(&mut self, value: &Bytes) {
        let Writes { sent, rejected, applied, .. } = &self.writes[value];
        if applied.len() + rejected > *sent {
            self.fail(format!(
                "{:?} was sent {sent} times and rejected {rejected} times, but applied as {applied:?}",
                text(value)
            ));
        }
    }

    /// Checks the result of a read at a host that had applied the entries up to `index`.
    pub fn read(&mut self, host: u64, key: &[u8], index: u64, found: Option<&Bytes>) {
        if index <= self.base {
            return self.expect(found.is_none(), || format!("host {host} has a value before the first write"));
        }
        let Some(revision) = self.at(index).map(|committed| committed.revision) else {
            return self.fail(format!("host {host} has applied entry {index}, which is not committed"));
        };
        let newest = self.expected.model.get_at(key, revision).map(|found| found.value);
        let same = newest.as_ref() == found;
        self.expect(same, || {
            format!("host {host} reads {:?} from {:?} at entry {index}", found.map(|value| text(value)), text(key))
        });
    }

    /// Checks a linearizable read that began after `count` permanent keys were acknowledged.
    pub fn read_permanent_keys(&mut self, host: u64, count: usize, state: &State) {
        if let Some(lost) = self.permanent_keys[..count].iter().find(|key| state.get(key.as_bytes()).is_none()) {
            self.fail(format!("host {host} serves without the acknowledged key {lost}"));
        }
    }

    /// Checks the state of a host after a batch. It must equal the state of all other hosts at that
    /// index and include every write exactly once.
    pub fn applied(&mut self, host: u64, state: &State) {
        let index = state.applied();
        let found = StateHashes { content: state.content_hash(), log: state.log_hash() };
        let first = *self.hashes.entry(index).or_insert(found);
        self.expect(first == found, || format!("host {host} has a different state at entry {index}"));
        if index > self.base {
            let expected = self.at(index).map(|committed| committed.revision);
            self.expect(expected == Some(state.revision()), || {
                format!("host {host} has revision {} at entry {index} instead of {expected:?}", state.revision())
            });
        }
        if index == self.last() {
            let model = &self.expected.model;
            let leases = state.leases().iter();
            let leases = leases.map(|(id, lease)| (id, (lease.ttl_millis, lease.is_of_key, lease.deadline)));
            let expected =
                model.leases.iter().map(|(id, lease)| (*id, (lease.ttl_millis, lease.is_of_key, lease.deadline)));
            let same = self.expected.may_be_compacted_to(state.compacted())
                && state.time() == model.time
                && leases.eq(expected)
                && state.len() == model.newest.len()
                && state.iter().all(|(key, found)| Some(&found) == model.newest.get(key));
            self.expect(same, || format!("host {host} diverges from the model at entry {index}"));
        }
    }

    pub fn model(&self) -> &StoreModel {
        &self.expected.model
    }

    /// Starts to record the [`EntryHistory`]. Call this before the first entry.
    #[cfg(feature = "backups")]
    pub fn record_entry_history(&mut self) {
        self.expected.entry_history = Some(EntryHistory::default());
    }

    #[cfg(feature = "backups")]
    pub fn entry_history(&self) -> &EntryHistory {
        self.expected.entry_history.as_ref().expect("the scenario records it")
    }

    /// Returns the users and roles after an entry.
    pub fn auth_at(&self, index: u64) -> &AuthModel {
        self.expected.auth.range(..=index).next_back().expect("index 0 is listed").1
    }

    /// Returns the highest index that a client knows.
    pub fn acknowledged_index(&self) -> u64 {
        self.acknowledged_index
    }

    /// Checks the result that a client got for a command at `index`. A request with an
    /// `Idempotency-Key` may be a retry.
    pub fn check_result(&mut self, index: u64, result: &CommandResult, may_be_retry: bool) {
        self.acknowledged_index = self.acknowledged_index.max(index);
        let results = self.expected.results.get(&index);
        // A member with a full log serves the original result from its state, with its applied
        // index.
        let is_first = || may_be_retry && self.expected.results.values().any(|results| results.contains(result));
        if !results.is_some_and(|results| results.contains(result)) && !is_first() {
            let why = format!("entry {index} returned {result:?}, but the model has {results:?}");
            self.fail(why);
        }
    }

    /// Checks the result of a read-only transaction.
    pub fn read_in_txn(&mut self, txn: &[Block<'_>], result: &CommandResult) {
        let expected = self.expected.model.read_txn_at(result.revision, txn);
        self.expect(result.result == expected, || format!("{txn:?} finds {result:?}, not {expected:?}"));
    }

    /// Checks the result of a query at a revision.
    pub fn listed(&mut self, query: &Query<'_>, revision: u64, page: &Page) {
        let expected = Page { expiry: page.expiry, ..models::store::read(self.expected.model.all_at(revision), query) };
        self.expect(*page == expected, || format!("{query:?} at revision {revision} finds {page:?}, not {expected:?}"));
    }

    /// Checks the events that a watcher of `keys` got between two positions.
    pub fn watched(&mut self, keys: &KeyRange<'_>, positions: Range<WatchPosition>, events: &[Event]) {
        let model = &self.expected.model;
        let mut expected = model.events(keys, &positions);
        for (expected, found) in expected.iter_mut().zip(events) {
            // Compaction discards the versions before its revision.
            if found.before.is_none() && model.compactions.contains(&found.revision) {
                expected.before = None;
            }
        }
        self.expect(events == expected, || format!("a watcher of {positions:?} gets {events:?}, not {expected:?}"));
    }

    /// A client was told that its write is applied.
    pub fn acknowledged(&mut self, value: &Bytes, written: Header) {
        let Writes { applied, acknowledged, .. } = self.writes.get_mut(value).expect("the write was sent");
        if !applied.contains(&written) || acknowledged.contains(&written) {
            let why = format!(
                "{:?} is acknowledged as {written:?}, but is applied as {applied:?} and acknowledged as \
                 {acknowledged:?}",
                text(value)
            );
            return self.fail(why);
        }
        acknowledged.push(written);
        self.acknowledged_index = self.acknowledged_index.max(written.index);
    }

    /// A client was told that its write will never be applied.
    pub fn rejected(&mut self, value: &Bytes) {
        self.writes.get_mut(value).expect("the write was sent").rejected += 1;
        self.check_count(value);
    }
}

fn position(entry: &Entry) -> LogPosition {
    LogPosition { term: entry.term, index: entry.index }
}

fn hash(context: &[u8], data: &[u8]) -> u64 {
    xxh3_64_with_seed(data, xxh3_64_with_seed(context, 0))
}

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}
