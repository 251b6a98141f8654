//! Applies log entries: the store's implementation of [`StateMachine`].

use std::io::Read;

use raftkv_log::{Entry, Error, LogPosition, Space, StateMachine, WriteSnapshot};

use super::auth::authorize::Requirement;
use super::auth::tokens::Token;
use super::cost::{Cost, WorkLimit};
use super::deadlines::Ends;
use super::history::DROPPED_CHANGES_MAX;
use super::key::Key;
use super::result::{ApplyError, AuthError, CommandResult, Denial, Output};
use super::snapshot::{read_snapshot, write_snapshot};
use super::state::State;
use super::txn::Draft;
use super::value::Value;
use crate::command::{self, AuthChange, Command, Identity, KeyRange};

/// A timestamp stops expiring leases after this many keys or empty leases, because other writes
/// wait meanwhile. The next timestamp expires the rest.
pub(super) const EXPIRED_KEYS_MAX: u64 = 5000;

impl StateMachine for State {
    type Command<'a> = Command<'a>;
    type Output = CommandResult;

    const FORMAT: u32 = command::FORMAT as u32;

    fn initial(index: u64) -> Self {
        State::bootstrapped(index)
    }

    fn decode(bytes: &[u8]) -> Result<Command<'_>, Error> {
        Ok(Command::decode(bytes)?)
    }

    fn format(command: &[u8]) -> Option<u32> {
        Command::format(command)
    }

    fn space(command: &[u8]) -> Space {
        Command::decode(command).map_or(Space::Takes, |command| command.space())
    }

    fn copy_for(&self, entry: &Entry<'_>) -> Option<Self> {
        self.is_slow(entry).then(|| self.clone())
    }

    fn before_entry(&mut self, entry: &Entry<'_>, commands: &[Command<'_>]) {
        assert_eq!(entry.index, self.applied + 1, "entries are applied in order and without a gap");
        // Loads the keys of all writes into the CPU cache at the same time.
        if commands.len() > 1 || matches!(commands, [Command::Batch(_)]) {
            self.keys.prefetch(commands.iter().flat_map(Command::put_keys), Value::touch);
        }
        self.applied = entry.index;
        self.log_hash = entry.chain_hash(self.log_hash);
        if !commands.is_empty() {
            self.shorten_history(usize::MAX);
        }
    }

    fn apply(&mut self, position: LogPosition, command: Command<'_>) -> CommandResult {
        let (identity, command) = match command {
            Command::As { identity, command } => (identity, decode_inner(command)),
            command => (Identity::ANONYMOUS, command),
        };
        let (command, cost) = match command {
            Command::Put { key, value } if self.alarm.is_none() && self.check(identity, &command).is_ok() => {
                self.put(key, value);
                return CommandResult { revision: self.revision, result: Ok(Output::Put) };
            }
            Command::Long(command) => (decode_inner(command), Cost::LONG),
            command => {
                let cost = Cost::ordinary(command.operations());
                (command, cost)
            }
        };
        self.run_or_defer(Context { position, identity, work_limit: &WorkLimit::new(cost) }, command)
    }

    fn after_entry(&mut self) {
        self.shorten_history(DROPPED_CHANGES_MAX);
    }

    fn snapshot(&self) -> WriteSnapshot {
        let mut state = self.clone();
        Box::new(move |out| {
            state.shorten_history(usize::MAX);
            write_snapshot(&state, out)
        })
    }

    fn restore(index: u64, data: &mut dyn Read) -> Result<Self, Error> {
        let state = read_snapshot(data)?;
        if state.applied() != index {
            return Err(format!("the snapshot holds the state at {}", state.applied()).into());
        }
        Ok(state)
    }
}

fn decode_inner(command: &[u8]) -> Command<'_> {
    Command::decode(command).expect("decoding the outer command has checked it")
}

/// Where and for which client a command runs.
#[derive(Clone, Copy)]
struct Context<'a> {
    position: LogPosition,
    identity: Identity<'a>,
    work_limit: &'a WorkLimit,
}

