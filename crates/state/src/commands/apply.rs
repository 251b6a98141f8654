//! Applies the commands of log entries to the state.
//!
//! For each entry, the log calls [`State::before_entry`], then [`State::apply`] for each envelope,
//! and then [`State::after_entry`]. Each command passes through these steps:
//!
//! ```text
//! apply_command   checks the client's permissions
//! run_once        returns the stored result of a retry; only with an idempotency key
//! run_recorded    records the author in the history, and the effects in the backup journal
//! run             changes the state
//! ```
//!
//! # The history's limit
//!
//! While the history exceeds its size limit, the store drops the oldest chunks. All members must
//! drop a chunk at the same step, so they follow one rule: **a small chunk is dropped immediately,
//! and a large chunk at the start of the next entry that has an envelope.**
//!
//! A chunk is large if it has more than [`FREED_INLINE_CHANGES_MAX`] changes, as after a mass
//! deletion. Freeing a large chunk would block the readers. So the entry that drops it counts as
//! [slow](super::slow_entries), and the log applies that entry to a copy of the state.
//!
//! "Immediately" means after each entry, and also before each transaction. The second check is
//! needed because many transactions may share an entry, and each of them may copy values into the
//! history.

use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::{LogPosition, Space};

use super::txn::Draft;
use crate::auth::authorize::Requirement;
use crate::command::{self, AuthChange, Closing, Command, Envelope, Identity, KeyRange, Op};
use crate::cost::{Cost, WorkLimit};
use crate::history::{Author, FREED_INLINE_CHANGES_MAX};
use crate::map::key::Key;
use crate::map::tree::Count;
use crate::map::value::Value;
use crate::observer::Observer;
use crate::result::{ApplyError, AuthError, CommandResult, Denial, Output, Results};
use crate::{EntryHeader, State};

/// What the commands of an envelope share.
#[derive(Clone, Copy)]
struct EnvelopeContext<'a> {
    position: LogPosition,
    identity: Identity<'a>,
    idempotency_key: Option<&'a [u8]>,
    work_limit: &'a WorkLimit,
    /// Receives the changes that the history drops, because watchers may still need them.
    observer: &'a dyn Observer,
}

