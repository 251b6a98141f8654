//! A reference model of the store that keeps every version of every key. It favors clarity over
//! speed. The oracle and the tests in `crate::store` compare the store with it.

mod history;
mod leases;
mod queries;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftkv_log::Timestamp;
use raftkv_store::command::{Block, Command, Envelope, LeaseOption, Op};
use raftkv_store::state::{ApplyError, CommandResult, EXPIRED_MAX, KEPT_MILLIS, KeyValue, Output, Results, State};
use raftkv_store::{StoreInstant, StoreTime};

use self::leases::Lease;
pub use self::queries::{clear_expiries, read};
use crate::models::auth::AuthModel;

type Keyspace = BTreeMap<Vec<u8>, KeyValue>;

#[derive(Debug, Clone)]
pub struct StoreModel {
    pub revision: u64,
    /// The oldest revision that clients can read.
    pub compacted: u64,
    /// The revisions up to which clients have compacted the history.
    pub compactions: BTreeSet<u64>,
    pub history_bytes_max: u64,
    /// The store's clock, by which leases expire. Unlike `log_time`, it skips long outages.
    pub time: StoreTime,
    /// The time and the term of the last entry with commands.
    log_time: Timestamp,
    term: u64,
    /// The index of the last entry that had a time.
    index: u64,
    /// All versions of each key, by revision. `None` is a deletion.
    versions: BTreeMap<Vec<u8>, BTreeMap<u64, Option<KeyValue>>>,
    /// The keys that each revision changed, in the order of the operations.
    changed: BTreeMap<u64, Vec<Vec<u8>>>,
    /// The keys at `revision`.
    pub newest: Keyspace,
    pub leases: BTreeMap<u64, Lease>,
    /// How many lease IDs the store has chosen.
    chosen_leases: u64,
    has_alarm: bool,
    /// Whether an envelope had command format 15, which keeps absolute deadlines in Unix time.
    has_ttl_format: bool,
    pub auth: AuthModel,
    /// By idempotency key.
    stored_results: BTreeMap<Vec<u8>, StoredResult>,
}

/// The result that a retry of `command` gets until `deadline`.
#[derive(Debug, Clone)]
struct StoredResult {
    command: Bytes,
    result: CommandResult,
    deadline: StoreInstant,
}