impl State {
    /// Runs a command. If it exceeds a work limit that is not the largest possible, it is deferred.
    fn run_or_defer(&mut self, context: Context<'_>, command: Command<'_>) -> CommandResult {
        // In a long batch, only the first command has the whole work limit. Later ones get another try.
        let has_largest = context.work_limit.is_long() && context.work_limit.spent() == Cost::default();
        match self.run(context, command) {
            CommandResult { revision, result: Err(error) } if error.exceeds_work_limit() && !has_largest => {
                CommandResult { revision, result: Err(ApplyError::Deferred) }
            }
            output => output,
        }
    }

    /// Checks a client's permissions for a command.
    fn check(&self, identity: Identity<'_>, command: &Command<'_>) -> Result<(), Denial> {
        match command {
            // Members send these in their own name.
            Command::Clock { .. } | Command::RequestClock | Command::Settings { .. } | Command::RenewTokens(_) => {
                Ok(())
            }
            // Each of its commands is checked when it runs, and fails alone.
            Command::Batch(_) => Ok(()),
            command => self.authorize(identity, Requirement::Command(command)),
        }
    }

    fn run(&mut self, context: Context<'_>, command: Command<'_>) -> CommandResult {
        let Context { position: position @ LogPosition { index, term }, identity, work_limit } = context;
        if let Err(denial) = self.check(identity, &command) {
            return CommandResult { revision: self.revision, result: Err(denial.into()) };
        }
        let result = match command {
            Command::Put { .. } | Command::Txn(_) | Command::Grant { .. } if self.alarm_rejects(&command) => {
                Err(ApplyError::NoSpace)
            }
            Command::Put { key, value } => {
                self.put(key, value);
                Ok(Output::Put)
            }
            Command::Txn(blocks) => {
                // Many transactions may share an entry, and each may copy values into the history.
                self.shorten_history(DROPPED_CHANGES_MAX);
                self.transact(index, &blocks, None, work_limit)
            }
            Command::Compact { revision } => self.compact(revision),
            Command::Bump { revision } => self.bump(revision),
            Command::Grant { lease, ttl_millis } => self.grant(position, lease, ttl_millis),
            Command::Revoke { lease } => self.revoke(lease, work_limit),
            Command::Renew { leases } => {
                Ok(Output::Renewed(leases.into_iter().map(|lease| self.leases.renew(lease, position)).collect()))
            }
            Command::Clock { term: proposed_in, applied, now_millis, grace_millis } => {
                // A deposed leader's timestamp is ignored: its successor has its own clock.
                if proposed_in == term {
                    self.leases.on_election(term, grace_millis);
                    self.set_clock(applied, now_millis);
                }
                Ok(Output::ClockRead)
            }
            Command::RequestClock => {
                self.is_clock_requested = true;
                Ok(Output::ClockRead)
            }
            Command::Alarm { member } => {
                self.alarm = member;
                Ok(Output::SettingsChanged)
            }
            // A retry also gets the revision of the original result.
            Command::Once { id, command } => return self.run_once(context, id, command),
            Command::Batch(commands) => {
                let outputs = commands.into_iter().map(|command| self.run_or_defer(context, decode_inner(command)));
                Ok(Output::Batch(
                    outputs.take_while(|output| !matches!(output.result, Err(ApplyError::Deferred))).collect(),
                ))
            }
            Command::Settings { history_bytes_max } => {
                self.history_bytes_max = history_bytes_max;
                Ok(Output::SettingsChanged)
            }
            Command::Auth(AuthChange::Bootstrap) if !self.is_new() => Ok(Output::SettingsChanged),
            Command::Auth(change) => {
                self.auth.change(change).map(|()| Output::SettingsChanged).map_err(ApplyError::Auth)
            }
            Command::IssueToken(_) if !self.auth.is_enabled() => Err(AuthError::NotEnabled.into()),
            Command::IssueToken(hash) => {
                let (user, auth_version) = (identity.user.to_owned(), self.auth.version());
                let token = Token { user, issued: index, auth_version, ends: Ends::AfterEntry(index) };
                self.auth.tokens.add(hash, token);
                Ok(Output::SettingsChanged)
            }
            Command::RenewTokens(hashes) => {
                hashes.into_iter().for_each(|hash| self.auth.tokens.renew(hash, index));
                Ok(Output::SettingsChanged)
            }
            Command::Long(_) | Command::As { .. } => unreachable!("decoding rejects a nested {command:?}"),
        };
        CommandResult { revision: self.revision, result }
    }

