//! A reference model of the store that keeps every version of every key. It favors clarity over
//! speed. The oracle and the tests in `crate::store` compare the store with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use raftkv_log::Timestamp;
use raftkv_store::command::{
    Block, Command, Compare, Envelope, KeyRange, LeaseOption, Op, Operand, OrderBy, Query, Relation,
};
use raftkv_store::state::{
    ApplyError, CommandResult, EXPIRED_MAX, KEPT_MILLIS, KeyEntry, KeyValue, OpResult, Output, Page, Results,
    Revisions, State, TxnResult,
};
use raftkv_store::{Event, WatchPosition};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::models::auth::AuthModel;

/// These mirror the store's limits.
const GAP_MILLIS_MAX: u64 = 6000;
const GRACE_MILLIS: u32 = 5000;
const GRACE_MILLIS_MAX: u32 = 15_000;

type Keyspace = BTreeMap<Vec<u8>, KeyValue>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub ttl_millis: u64,
    pub is_of_key: bool,
    pub deadline: u64,
    pub term: u64,
    /// The grace that elections have added since the last renewal, and the part that the deadline
    /// includes.
    pub earned_millis: u32,
    pub claimed_millis: u32,
}

impl Lease {
    fn new(ttl_millis: u64, is_of_key: bool, now: u64, term: u64) -> Self {
        Lease { ttl_millis, is_of_key, deadline: now + ttl_millis, term, earned_millis: 0, claimed_millis: 0 }
    }
}

#[derive(Debug, Clone)]
pub struct StoreModel {
    pub revision: u64,
    pub compacted: u64,
    /// The revisions up to which clients have compacted the history.
    pub compactions: BTreeSet<u64>,
    pub history_bytes_max: u64,
    pub time: Timestamp,
    /// The time and the term of the last entry with commands.
    log_time: Timestamp,
    term: u64,
    /// All versions of each key, by revision. `None` is a deletion.
    versions: BTreeMap<Vec<u8>, BTreeMap<u64, Option<KeyValue>>>,
    /// The keys that each revision changed, in the order of the operations.
    changed: BTreeMap<u64, Vec<Vec<u8>>>,
    pub newest: Keyspace,
    pub leases: BTreeMap<u64, Lease>,
    /// How many lease IDs the store has chosen.
    chosen_leases: u64,
    has_alarm: bool,
    pub auth: AuthModel,
    pub outcomes: BTreeMap<Vec<u8>, (Bytes, CommandResult, u64)>,
}

/// One key that a revision changed, with its value before and after.
pub type Change = (u64, Vec<u8>, Option<KeyValue>, Option<KeyValue>);

impl Default for StoreModel {
    fn default() -> Self {
        StoreModel {
            revision: 1,
            compacted: 1,
            compactions: BTreeSet::new(),
            history_bytes_max: 32 << 20,
            time: Timestamp::default(),
            log_time: Timestamp::default(),
            term: 0,
            versions: BTreeMap::new(),
            changed: BTreeMap::new(),
            newest: Keyspace::new(),
            leases: BTreeMap::new(),
            chosen_leases: 0,
            has_alarm: false,
            auth: AuthModel::default(),
            outcomes: BTreeMap::new(),
        }
    }
}

impl StoreModel {
    /// Returns the model of a restored state that has only keys. It knows none of their history.
    pub fn restored(state: &State) -> Self {
        let newest = Keyspace::from_iter(state.iter().map(|(key, found)| (key.to_vec(), found)));
        let only_version = |found: &KeyValue| BTreeMap::from([(found.revisions.modify, Some(found.clone()))]);
        StoreModel {
            revision: state.revision(),
            compacted: state.compacted(),
            time: state.time(),
            log_time: state.log_time(),
            term: state.time_term(),
            versions: newest.iter().map(|(key, found)| (key.clone(), only_version(found))).collect(),
            newest,
            ..StoreModel::default()
        }
    }