impl Default for StoreModel {
    fn default() -> Self {
        StoreModel {
            revision: 1,
            compacted: 1,
            compactions: BTreeSet::new(),
            history_bytes_max: 32 << 20,
            time: StoreTime::default(),
            log_time: Timestamp::default(),
            term: 0,
            index: 0,
            versions: BTreeMap::new(),
            changed: BTreeMap::new(),
            newest: Keyspace::new(),
            leases: BTreeMap::new(),
            chosen_leases: 0,
            has_alarm: false,
            has_ttl_format: false,
            auth: AuthModel::default(),
            stored_results: BTreeMap::new(),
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
        let Some(entry_time) = entry.time() else { return };
        let counted_millis = entry_time.clock_millis.saturating_sub(self.log_time.clock_millis);
        let was_paused = entry_time.unix_millis > self.log_time.unix_millis + counted_millis + 1000;
        let follows_outage = was_paused || entry.position.term > self.term;
        let elapsed_millis = self.advance_clock(entry_time);
        // A leadership transfer accounts for one new term. Any other is an unplanned election.
        let planned_term = if entry.is_transferred() { self.term + 1 } else { self.term };
        if entry.position.term > planned_term {
            self.add_grace(elapsed_millis);
        }
        if entry.position.term > self.term {
            self.close_all();
        }
        self.term = entry.position.term;
        self.index = entry.position.index;
        self.expire_stored_results();
        if follows_outage {
            self.expire_absolute();
        }
        self.expire_oldest(EXPIRED_MAX.get());
    }

    fn expire_stored_results(&mut self) {
        let by_deadline = self.stored_results.iter().map(|(key, stored)| (stored.deadline, key.clone()));
        let overdue = BTreeSet::from_iter(by_deadline.filter(|(deadline, _)| *deadline < self.time.clock));
        for (_, key) in overdue.iter().take(EXPIRED_MAX.get()) {
            self.stored_results.remove(key);
        }
    }

    /// Applies the first `count` commands of an envelope. The store has deferred the others.
    pub fn apply(&mut self, envelope: &Envelope<'_>, count: usize) -> Results {
        self.has_ttl_format |= envelope.format >= 15;
        self.expire_named(&envelope.commands);
        let mut results = Results::new();
        // No simulated command exceeds the limit of a long envelope.
        let count = if envelope.is_long { usize::MAX } else { count };
        for command in envelope.commands.iter().take(count) {
            let result = match (self.auth.authorize(envelope.identity, command), envelope.idempotency_key) {
                (Err(denial), _) => CommandResult::new(self.revision, Err(denial.into())),
                (Ok(()), Some(key)) => self.apply_once(key, command),
                (Ok(()), None) => self.apply_command(command),
            };
            // Later scripts may have read the writes of a script that has failed.
            let skips_rest = matches!(command, Command::Script(_)) && !result.has_succeeded();
            results.push(result);
            if skips_rest {
                break;
            }
        }
        if let [Command::CloseLeases(_)] = envelope.commands[..] {
            self.expire_oldest(EXPIRED_MAX.get());
        }
        results
    }

    /// Applies a command with an idempotency key. A retry gets the result of the first attempt.
    fn apply_once(&mut self, key: &[u8], command: &Command<'_>) -> CommandResult {
        let encoded = command.clone().encode().expect("it was decoded");
        match self.stored_results.get(key) {
            Some(stored) if stored.command == encoded => return stored.result.clone(),
            Some(_) => return CommandResult::new(self.revision, Err(ApplyError::OtherCommand)),
            None => {}
        }
        let first = self.apply_command(command);
        // After `NoSpace`, a retry runs the command again.
        if first.result != Err(ApplyError::NoSpace) {
            let mut result = CommandResult { is_retry: true, ..first.clone() };
            // The store does not keep the number of deleted keys.
            if let Ok(Output::Revoked { keys }) = &mut result.result {
                *keys = 0;
            }
            let deadline = self.time.clock.after(KEPT_MILLIS);
            self.stored_results.insert(key.to_vec(), StoredResult { command: encoded, result, deadline });
        }
        first
    }

    fn apply_command(&mut self, command: &Command<'_>) -> CommandResult {
        let result = self.run_command(command);
        CommandResult::new(self.revision, result)
    }

    fn run_command(&mut self, command: &Command<'_>) -> Result<Output, ApplyError> {
        match command {
            _ if self.has_alarm && command.space() == raftkv_log::Space::Takes => Err(ApplyError::NoSpace),
            Command::Put { key, value } => {
                let (key, value) = ((*key).into(), Some((*value).into()));
                let put = Op::Put { key, value, lease: LeaseOption::None, prev: false };
                self.transact(self.time, &[Block { then: vec![put], ..Block::default() }]).map(|_| Output::Put)
            }
            Command::Txn(blocks) => self.transact(self.time, blocks),
            Command::Script(script) => {
                // Its TTLs began when it ran. Convert that time from the log's clock to the store's.
                let clock_millis =
                    (self.time.clock.0 + script.log_time.clock_millis).saturating_sub(self.log_time.clock_millis);
                let now = StoreTime { clock: StoreInstant(clock_millis), unix_millis: script.log_time.unix_millis };
                self.transact(now, command.blocks())
            }
            Command::Compact { revision } => self.compact(*revision),
            Command::Grant { lease, ttl_millis } => self.grant(*lease, *ttl_millis),
            Command::Revoke { lease } => self.revoke(*lease),
            Command::Renew { leases } => Ok(Output::Renewed(leases.iter().map(|id| self.renew(*id, false)).collect())),
            Command::OpenLeases { leases } => {
                Ok(Output::Renewed(leases.iter().map(|id| self.renew(*id, true)).collect()))
            }
            Command::CloseLeases(closings) => {
                closings.iter().for_each(|closing| self.close(closing));
                Ok(Output::Done)
            }
            Command::Auth(change) => {
                self.auth.change(*change.clone())?;
                Ok(Output::Done)
            }
            Command::IssueToken(_) | Command::RenewTokens(_) | Command::RevokeToken(_) => Ok(Output::Done),
            Command::Alarm { member } => {
                self.has_alarm = member.is_some();
                Ok(Output::Done)
            }
            Command::Settings { history_bytes_max } => {
                self.history_bytes_max = *history_bytes_max;
                Ok(Output::Done)
            }
            Command::RecordBackup { .. } => Ok(Output::Done),
        }
    }
}