impl State {
    /// Advances the applied index and the clock, expires what is overdue, and brings the history
    /// within its limit.
    pub fn before_entry(&mut self, entry: &EntryHeader, envelopes: &[Envelope<'_>], observer: &dyn Observer) {
        assert_eq!(entry.position.index, self.applied + 1, "entries are applied in order and without a gap");
        self.applied = entry.position.index;
        self.log_hash = entry.log_hash;
        self.advance_time(entry);

        let [first, others @ ..] = envelopes else { return };
        // Loads the keys of all writes into the CPU cache at the same time.
        let has_several_commands = first.commands.len() + others.len() > 1;
        if has_several_commands {
            let commands = envelopes.iter().flat_map(|envelope| &envelope.commands);
            self.keys.prefetch(commands.filter_map(key_to_prefetch), Value::touch);
        }
        self.drop_excess_chunks(observer);
    }

    /// Runs the commands of an envelope in order.
    ///
    /// A command that exceeds the work limit is *deferred*. That command and the commands after it
    /// change nothing and have no result. The member that proposed them retries them, and puts a
    /// deferred write in a long envelope, which has a higher limit.
    pub fn apply(&mut self, position: LogPosition, envelope: &Envelope<'_>, observer: &dyn Observer) -> Results {
        let Envelope { identity, idempotency_key, is_long, ref commands, format } = *envelope;
        self.format = self.format.max(format);
        let identity = identity.unwrap_or(Identity::ANONYMOUS);
        let work_limit = &WorkLimit::new(Cost::limit_of(envelope));
        let context = EnvelopeContext { position, identity, idempotency_key, work_limit, observer };
        // An entry expires only a limited number of keys, but a command must never see an overdue
        // key. So first expire the keys that this envelope names.
        self.expire_named(envelope);

        let mut results = Results::new();
        for command in commands {
            // The first command of a long envelope cannot get a higher limit, so its error is
            // final.
            let has_largest_limit = is_long && results.is_empty();
            match self.apply_command(context, command) {
                CommandResult { result: Err(error), .. } if error.exceeds_work_limit() && !has_largest_limit => break,
                // The later scripts in this envelope have seen the writes of the failed script, so
                // they must not be applied.
                result if matches!(command, Command::Script(_)) && !result.has_succeeded() => {
                    results.push(result);
                    break;
                }
                result => results.push(result),
            }
        }
        self.expire_closed(envelope);
        results
    }

    /// Shortens the history after the last envelope of an entry.
    pub fn after_entry(&mut self, observer: &dyn Observer) {
        self.drop_small_excess_chunks(observer);
    }

    /// Drops the oldest chunks of the history until it is within its limit.
    fn drop_excess_chunks(&mut self, observer: &dyn Observer) {
        self.shorten_history(usize::MAX, observer);
    }

    /// Like [`State::drop_excess_chunks`], but stops at the first large chunk.
    fn drop_small_excess_chunks(&mut self, observer: &dyn Observer) {
        self.shorten_history(FREED_INLINE_CHANGES_MAX.get(), observer);
    }

    fn apply_command(&mut self, context: EnvelopeContext<'_>, command: &Command<'_>) -> CommandResult {
        let result = match (self.authorize_command(context.identity, command), context.idempotency_key) {
            (Err(denial), _) => Err(denial.into()),
            // A user without any write permission must not use up the space for stored results. So
            // the store ignores such a user's idempotency key.
            (Ok(()), Some(key)) if self.authorize(context.identity, Requirement::Writer).is_ok() => {
                return self.run_once(context, key, command);
            }
            (Ok(()), _) => self.run_recorded(context, command),
        };
        CommandResult::new(self.revision, result)
    }

    /// Checks a client's permissions for a command.
    fn authorize_command(&self, identity: Identity<'_>, command: &Command<'_>) -> Result<(), Denial> {
        // Members send these commands on their own behalf, so they need no client's permissions.
        if matches!(
            command,
            Command::Settings { .. } | Command::RenewTokens(_) | Command::RecordBackup { .. } | Command::CloseLeases(_)
        ) {
            return Ok(());
        }
        self.authorize(identity, Requirement::Command(command))
    }

    /// Runs a command and stores its result under the idempotency `key`. A retry gets the result
    /// and the revision of the first run instead.
    fn run_once(&mut self, context: EnvelopeContext<'_>, key: &[u8], command: &Command<'_>) -> CommandResult {
        let hash = command::hash(command);
        if let Some(first) = self.stored_result(key, hash, context.work_limit) {
            count_reached("store: a retry gets its stored result");
            return first;
        }

        let result = if self.stored_results.is_full() {
            Err(ApplyError::TooManyResults)
        } else {
            self.run_recorded(context, command)
        };
        let result = CommandResult::new(self.revision, result);
        if !result.result.as_ref().is_err_and(ApplyError::is_temporary) {
            self.stored_results.keep(key, hash, &command::to_bytes(&result), self.clock);
        }
        result
    }

    /// Runs a command, and records its origin in the history and its effects in the journal.
    fn run_recorded(&mut self, context: EnvelopeContext<'_>, command: &Command<'_>) -> Result<Output, ApplyError> {
        // Without authentication, the user name is unverified, so it is not recorded.
        let user = if self.auth.is_enabled() { context.identity.user } else { "" };
        let old_revision = self.revision;
        let old_auth_version = self.auth.version;
        let result = self.run(context, command);

        if self.revision != old_revision {
            self.history.record_origin(self.revision, self.log_time.unix_millis, Author::Client(user));
        }
        // An ignored `AuthChange::Bootstrap` succeeds without an effect, and must not be replayed.
        if self.journal.is_recording()
            && let Ok(output) = &result
            && (self.auth.version != old_auth_version || !matches!(command, Command::Auth(_)))
        {
            self.journal_command(command, output, user);
        }
        result
    }

    fn run(&mut self, context: EnvelopeContext<'_>, command: &Command<'_>) -> Result<Output, ApplyError> {
        if self.alarm.is_some() && command.space() == Space::Takes {
            return Err(ApplyError::NoSpace);
        }

        let EnvelopeContext { position, identity, idempotency_key, work_limit, observer } = context;
        let term = position.term;
        match *command {
            Command::Put { key, value } => {
                self.put(key, value);
                Ok(Output::Put)
            }
            Command::Txn(_) | Command::Script(_) => {
                self.drop_small_excess_chunks(observer);
                // A script's TTLs start at the time when the script ran, which was before this
                // entry.
                let now = if let Command::Script(script) = command {
                    self.time_back_at(script.log_time)
                } else {
                    self.time()
                };
                self.transact(now, command.blocks(), idempotency_key, work_limit)
            }
            Command::Compact { revision } => self.compact(revision, observer),
            Command::Grant { lease, ttl_millis } => self.grant(term, lease, ttl_millis, identity.user),
            Command::Revoke { lease } => self.revoke(lease, work_limit),
            Command::Renew { ref leases } | Command::OpenLeases { ref leases } => {
                let opens = matches!(command, Command::OpenLeases { .. });
                Ok(Output::Renewed(leases.iter().map(|lease| self.renew(position, *lease, opens)).collect()))
            }
            Command::CloseLeases(ref closings) => {
                for &Closing { lease, opening, deadline } in closings {
                    self.leases.close(lease, opening, self.clock_back_at(deadline));
                }
                Ok(Output::Done)
            }
            Command::Alarm { member } => {
                self.alarm = member;
                Ok(Output::Done)
            }
            Command::Settings { history_bytes_max } => {
                self.history_bytes_max = history_bytes_max;
                Ok(Output::Done)
            }
            Command::Auth(ref change) => {
                let is_late_bootstrap = **change == AuthChange::Bootstrap && !self.is_new();
                if !is_late_bootstrap {
                    self.auth.change(AuthChange::clone(change))?;
                }
                Ok(Output::Done)
            }
            Command::IssueToken(_) if !self.auth.is_enabled() => Err(AuthError::NotEnabled.into()),
            Command::IssueToken(hash) => {
                self.auth.tokens.issue(hash, identity.user, self.auth.version, self.clock)?;
                Ok(Output::Done)
            }
            Command::RevokeToken(hash) => {
                self.auth.tokens.remove(&hash);
                Ok(Output::Done)
            }
            Command::RenewTokens(ref hashes) => {
                for hash in hashes {
                    self.auth.tokens.renew(*hash, self.clock);
                }
                Ok(Output::Done)
            }
            Command::RecordBackup { term: proposed_in, record, ref journal } => {
                // The command of a deposed leader is ignored.
                if proposed_in == term {
                    self.backup_record = record.into();
                    self.change_journal(**journal);
                }
                Ok(Output::Done)
            }
        }
    }

    /// Restarts the TTL of a lease. Returns the TTL, or `None` if the lease does not exist.
    fn renew(&mut self, position: LogPosition, lease: u64, opens: bool) -> Option<u64> {
        // An open lease must stay open. The leader may have renewed the lease in memory after
        // appending this entry, so only the leader knows the real deadline.
        let opens = opens || self.leases.opening(lease).is_some();
        let ttl_millis = self.leases.renew(lease, self.clock, position.term)?;
        if opens {
            self.leases.open(lease, position.index);
        }
        Some(ttl_millis)
    }

    fn revoke(&mut self, lease: u64, work_limit: &WorkLimit) -> Result<Output, ApplyError> {
        if self.leases.get(lease).is_none() {
            return Err(ApplyError::LeaseNotFound(lease));
        }
        // In a long envelope, a lease may have any number of keys.
        if !work_limit.is_long() {
            for _ in self.leases.keys(lease) {
                work_limit.visit(1)?;
            }
        }
        Ok(Output::Revoked { keys: self.end_lease(lease) as u64 })
    }

    /// Removes a lease and its keys, in one revision. Returns the number of keys.
    pub(crate) fn end_lease(&mut self, lease: u64) -> usize {
        let keys: Vec<Key> = self.leases.keys(lease).map(Key::from).collect();
        let count = keys.len();
        if let [key] = &keys[..] {
            // Each TTL ends this way. Without a draft, it takes two searches fewer.
            let before = self.keys.remove_existing(key, Count(1));
            self.revision += 1;
            self.record_change(key, Some(&before), None);
        } else {
            let mut draft = Draft::new(self, self.time());
            for key in keys {
                draft.delete(&KeyRange::One(key[..].into()));
            }
            draft.commit();
        }
        // A lease that belongs to a single key was already removed with that key.
        if self.leases.get(lease).is_some() {
            self.leases.remove(lease);
        }
        count
    }
}

/// Returns the key that a command probably writes.
#[inline]
fn key_to_prefetch<'c>(command: &'c Command<'_>) -> Option<&'c [u8]> {
    if let Command::Put { key, .. } = command {
        return Some(key);
    }
    let Command::Txn(blocks) = command else { return None };
    let block = blocks.first()?;
    match (block.when.first(), block.then.first()) {
        // A conditional update compares the key that it writes.
        (Some(compare), _) => Some(compare.keys.start()),
        // A put with an idempotency key, a TTL or a lease is a transaction too.
        (None, Some(Op::Put { key, .. })) => Some(key),
        (None, _) => None,
    }
}