    /// Advances the time to that of an entry, and expires as much as one entry may.
    pub fn begin_entry(&mut self, entry: &raftkv_log::Entry<'_>) {
        let Some(stamped) = entry.time() else { return };
        let log_time = self.log_time.advance_to(stamped);
        let gap = log_time.clock_millis - self.log_time.clock_millis;
        let counted = if self.leases.is_empty() { gap } else { gap.min(GAP_MILLIS_MAX) };
        if entry.term > self.term + u64::from(entry.is_transferred()) {
            for lease in self.leases.values_mut().filter(|lease| !lease.is_of_key) {
                lease.earned_millis = GRACE_MILLIS_MAX.min(lease.earned_millis + GRACE_MILLIS + counted as u32);
            }
        }
        let now = self.time.clock_millis + counted;
        (self.time, self.log_time, self.term) = (Timestamp { clock_millis: now, ..log_time }, log_time, entry.term);
        let by_deadline = self.outcomes.iter().map(|(key, (_, _, deadline))| (*deadline, key.clone()));
        let overdue = BTreeSet::from_iter(by_deadline.filter(|(deadline, _)| *deadline < now));
        for (_, key) in overdue.iter().take(EXPIRED_MAX.get()) {
            self.outcomes.remove(key);
        }
        self.expire_oldest(EXPIRED_MAX.get());
    }