    fn alarm_rejects(&self, command: &Command<'_>) -> bool {
        self.alarm.is_some() && command.space() == Space::Takes
    }

    fn revoke(&mut self, lease: u64, work_limit: &WorkLimit) -> Result<Output, ApplyError> {
        self.leases.get(lease).ok_or(ApplyError::LeaseNotFound(lease))?;
        if !work_limit.is_long() {
            work_limit.visit_all(self.leases.keys(lease))?;
        }
        self.end_lease(lease);
        Ok(Output::Revoked)
    }

    /// Removes a lease and its keys, in one revision. Returns the number of keys.
    fn end_lease(&mut self, lease: u64) -> u64 {
        let keys: Vec<Key> = self.leases.keys(lease).map(Key::from).collect();
        let count = keys.len() as u64;
        let mut draft = Draft::new(self, 0);
        for key in keys {
            draft.delete(&KeyRange::One(key[..].into()));
        }
        draft.commit();
        // The lease of a single key ends with the key.
        if self.leases.get(lease).is_some() {
            self.leases.remove(lease);
        }
        count
    }

    fn set_clock(&mut self, applied: u64, now_millis: u64) {
        self.clock_millis = self.clock_millis.max(now_millis);
        self.is_clock_requested = false;
        self.stored_results.on_clock(applied, self.clock_millis);
        self.auth.tokens.on_clock(applied, self.clock_millis);
        self.leases.on_clock(applied, self.clock_millis);
        let mut keys = 0;
        while let Some(lease) = self.leases.due(self.clock_millis).filter(|_| keys < EXPIRED_KEYS_MAX) {
            // A lease without keys takes time, too.
            keys += if self.leases.claim_grace(lease) { 1 } else { self.end_lease(lease).max(1) };
        }
    }

    fn run_once(&mut self, context: Context<'_>, id: &[u8], command: &[u8]) -> CommandResult {
        let Context { position, work_limit, .. } = context;
        if let Some(output) = self.stored_result(id, command, work_limit) {
            return output;
        }
        if self.stored_results.is_full() {
            return CommandResult { revision: self.revision, result: Err(ApplyError::TooManyResults) };
        }
        let output = match decode_inner(command) {
            inner if self.alarm_rejects(&inner) => {
                return CommandResult { revision: self.revision, result: Err(ApplyError::NoSpace) };
            }
            Command::Txn(blocks) => {
                let result = self.transact(position.index, &blocks, Some(id), work_limit);
                CommandResult { revision: self.revision, result }
            }
            // All other results are small.
            other => self.run(context, other),
        };
        // A later attempt may have the space or the work limit that this one lacked.
        if !matches!(output.result, Err(error) if error == ApplyError::TooManyLargeResults || error.exceeds_work_limit())
        {
            self.stored_results.keep(id, command, command::to_bytes(&output), position.index);
        }
        output
    }

    /// Applies an entry with one write.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn apply_one(&mut self, command: &bytes::Bytes) -> Result<CommandResult, Error> {
        let request = raftkv_log::channel::RequestId { node: 1, boot: 1, counter: self.applied };
        let writes = raftkv_log::channel::Writes::one(request, command.clone());
        let (entry, mut result) = (Entry::new(self.applied + 1, 1, &writes), None);
        raftkv_log::state_machine::apply_entry(self, &entry, |output| result = Some(output))?;
        Ok(result.expect("each command has a result"))
    }
}
