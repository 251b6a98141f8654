//! Applies the commands of log entries to the state.

use raftkv_base::rare_paths::count_reached;
use raftkv_log::{Entry, LogPosition, Space};

use super::auth::authorize::Requirement;
use super::cost::{Cost, WorkLimit};
use super::history::{Author, DROPPED_CHANGES_MAX};
use super::key::Key;
use super::observer::Observer;
use super::result::{ApplyError, AuthError, CommandResult, Denial, Output, Results};
use super::state::State;
use super::txn::Draft;
use super::value::Value;
use crate::command::{self, AuthChange, Command, Envelope, Identity, KeyRange};

/// What the commands of an envelope share.
#[derive(Clone, Copy)]
struct Context<'a> {
    position: LogPosition,
    identity: Identity<'a>,
    idempotency_key: Option<&'a [u8]>,
    work_limit: &'a WorkLimit,
    observer: &'a dyn Observer,
}

impl State {
    pub(crate) fn before_entry(&mut self, entry: &Entry<'_>, envelopes: &[Envelope<'_>], observer: &dyn Observer) {
        assert_eq!(entry.index, self.applied + 1, "entries are applied in order and without a gap");
        self.applied = entry.index;
        self.log_hash = entry.chain_hash(self.log_hash);
        self.advance_time(entry);
        let [first, others @ ..] = envelopes else { return };
        // Loads the keys of all writes into the CPU cache at the same time.
        if first.commands.len() + others.len() > 1 {
            let keys = envelopes.iter().flat_map(|envelope| &envelope.commands).filter_map(|command| match command {
                Command::Put { key, .. } => Some(*key),
                // A conditional update compares the key that it writes.
                Command::Txn(blocks) => blocks.first()?.when.first().map(|compare| compare.keys.start()),
                _ => None,
            });
            self.keys.prefetch(keys, Value::touch);
        }
        self.shorten_history(usize::MAX, observer);
    }

    /// Runs the commands of an envelope in order. If one exceeds the work limit, it and the rest
    /// change nothing and have no result. The member proposes them again, with the limit of
    /// `is_long`.
    pub(crate) fn apply(&mut self, position: LogPosition, envelope: &Envelope<'_>, observer: &dyn Observer) -> Results {
        let Envelope { identity, idempotency_key, is_long, ref commands } = *envelope;
        let identity = identity.unwrap_or(Identity::ANONYMOUS);
        let work_limit = &WorkLimit::new(Cost::limit_of(envelope));
        let context = Context { position, identity, idempotency_key, work_limit, observer };
        self.expire_named(envelope);
        let mut results = Results::new();
        for command in commands {
            let has_largest_limit = is_long && results.is_empty();
            match self.apply_command(context, command) {
                CommandResult { result: Err(error), .. } if error.exceeds_work_limit() && !has_largest_limit => break,
                result if matches!(command, Command::Script(_)) && !result.has_succeeded() => {
                    results.push(result);
                    break;
                }
                result => results.push(result),
            }
        }
        results
    }

    pub(crate) fn after_entry(&mut self, observer: &dyn Observer) {
        self.shorten_history(DROPPED_CHANGES_MAX.get(), observer);
    }

    fn apply_command(&mut self, context: Context<'_>, command: &Command<'_>) -> CommandResult {
        let result = match (self.check(context.identity, command), context.idempotency_key) {
            (Err(denial), _) => Err(denial.into()),
            // A user that may write nothing must not use up the space for stored results.
            (Ok(()), Some(key)) if self.authorize(context.identity, Requirement::Writer).is_ok() => {
                return self.run_once(context, key, command);
            }
            (Ok(()), _) => self.run_recorded(context, command),
        };
        CommandResult::new(self.revision, result)
    }

    /// Checks a client's permissions for a command.
    fn check(&self, identity: Identity<'_>, command: &Command<'_>) -> Result<(), Denial> {
        match command {
            // Members send these in their own name.
            Command::Settings { .. } | Command::RenewTokens(_) | Command::RecordBackup { .. } => Ok(()),
            command => self.authorize(identity, Requirement::Command(command)),
        }
    }

    /// Runs a command, or returns the result and the revision of its first run.
    fn run_once(&mut self, context: Context<'_>, key: &[u8], command: &Command<'_>) -> CommandResult {
        let hash = command::hash(command);
        if let Some(first) = self.stored_result(key, hash, context.work_limit) {
            count_reached("store: a retry gets its stored result");
            return first;
        }
        let is_full = self.stored_results.is_full();
        let result = if is_full { Err(ApplyError::TooManyResults) } else { self.run_recorded(context, command) };
        let result = CommandResult::new(self.revision, result);
        if !result.result.as_ref().is_err_and(ApplyError::is_temporary) {
            self.stored_results.keep(key, hash, command::to_bytes(&result), self.clock_millis);
        }
        result
    }

    /// Runs a command, and records its origin in the history and its effects in the journal.
    fn run_recorded(&mut self, context: Context<'_>, command: &Command<'_>) -> Result<Output, ApplyError> {
        // Without authentication, the name is only a claim.
        let user = if self.auth.is_enabled() { context.identity.user } else { "" };
        let (revision, auth_version) = (self.revision, self.auth.version);
        let result = self.run(context, command);
        if self.revision != revision {
            self.history.attribute(self.revision, self.log_time.unix_millis, Author::Client(user));
        }
        if self.journal.is_recording()
            && let Ok(output) = &result
            && (self.auth.version != auth_version || !matches!(command, Command::Auth(_)))
        {
            self.journal_command(command, output, user);
        }
        result
    }

    fn run(&mut self, context: Context<'_>, command: &Command<'_>) -> Result<Output, ApplyError> {
        let Context { position, identity, idempotency_key, work_limit, observer } = context;
        let term = position.term;
        match *command {
            _ if self.alarm.is_some() && command.space() == Space::Takes => return Err(ApplyError::NoSpace),
            Command::Put { key, value } => {
                self.put(key, value);
                return Ok(Output::Put);
            }
            Command::Txn(_) | Command::Script(_) => {
                // Many transactions may share an entry, and each may copy values into the history.
                self.shorten_history(DROPPED_CHANGES_MAX.get(), observer);
                let now = match command {
                    Command::Script(script) => self.time_back_at(script.log_time),
                    _ => self.time(),
                };
                return self.transact(now, command.blocks(), idempotency_key, work_limit);
            }
            Command::Compact { revision } => return self.compact(revision, observer),
            Command::Bump { revision } => return self.bump(revision, observer),
            Command::Grant { lease, ttl_millis } => return self.grant(term, lease, ttl_millis, identity.user),
            Command::Revoke { lease } => return self.revoke(lease, work_limit),
            Command::Renew { ref leases } => {
                let ttls = leases.iter().map(|lease| self.leases.renew(*lease, self.clock_millis, term));
                return Ok(Output::Renewed(ttls.collect()));
            }
            Command::Alarm { member } => self.alarm = member,
            Command::Settings { history_bytes_max } => self.history_bytes_max = history_bytes_max,
            Command::Auth(ref change) if **change == AuthChange::Bootstrap && !self.is_new() => {}
            Command::Auth(ref change) => self.auth.change(AuthChange::clone(change))?,
            Command::IssueToken(_) if !self.auth.is_enabled() => return Err(AuthError::NotEnabled.into()),
            Command::IssueToken(hash) => {
                self.auth.tokens.issue(hash, identity.user, self.auth.version, self.clock_millis)?;
            }
            Command::RevokeToken(hash) => {
                self.auth.tokens.remove(&hash);
            }
            Command::RenewTokens(ref hashes) => {
                hashes.iter().for_each(|hash| self.auth.tokens.renew(*hash, self.clock_millis));
            }
            Command::RecordBackup { term: proposed_in, record, ref journal } => {
                if proposed_in == term {
                    self.backup_record = record.into();
                    self.change_journal(**journal);
                }
            }
        }
        Ok(Output::SettingsChanged)
    }

    fn revoke(&mut self, lease: u64, work_limit: &WorkLimit) -> Result<Output, ApplyError> {
        self.leases.get(lease).ok_or(ApplyError::LeaseNotFound(lease))?;
        if !work_limit.is_long() {
            self.leases.keys(lease).try_for_each(|_| work_limit.visit(1))?;
        }
        Ok(Output::Revoked { keys: self.end_lease(lease) as u64 })
    }

    /// Removes a lease and its keys, in one revision. Returns the number of keys.
    pub(super) fn end_lease(&mut self, lease: u64) -> usize {
        let keys: Vec<Key> = self.leases.keys(lease).map(Key::from).collect();
        let count = keys.len();
        let mut draft = Draft::new(self, self.time());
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
}