    fn is_overdue(&self, id: u64) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.deadline < self.time.clock_millis)
    }

    /// Expires overdue leases until this many keys are deleted. Each lease counts as at least one.
    fn expire_oldest(&mut self, mut keys_left: usize) {
        while keys_left > 0
            && let Some((_, id)) = self.leases.iter().map(|(id, lease)| (lease.deadline, *id)).min()
            && self.is_overdue(id)
        {
            let keys_before = self.newest.len();
            self.expire(id);
            keys_left = keys_left.saturating_sub((keys_before - self.newest.len()).max(1));
        }
    }

    /// Extends an overdue lease by the grace of elections, or else ends it.
    fn expire(&mut self, id: u64) {
        let lease = self.leases.get_mut(&id).expect("the lease is overdue");
        if lease.earned_millis == lease.claimed_millis {
            return self.end_lease(id);
        }
        lease.deadline += u64::from(lease.earned_millis - lease.claimed_millis);
        lease.claimed_millis = lease.earned_millis;
    }

    /// Expires the overdue keys and leases that these commands could see.
    fn expire_named(&mut self, commands: &[Command<'_>]) {
        if !self.leases.keys().any(|id| self.is_overdue(*id)) {
            return;
        }
        let blocks = || commands.iter().flat_map(Command::blocks);
        let mut ranges = Vec::from_iter(commands.iter().flat_map(Command::written_keys));
        ranges.extend(blocks().flat_map(|block| &block.when).map(|compare| compare.keys.clone()));
        ranges.extend(blocks().flat_map(Block::ops).filter(|op| matches!(op, Op::Get(_))).filter_map(Op::keys));
        let found = ranges.iter().flat_map(|keys| entries(self.newest.clone(), keys));
        let mut named = Vec::from_iter(found.map(|entry| entry.found.revisions.lease));
        if named.len() > ranges.len() + EXPIRED_MAX.get() {
            return self.expire_oldest(usize::MAX);
        }
        for command in commands {
            match command {
                Command::Grant { lease, .. } | Command::Revoke { lease } => named.push(*lease),
                Command::Renew { leases } => named.extend(leases),
                _ => {}
            }
            for op in command.blocks().iter().flat_map(Block::ops) {
                if let Op::Put { lease: LeaseOption::Lease(lease), .. } = op {
                    named.push(*lease);
                }
            }
        }
        for id in named {
            while self.is_overdue(id) {
                self.expire(id);
            }
        }
    }

    /// Applies the first `count` commands of an envelope. The store has deferred the others.
    pub fn apply(&mut self, envelope: &Envelope<'_>, count: usize) -> Results {
        self.expire_named(&envelope.commands);
        let mut results = Results::new();
        // No simulated command exceeds the limit of a long envelope.
        for command in envelope.commands.iter().take(if envelope.is_long { usize::MAX } else { count }) {
            results.push(match self.auth.authorize(envelope.identity, command) {
                Ok(()) => self.apply_command(envelope.idempotency_key, command),
                Err(denial) => CommandResult::new(self.revision, Err(denial.into())),
            });
            if matches!(command, Command::Script(_)) && !results[results.len() - 1].has_succeeded() {
                break;
            }
        }
        results
    }

    fn apply_command(&mut self, key: Option<&[u8]>, command: &Command<'_>) -> CommandResult {
        let encoded = || command.clone().encode().expect("it was decoded");
        if let Some((known, first, _)) = key.and_then(|key| self.outcomes.get(key)) {
            let other = CommandResult::new(self.revision, Err(ApplyError::OtherCommand));
            return if *known == encoded() { first.clone() } else { other };
        }
        let result = self.run_command(command);
        let result = CommandResult::new(self.revision, result);
        if let Some(key) = key.filter(|_| result.result != Err(ApplyError::NoSpace)) {
            let mut stored = CommandResult { is_retry: true, ..result.clone() };
            if let Ok(Output::Revoked { keys }) = &mut stored.result {
                *keys = 0;
            }
            self.outcomes.insert(key.to_vec(), (encoded(), stored, self.time.clock_millis + KEPT_MILLIS));
        }
        result
    }

    fn run_command(&mut self, command: &Command<'_>) -> Result<Output, ApplyError> {
        let (now, term) = (self.time.clock_millis, self.term);
        match command {
            _ if self.has_alarm && command.space() == raftkv_log::Space::Takes => Err(ApplyError::NoSpace),
            Command::Put { key, value } => {
                let (key, value) = ((*key).into(), Some((*value).into()));
                let put = Op::Put { key, value, lease: LeaseOption::None, prev: false };
                self.transact(self.time, &[Block { then: vec![put], ..Block::default() }]).map(|_| Output::Put)
            }
            Command::Txn(blocks) => self.transact(self.time, blocks),
            Command::Script(script) => {
                // Its TTLs began as long ago as the cluster's clock says.
                let clock_millis = (now + script.log_time.clock_millis).saturating_sub(self.log_time.clock_millis);
                self.transact(Timestamp { clock_millis, ..script.log_time }, command.blocks())
            }
            Command::Compact { revision } => {
                if *revision > self.revision {
                    return Err(ApplyError::FutureRevision { revision: *revision, newest: self.revision });
                }
                if self.compactions.last().is_some_and(|last| revision <= last) {
                    return Err(ApplyError::Compacted { revision: *revision, oldest: self.compacted });
                }
                self.compacted = self.compacted.max(*revision);
                self.compactions.insert(*revision);
                Ok(Output::Compacted)
            }
            Command::Grant { lease, ttl_millis } => {
                if self.leases.contains_key(lease) {
                    return Err(ApplyError::LeaseExists(*lease));
                }
                let id = if *lease == 0 { self.choose_lease() } else { *lease };
                let lease = Lease::new(*ttl_millis, false, now, term);
                self.leases.insert(id, lease);
                Ok(Output::Granted { lease: id, ttl_millis: *ttl_millis })
            }
            Command::Revoke { lease } if self.leases.contains_key(lease) => {
                let keys = self.newest.values().filter(|found| found.revisions.lease == *lease).count() as u64;
                self.end_lease(*lease);
                Ok(Output::Revoked { keys })
            }
            Command::Revoke { lease } => Err(ApplyError::LeaseNotFound(*lease)),
            Command::Renew { leases } => Ok(Output::Renewed(
                leases
                    .iter()
                    .map(|id| {
                        let lease = self.leases.get_mut(id)?;
                        *lease = Lease::new(lease.ttl_millis, lease.is_of_key, now, term);
                        Some(lease.ttl_millis)
                    })
                    .collect(),
            )),
            Command::Auth(change) => {
                self.auth.change(*change.clone())?;
                Ok(Output::SettingsChanged)
            }
            Command::IssueToken(_) | Command::RenewTokens(_) | Command::RevokeToken(_) => Ok(Output::SettingsChanged),
            Command::Alarm { member } => {
                self.has_alarm = member.is_some();
                Ok(Output::SettingsChanged)
            }
            Command::Settings { history_bytes_max } => {
                self.history_bytes_max = *history_bytes_max;
                Ok(Output::SettingsChanged)
            }
            Command::RecordBackup { .. } => Ok(Output::SettingsChanged),
        }
    }

    /// Returns the result of a read-only transaction at a revision.
    pub fn read_txn_at(&self, revision: u64, blocks: &[Block<'_>]) -> Result<Output, ApplyError> {
        let newest = self.all_at(revision).into_iter().collect();
        let mut past = StoreModel { newest, revision, compacted: 0, ..self.clone() };
        past.transact(self.time, blocks)
    }

    fn transact(&mut self, now: Timestamp, blocks: &[Block<'_>]) -> Result<Output, ApplyError> {
        let before = (self.leases.clone(), self.chosen_leases);
        let mut draft = Draft { keys: self.newest.clone(), changed: Vec::new() };
        let succeeded = holds_all(&self.newest, &blocks[0]);
        match self.run_block(now, (blocks, 0), succeeded, &mut draft) {
            Ok(result) => {
                self.commit(draft);
                Ok(Output::Txn(result))
            }
            Err(error) => {
                (self.leases, self.chosen_leases) = before;
                Err(error)
            }
        }
    }

    /// Runs one branch of a block. Operations see the draft, and the keys of the model stay as they are.
    fn run_block(
        &mut self,
        now: Timestamp,
        (blocks, nth): (&[Block<'_>], usize),
        succeeded: bool,
        draft: &mut Draft,
    ) -> Result<TxnResult, ApplyError> {
        let mut results = Vec::new();
        for op in if succeeded { &blocks[nth].then } else { &blocks[nth].or_else } {
            results.push(match op {
                Op::Txn(later) | Op::Step(later) => {
                    let seen = if let Op::Step(_) = op { &draft.keys } else { &self.newest };
                    let succeeded = holds_all(seen, &blocks[*later as usize]);
                    OpResult::Txn(self.run_block(now, (blocks, *later as usize), succeeded, draft)?)
                }
                Op::Get(query @ Query { revision: Some(revision), .. }) => {
                    self.check_revision(*revision)?;
                    OpResult::Got(read(self.all_at(*revision), query))
                }
                Op::Get(query) => {
                    OpResult::Got(read(draft.keys.iter().map(|(key, found)| (key.clone(), found.clone())), query))
                }
                change => self.change(now, change, draft)?,
            });
        }
        Ok(TxnResult { succeeded, results })
    }

    fn change(&mut self, now: Timestamp, op: &Op<'_>, draft: &mut Draft) -> Result<OpResult, ApplyError> {
        match op {
            Op::Put { key, value, lease, prev } => {
                let found = draft.keys.get(&**key).cloned();
                let value = match (value, &found) {
                    (Some(value), _) => value.to_vec(),
                    (None, Some(found)) => found.value.to_vec(),
                    (None, None) => return Err(ApplyError::KeyNotFound),
                };
                let lease = match *lease {
                    LeaseOption::None => 0,
                    LeaseOption::Keep { must_exist: true } if found.is_none() => return Err(ApplyError::KeyNotFound),
                    LeaseOption::Keep { .. } => found.as_ref().map_or(0, |found| found.revisions.lease),
                    LeaseOption::Lease(id) if self.leases.get(&id).is_some_and(|lease| !lease.is_of_key) => id,
                    LeaseOption::Lease(id) => return Err(ApplyError::LeaseNotFound(id)),
                    LeaseOption::TtlMillis(ttl_millis) => self.grant_to_key(ttl_millis, now),
                    LeaseOption::UnixMillis(until) if until > now.unix_millis => {
                        self.grant_to_key(until - now.unix_millis, now)
                    }
                    LeaseOption::UnixMillis(_) => {
                        if found.is_some() {
                            draft.delete(key);
                        }
                        return Ok(OpResult::Put { prev: found.filter(|_| *prev) });
                    }
                };
                self.write(draft, key, &value, lease);
                Ok(OpResult::Put { prev: found.filter(|_| *prev) })
            }
            Op::Delete { keys, prev } => {
                let gone = entries(draft.keys.clone(), keys);
                gone.iter().for_each(|entry| draft.delete(&entry.key));
                Ok(OpResult::Deleted { count: gone.len() as u64, prev: if *prev { gone } else { Vec::new() } })
            }
            Op::Add { key, by } => {
                let found = draft.keys.get(&**key);
                let number = found.map_or(Ok(0), |found| {
                    let text = std::str::from_utf8(&found.value).ok().filter(|text| !text.starts_with('+'));
                    text.and_then(|text| text.parse::<i64>().ok()).ok_or(ApplyError::NotANumber)
                })?;
                let lease = found.map_or(0, |found| found.revisions.lease);
                let number = number.checked_add(*by).ok_or(ApplyError::Overflow)?;
                self.write(draft, key, number.to_string().as_bytes(), lease);
                Ok(OpResult::Added { number })
            }
            Op::Append { key, value } => {
                let found = draft.keys.get(&**key);
                let lease = found.map_or(0, |found| found.revisions.lease);
                let whole = [found.map_or(&[][..], |found| &found.value), value].concat();
                self.write(draft, key, &whole, lease);
                Ok(OpResult::Appended { length: whole.len() as u64 })
            }
            Op::Get(_) | Op::Txn(_) | Op::Step(_) => unreachable!("these change nothing by themselves"),
        }
    }

    fn grant_to_key(&mut self, ttl_millis: u64, now: Timestamp) -> u64 {
        let id = self.choose_lease();
        self.leases.insert(id, Lease::new(ttl_millis, true, now.clock_millis, 0));
        id
    }

    /// Writes a key at the next revision.
    fn write(&self, draft: &mut Draft, key: &[u8], value: &[u8], lease: u64) {
        let revision = self.revision + 1;
        let revisions = match draft.keys.get(key).map(|found| found.revisions) {
            Some(before) if before.modify == revision => Revisions { lease, ..before },
            Some(before) => Revisions { modify: revision, version: before.version + 1, lease, ..before },
            None => Revisions { create: revision, modify: revision, version: 1, lease },
        };
        draft.keys.insert(key.to_vec(), KeyValue { value: Bytes::copy_from_slice(value), revisions });
        draft.changed.push(key.to_vec());
    }

    /// Commits the draft. The revision increases if a key has changed.
    fn commit(&mut self, Draft { keys, changed }: Draft) {
        // A key that changed several times is ordered by its last change.
        let mut in_order: Vec<Vec<u8>> = Vec::new();
        for key in changed.into_iter().rev() {
            if !in_order.contains(&key) && self.newest.get(&key) != keys.get(&key) {
                in_order.push(key);
            }
        }
        in_order.reverse();
        if !in_order.is_empty() {
            self.revision += 1;
            for key in &in_order {
                self.versions.entry(key.clone()).or_default().insert(self.revision, keys.get(key).cloned());
            }
            self.changed.insert(self.revision, in_order);
        }
        self.newest = keys;
        // A per-key lease is dropped once its key no longer uses it.
        let newest = &self.newest;
        self.leases.retain(|id, lease| !lease.is_of_key || newest.values().any(|found| found.revisions.lease == *id));
    }

    /// Returns the ID of a new lease: 53 bits of the hash of a counter and the time.
    fn choose_lease(&mut self) -> u64 {
        loop {
            self.chosen_leases += 1;
            let id = xxh3_64_with_seed(&self.chosen_leases.to_le_bytes(), self.log_time.unix_millis) >> 11;
            if id > 0 && !self.leases.contains_key(&id) {
                return id;
            }
        }
    }

    fn end_lease(&mut self, id: u64) {
        let mut draft = Draft { keys: self.newest.clone(), changed: Vec::new() };
        let of_lease = self.newest.iter().filter(|(_, found)| found.revisions.lease == id);
        of_lease.for_each(|(key, _)| draft.delete(key));
        self.commit(draft);
        self.leases.remove(&id);
    }

    pub fn check_revision(&self, revision: u64) -> Result<(), ApplyError> {
        if revision > self.revision {
            Err(ApplyError::FutureRevision { revision, newest: self.revision })
        } else if revision < self.compacted {
            Err(ApplyError::Compacted { revision, oldest: self.compacted })
        } else {
            Ok(())
        }
    }

    /// Returns the value of a key at a revision.
    pub fn get_at(&self, key: &[u8], revision: u64) -> Option<KeyValue> {
        self.versions.get(key)?.range(..=revision).next_back()?.1.clone()
    }

    /// Returns the revisions at which a key got this value.
    pub fn revisions_of(&self, key: &[u8], value: &[u8]) -> Vec<u64> {
        let versions = self.versions.get(key).into_iter().flatten();
        let written = versions.filter(|(_, found)| found.as_ref().is_some_and(|found| found.value == value));
        written.map(|(revision, _)| *revision).collect()
    }

    /// Returns all keys at a revision.
    pub fn all_at(&self, revision: u64) -> Vec<(Vec<u8>, KeyValue)> {
        self.versions.keys().filter_map(|key| Some((key.clone(), self.get_at(key, revision)?))).collect()
    }

    /// Returns the changes of `keys` between two positions.
    pub fn events(&self, keys: &KeyRange<'_>, positions: &Range<WatchPosition>) -> Vec<Event> {
        let mut events = Vec::new();
        for (&revision, changed) in self.changed.range(positions.start.revision..=positions.end.revision) {
            for (offset, key) in changed.iter().enumerate() {
                if positions.contains(&WatchPosition { revision, offset }) && keys.contains(key) {
                    let (before, after) = (self.get_at(key, revision - 1), self.get_at(key, revision));
                    events.push(Event { revision, number: offset + 1, key: key.clone().into(), before, after });
                }
            }
        }
        events
    }

    /// Returns the changes since a revision, in order, including compacted versions.
    pub fn changes(&self, from: u64) -> Vec<Change> {
        let changes = self.changed.range(from..).flat_map(|(revision, keys)| keys.iter().map(|key| (*revision, key)));
        let change = |(revision, key): (u64, &Vec<u8>)| {
            (revision, key.clone(), self.get_at(key, revision - 1), self.get_at(key, revision))
        };
        changes.map(change).collect()
    }
}

/// The keys as the next operation of a transaction sees them.
struct Draft {
    keys: Keyspace,
    /// In the order of the operations.
    changed: Vec<Vec<u8>>,
}

impl Draft {
    fn delete(&mut self, key: &[u8]) {
        self.keys.remove(key);
        self.changed.push(key.to_vec());
    }
}

fn entries(keys: impl IntoIterator<Item = (Vec<u8>, KeyValue)>, range: &KeyRange<'_>) -> Vec<KeyEntry> {
    let found = keys.into_iter().filter(|(key, _)| range.contains(key));
    found.map(|(key, found)| KeyEntry { key: key.into(), found }).collect()
}

/// Runs a query on these keys: filters, sorts, then applies the limit.
pub fn read(keys: impl IntoIterator<Item = (Vec<u8>, KeyValue)>, query: &Query<'_>) -> Page {
    let mut entries = entries(keys, &query.keys);
    let count = query.count.then_some(entries.len() as u64);
    entries.retain(|KeyEntry { found, .. }| {
        query.created.contains(&found.revisions.create) && query.modified.contains(&found.revisions.modify)
    });
    entries.sort_by(|one, other| {
        let (first, second) = (one.found.revisions, other.found.revisions);
        let ordering = match query.order.by {
            OrderBy::Key => one.key.cmp(&other.key),
            OrderBy::Value => one.found.value.cmp(&other.found.value),
            OrderBy::CreateRevision => first.create.cmp(&second.create),
            OrderBy::ModRevision => first.modify.cmp(&second.modify),
            OrderBy::Version => first.version.cmp(&second.version),
        };
        if query.order.descending { ordering.reverse() } else { ordering }
    });
    let more = entries.len() as u64 > query.limit;
    entries.truncate(usize::try_from(query.limit).unwrap_or(usize::MAX));
    if query.keys_only {
        entries.iter_mut().for_each(|entry| entry.found.value.clear());
    }
    Page { entries, more, count, deadline_millis: None }
}

/// Clears the lease expiries that reads return. The model keeps no lease history to predict them.
pub fn clear_expiries(result: &mut CommandResult) {
    fn clear(txn: &mut TxnResult) {
        for result in &mut txn.results {
            match result {
                OpResult::Got(page) => page.deadline_millis = None,
                OpResult::Txn(nested) => clear(nested),
                _ => {}
            }
        }
    }
    if let Ok(Output::Txn(txn)) = &mut result.result {
        clear(txn);
    }
}

fn holds_all(keys: &Keyspace, block: &Block<'_>) -> bool {
    block.when.iter().all(|compare| holds(keys, compare))
}

/// A compare must hold for every key in its range. An empty range compares as a missing key.
fn holds(keys: &Keyspace, compare: &Compare<'_>) -> bool {
    let mut found = keys.iter().filter(|(key, _)| compare.keys.contains(key)).map(|(_, found)| found).peekable();
    if found.peek().is_none() { holds_for(None, compare) } else { found.all(|found| holds_for(Some(found), compare)) }
}

fn holds_for(found: Option<&KeyValue>, compare: &Compare<'_>) -> bool {
    let revisions = found.map(|found| found.revisions);
    let ordering = match &compare.operand {
        Operand::Value(value) => match found {
            Some(found) => found.value[..].cmp(value),
            None => return compare.relation == Relation::NotEqual,
        },
        Operand::CreateRevision(number) => revisions.map_or(0, |revisions| revisions.create).cmp(number),
        Operand::ModRevision(number) => revisions.map_or(0, |revisions| revisions.modify).cmp(number),
        Operand::Version(number) => revisions.map_or(0, |revisions| revisions.version).cmp(number),
        Operand::Lease(number) => revisions.map_or(0, |revisions| revisions.lease).cmp(number),
    };
    match compare.relation {
        Relation::Equal => ordering.is_eq(),
        Relation::NotEqual => ordering.is_ne(),
        Relation::Less => ordering.is_lt(),
        Relation::Greater => ordering.is_gt(),
    }
}
