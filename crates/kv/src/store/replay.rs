//! Writes the effects of commands to the journal, and replays them on a backup.

use std::iter;

use super::history::{Author, History, Origin};
use super::journal::{Journal, Record};
use super::past::{Moment, PastChange};
use super::result::Output;
use super::state::State;
use super::value::{Value, try_unpack};
use crate::command::{self, Command, JournalChange, JournalPosition};

/// Why records cannot be replayed. The state is then unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ReplayError {
    #[error("it does not continue the file before it")]
    Discontinuity,
    #[error("it has an invalid record")]
    InvalidRecord,
    #[error("the keys after its changes differ from the hash in its header")]
    StateMismatch,
}

impl State {
    /// Returns the changes that are waiting for the archive.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(super) fn change_journal(&mut self, change: JournalChange) {
        match change {
            JournalChange::None => {}
            JournalChange::Reset { bytes_max } => {
                self.journal.reset(self.journal_position(self.unix_millis_of(self.revision)), bytes_max);
            }
            JournalChange::Release(position) => self.journal.release(position),
        }
    }

    /// Returns the position of the current state, except for its offset.
    fn journal_position(&self, revision_millis: u64) -> JournalPosition {
        let State { applied: index, revision, log_hash, content_hash, .. } = *self;
        let (unix_millis, step_back) = (self.log_time.unix_millis, self.journal.step_back);
        JournalPosition { offset: 0, index, revision, unix_millis, revision_millis, step_back, log_hash, content_hash }
    }

    /// Appends the effects of a successful command.
    ///
    /// Renewals of granted leases are left out, so that an idle cluster archives nothing. Those of
    /// a key's TTL are recorded, because no client renews it after a restore.
    pub(super) fn journal_command(&mut self, command: &Command<'_>, output: &Output, user: &str) {
        let lease = |id, owner| Some(Record::Lease { id, lease: self.leases.get(id)?, owner });
        let records = match (command, output) {
            (_, Output::Granted { lease: id, .. }) => Vec::from_iter(lease(*id, user)),
            (Command::Revoke { lease }, _) => vec![Record::LeaseEnd(*lease)],
            (Command::Renew { leases }, _) => {
                let is_of_key = |id: &&u64| self.leases.get(**id).is_some_and(|lease| lease.is_of_key);
                Vec::from_iter(leases.iter().filter(is_of_key).filter_map(|id| lease(*id, "")))
            }
            (Command::Auth(change), _) => vec![Record::Auth(change.clone())],
            _ => Vec::new(),
        };
        self.journal_changes(Some(user), records);
    }

    /// Appends the newest revision if the journal lacks it, and then the `other` records.
    /// An expiry has no `user`.
    pub(super) fn journal_changes(&mut self, user: Option<&str>, other: Vec<Record<'_>>) {
        let end = self.journal.end();
        let has_revision = self.revision > end.revision;
        if !self.journal.is_recording() || !has_revision && other.is_empty() {
            return;
        }
        let position =
            self.journal_position(if has_revision { self.log_time.unix_millis } else { end.revision_millis });
        let is_first = end.index != self.applied || self.journal.size_bytes() == 0;
        let time = is_first.then_some(Record::Time { clock_millis: self.clock_millis, log_time: self.log_time });
        let changes = self.history.of_newest(end.revision + 1).flat_map(|change| {
            let id = change.after.parts().map(|(revisions, _)| revisions.lease).filter(|id| *id != 0);
            let ttl = id.and_then(|id| self.leases.get(id).filter(|lease| lease.is_of_key).map(|lease| (id, lease)));
            let ttl = ttl.map(|(id, lease)| Record::Lease { id, lease, owner: "" });
            ttl.into_iter().chain(iter::once(Record::Key { key: change.key, packed: change.after.packed() }))
        });
        let revision = has_revision.then_some(Record::Revision(self.revision, user));
        self.journal.append(time.into_iter().chain(revision).chain(changes).chain(other), position);
    }

    /// Applies the `records` that a journal had between two positions to a backup, and stops at the
    /// moment `until`. Appends the changes of the wanted keys to `changes`. Returns whether it has
    /// applied all records.
    ///
    /// The result has no history, and lacks the renewals of leases.
    pub fn replay(
        &mut self,
        [start, end]: [JournalPosition; 2],
        mut records: &[u8],
        until: Option<Moment>,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        changes: &mut Vec<PastChange>,
    ) -> Result<bool, ReplayError> {
        if self.journal.end() != start {
            return Err(ReplayError::Discontinuity);
        }
        // If Unix time has stepped back, later times precede the revision that a time means.
        let revision_min = match until {
            Some(Moment::UnixMillis(millis)) => Journal::revision_at(records, millis).unwrap_or(0),
            _ => 0,
        };
        let mut is_complete = true;
        let mut author = Author::Expiry;
        while !records.is_empty() {
            let record: Record<'_> = command::take_compact(&mut records).ok_or(ReplayError::InvalidRecord)?;
            if self.revision >= revision_min && until.is_some_and(|until| self.is_after(&record, until)) {
                is_complete = false;
                break;
            }
            let mut wanted = None;
            match record {
                Record::Revision(_, user) => author = user.map_or(Author::Expiry, |user| Author::Client(user.into())),
                Record::Key { key, .. } if is_wanted(key) => wanted = Some((key, self.get(key))),
                _ => {}
            }
            self.replay_record(record).ok_or(ReplayError::InvalidRecord)?;
            if let Some((key, before)) = wanted {
                let revision = self.revision;
                let origin = Origin { first: revision, unix_millis: self.log_time.unix_millis, author: author.clone() };
                changes.push(PastChange { revision, origin, key: key.to_vec().into(), before, after: self.get(key) });
            }
        }
        if is_complete && (self.revision, self.content_hash) != (end.revision, end.content_hash) {
            return Err(ReplayError::StateMismatch);
        }
        self.forget_history();
        self.journal = Journal::at(if is_complete { end } else { JournalPosition::default() });
        Ok(is_complete)
    }

    /// Gives each granted lease its full TTL. Call it after the last replay, which lacks their
    /// renewals.
    pub fn renew_granted_leases(&mut self) {
        for (id, _) in self.leases.clone().granted() {
            self.leases.renew(id, self.clock_millis, self.time_term);
        }
    }

    /// Returns whether the next record happened after a moment.
    fn is_after(&self, record: &Record<'_>, moment: Moment) -> bool {
        match (moment, record) {
            (Moment::UnixMillis(until), Record::Time { log_time, .. }) => log_time.unix_millis > until,
            (Moment::Revision(until), Record::Revision(next, _)) => *next > until,
            (Moment::Revision(until), Record::Time { .. } | Record::Auth(_)) => self.revision >= until,
            _ => false,
        }
    }

    /// Returns `None` if no store could have written the record in this state.
    fn replay_record(&mut self, record: Record<'_>) -> Option<()> {
        match record {
            Record::Time { clock_millis, log_time } => {
                (clock_millis <= log_time.clock_millis).then_some(())?;
                self.clock_millis = clock_millis;
                self.log_time = log_time;
            }
            Record::Revision(revision, _) => {
                self.revision = (revision > self.revision).then_some(revision)?;
                // Each change of a key enters the history, which no restore uses.
                self.history = History::default();
                self.deleted = Default::default();
            }
            Record::Key { key, packed } => {
                let after = packed.map_or(Some(None), |packed| try_unpack(packed).map(Some))?;
                if let Some((revisions, _)) = after {
                    let is_lease_valid = revisions.lease == 0 || self.leases.get(revisions.lease).is_some();
                    (is_lease_valid && revisions.modify == self.revision).then_some(())?;
                }
                let after = after.map(|(revisions, value)| Value::new(value, revisions));
                let before = self.keys.replace(key, after.clone());
                self.record(&key.into(), before.as_ref(), after.as_ref());
            }
            Record::Lease { id, lease, .. } if self.leases.get(id).is_some() => self.leases.replace(id, lease),
            Record::Lease { id, lease, owner } => {
                self.leases.add(id, lease);
                self.leases.set_owner(id, owner);
            }
            Record::LeaseEnd(id) => {
                self.leases.keys(id).next().is_none().then_some(())?;
                // The lease of a single key has ended with the key.
                if self.leases.get(id).is_some() {
                    self.leases.remove(id);
                }
            }
            Record::Auth(change) => self.auth.change(*change).ok()?,
        }
        Some(())
    }
}
