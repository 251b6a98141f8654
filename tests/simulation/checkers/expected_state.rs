//! The expected state: every committed command, applied once to the model, in the order of the log.
//!
//! A real store applies the same commands, and must return the same results. The model cannot predict
//! which commands exceed their work limit, or when the history is full. It copies both from the store.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftkv_channels::{Payload, RequestId};
use raftkv_cluster::{BOOTSTRAP, LogPosition};
use raftkv_log::testing::WINDOW_SIZE;
use raftkv_log::{Entry, StateMachine};
use raftkv_store::command::{Command, Envelope};
use raftkv_store::state::{CommandResult, HISTORY_BYTES_MIN, State, read_snapshot};
use raftkv_store::{Header, Store};

use crate::models::auth::AuthModel;
use crate::models::entry_history::EntryHistory;
use crate::models::store::{StoreModel, clear_expiries};

pub struct ExpectedState {
    pub model: StoreModel,
    store: Store,
    seen: BTreeSet<RequestId>,
    /// The newest boot of each member.
    newest: BTreeMap<u64, NewestBoot>,
    /// The command results of each entry.
    pub results: BTreeMap<u64, Vec<CommandResult>>,
    /// The users and roles after each entry that has changed them.
    pub auth: BTreeMap<u64, AuthModel>,
    /// `None` unless the run checks backups, because it copies all leases for each entry.
    pub entry_history: Option<EntryHistory>,
}

#[derive(Default)]
struct NewestBoot {
    boot: u64,
    /// The highest request counter of that boot.
    highest: u64,
}

impl Default for ExpectedState {
    fn default() -> Self {
        ExpectedState::restored(&State::bootstrapped(BOOTSTRAP.index))
    }
}

impl ExpectedState {
    /// Starts from a state that has only keys.
    pub fn restored(state: &State) -> Self {
        ExpectedState {
            model: StoreModel::restored(state),
            store: state.clone().into(),
            seen: BTreeSet::new(),
            newest: BTreeMap::new(),
            results: BTreeMap::new(),
            auth: [(0, AuthModel::default())].into(),
            entry_history: None,
        }
    }

    /// Applies an entry, and returns the values of its plain writes. Fails if the store disagrees
    /// with the model.
    pub fn apply(&mut self, position: LogPosition, payload: &Payload) -> Result<Vec<(Bytes, Header)>, String> {
        let LogPosition { index, term } = position;
        let mut envelopes = Vec::new();
        for (request, command) in payload.iter() {
            if self.is_new(request) {
                envelopes.push(Envelope::decode(command).expect("the leader has checked the command"));
            }
        }
        let entry = Entry::new(position, payload);
        self.store.before_entry(&entry, &envelopes);
        self.model.begin_entry(&entry);
        let auth_version = self.model.auth.version;
        let mut written = Vec::new();
        for envelope in envelopes {
            let mut found = self.store.apply(position, envelope.clone(), self.store.last_entry_time());
            found.iter_mut().for_each(clear_expiries);
            self.copy_compacted();
            let expected = self.model.apply(&envelope, found.len());
            if found != expected {
                return Err(format!("{envelope:?} in entry {index} returns {found:?} instead of {expected:?}"));
            }
            if let (None, [Command::Put { value, .. }]) = (envelope.idempotency_key, &envelope.commands[..]) {
                written.push((Bytes::copy_from_slice(value), Header { index, term, revision: self.model.revision }));
            }
            self.results.entry(index).or_default().extend(expected);
        }
        self.store.after_entry();
        self.copy_compacted();
        if self.model.auth.version != auth_version {
            self.auth.insert(index, self.model.auth.clone());
        }
        if let Some(history) = &mut self.entry_history {
            history.record(&self.model);
        }
        Ok(written)
    }

    pub fn history_bytes_max(&self) -> u64 {
        self.store.expect_loaded().history_bytes_max()
    }

    /// Returns whether a member's history may start at this revision. A snapshot already lacks the
    /// large chunks that the other members drop with their next entry.
    pub fn may_be_compacted_to(&self, revision: u64) -> bool {
        if revision == self.model.compacted {
            return true;
        }
        let mut snapshot = Vec::new();
        self.store.snapshot()(&mut snapshot).expect("writing to memory succeeds");
        read_snapshot(&snapshot[..]).is_ok_and(|restored| restored.compacted() == revision)
    }

    /// Copies the store's oldest revision to the model. No run fills a history of the normal size.
    fn copy_compacted(&mut self) {
        if HISTORY_BYTES_MIN.is_tiny() {
            self.model.compacted = self.model.compacted.max(self.store.summary().compacted);
        }
    }

    /// Records a request, and returns false if the members must skip it.
    fn is_new(&mut self, request: RequestId) -> bool {
        let NewestBoot { boot, highest } = self.newest.entry(request.node.0).or_default();
        // The process of an older boot is gone. The state machine skips its remaining writes.
        if request.boot < *boot {
            return false;
        }
        if request.boot > *boot {
            (*boot, *highest) = (request.boot, 0);
        }
        // The state machine also skips writes that are older than its window.
        if request.counter + WINDOW_SIZE.get() as u64 <= *highest || !self.seen.insert(request) {
            return false;
        }
        *highest = request.counter.max(*highest);
        true
    }
}
