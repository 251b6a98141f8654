//! Writes the effects of commands to the [`Journal`], and replays them during a restore.
//!
//! The *journal* holds the changes that are not archived yet, and the leader uploads its records as
//! archive files. A point-in-time restore loads a full backup, and passes each later archive file
//! to [`State::replay`].

use std::iter;

use crate::State;
use crate::command::{self, Command, JournalChange, JournalPosition, TTL_FORMAT};
use crate::history::{Author, Change, History, RevisionOrigin, Version};
use crate::journal::{Journal, JournalCopy, JournalRecord};
use crate::leases::{Lease, Leases};
use crate::map::value::{Value, try_unpack};
use crate::queries::past::{Moment, PastChange};
use crate::result::Output;

/// Why records cannot be replayed. The state is then unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ReplayError {
    #[error("it does not start where the previous file ends")]
    Discontinuity,
    #[error("it has an invalid record; try a newer raftkv or another copy of the file")]
    InvalidRecord,
    #[error("the data after replaying it does not match the hash in its header")]
    StateMismatch,
}

impl State {
    /// Returns the changes that are waiting for the archive.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns a cheap copy of the journal, for an upload.
    pub fn copy_journal(&self) -> JournalCopy {
        JournalCopy { journal: self.journal.clone(), keys: self.journal.is_recording().then_some(self.len() as u64) }
    }

    pub(crate) fn change_journal(&mut self, change: JournalChange) {
        match change {
            JournalChange::None => {}
            JournalChange::Reset { bytes_max } => {
                self.journal.reset(self.journal_position(self.unix_millis_of(self.revision)), bytes_max);
            }
            JournalChange::Release(position) => self.journal.release(position),
        }
    }

    /// Returns the position of the current state, except for its offset. `revision_millis` is the
    /// Unix time at which the current revision was written.
    fn journal_position(&self, revision_millis: u64) -> JournalPosition {
        JournalPosition {
            offset: 0,
            index: self.applied,
            revision: self.revision,
            unix_millis: self.log_time.unix_millis,
            revision_millis,
            step_back: self.journal.step_back,
            log_hash: self.log_hash,
            content_hash: self.content_hash,
        }
    }

    /// Appends the effects of a successful command.
    ///
    /// Renewals of the leases that clients have created with `Grant` are left out, so that an idle
    /// cluster archives nothing. The renewal of a key's TTL is recorded, because no client renews
    /// that TTL after a restore.
    pub(crate) fn journal_command(&mut self, command: &Command<'_>, output: &Output, user: &str) {
        let mut records = Vec::new();
        match command {
            Command::Grant { .. } => {
                if let Output::Granted { lease: id, .. } = *output
                    && let Some(lease) = self.leases.get(id)
                {
                    records.push(JournalRecord::Lease { id, lease, owner: user });
                }
            }
            Command::Revoke { lease } => records.push(JournalRecord::LeaseEnd(*lease)),
            Command::Renew { leases } | Command::OpenLeases { leases } => {
                records.extend(leases.iter().filter_map(|id| ttl_record(&self.leases, *id)))
            }
            Command::Auth(change) => records.push(JournalRecord::Auth(change.clone())),
            // `journal_changes` takes the changes of keys from the history.
            Command::Put { .. }
            | Command::Txn(_)
            | Command::Compact { .. }
            | Command::Script(_)
            | Command::CloseLeases(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::IssueToken(_)
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => {}
        }
        self.journal_changes(Some(user), records);
    }

    /// Appends the newest revision if the journal lacks it, and then the `other` records.
    /// An expiry has no `user`.
    pub(crate) fn journal_changes(&mut self, user: Option<&str>, other: Vec<JournalRecord<'_>>) {
        let end = self.journal.end();
        let has_revision = self.revision > end.revision;
        if !self.journal.is_recording() || (!has_revision && other.is_empty()) {
            return;
        }
        let revision_millis = if has_revision { self.log_time.unix_millis } else { end.revision_millis };
        let position = self.journal_position(revision_millis);

        // The records of each log entry and of each archive file start with the time.
        let needs_time = end.index != self.applied || self.journal.size_bytes() == 0;
        let time = needs_time.then_some(JournalRecord::Time { clock: self.clock, log_time: self.log_time });
        let changes = self.history.of_newest(end.revision + 1).flat_map(|change| {
            let ttl = change.after.parts().and_then(|(revisions, _)| ttl_record(&self.leases, revisions.lease));
            ttl.into_iter().chain(iter::once(key_record(change)))
        });
        let revision = has_revision.then_some(JournalRecord::Revision(self.revision, user));
        self.journal.append(time.into_iter().chain(revision).chain(changes).chain(other), position);
    }

    /// Applies journal `records` to a state from a backup, and stops at the moment `until`.
    ///
    /// The records lead from the position `start` to `end`. Each change of a key that `is_wanted`
    /// accepts is passed to `visit`. Returns whether all records were applied.
    ///
    /// The resulting state has no history, and lacks the renewals of leases.
    pub fn replay(
        &mut self,
        [start, end]: [JournalPosition; 2],
        mut records: &[u8],
        until: Option<Moment>,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(PastChange),
    ) -> Result<bool, ReplayError> {
        if self.journal.end() != start {
            return Err(ReplayError::Discontinuity);
        }

        // If the leader has set Unix time back, records with a later time may precede the last
        // revision at `until`. The replay must not stop at those.
        let revision_min = match until {
            Some(Moment::UnixMillis(millis)) => Journal::revision_at(records, millis).unwrap_or(0),
            Some(Moment::Revision(_)) | None => 0,
        };
        let mut is_complete = true;
        let mut author = Author::Expiry;
        while !records.is_empty() {
            let record: JournalRecord<'_> = command::take_compact(&mut records).ok_or(ReplayError::InvalidRecord)?;
            if self.revision >= revision_min && until.is_some_and(|until| self.is_after(&record, until)) {
                is_complete = false;
                break;
            }

            let mut wanted = None;
            if let JournalRecord::Key { key, .. } | JournalRecord::KeptValue { key, .. } = record
                && is_wanted(key)
            {
                wanted = Some((key, self.get(key)));
            }
            if let JournalRecord::Revision(_, user) = record {
                author = user.map_or(Author::Expiry, |user| Author::Client(user.into()));
            }
            self.replay_record(record).ok_or(ReplayError::InvalidRecord)?;
            if let Some((key, before)) = wanted {
                let revision = self.revision;
                let origin =
                    RevisionOrigin { first: revision, unix_millis: self.log_time.unix_millis, author: author.clone() };
                visit(PastChange { revision, origin, key: key.to_vec().into(), before, after: self.get(key) });
            }
        }

        if is_complete && (self.revision, self.content_hash) != (end.revision, end.content_hash) {
            return Err(ReplayError::StateMismatch);
        }
        self.forget_history();
        self.journal = Journal::at(if is_complete { end } else { JournalPosition::default() });
        Ok(is_complete)
    }

    /// Gives each granted lease its full TTL. Call this after the last replay, because the journal
    /// does not record the renewals of these leases.
    pub fn renew_granted_leases(&mut self) {
        for (id, _) in self.leases.clone().granted() {
            self.leases.renew(id, self.clock, self.time_term);
        }
    }

    /// Returns whether the next record happened after a moment.
    ///
    /// A replay never stops at the record of a key or a lease, which could split a revision.
    fn is_after(&self, record: &JournalRecord<'_>, moment: Moment) -> bool {
        match (moment, record) {
            (Moment::UnixMillis(until), JournalRecord::Time { log_time, .. }) => log_time.unix_millis > until,
            (Moment::Revision(until), JournalRecord::Revision(next, _)) => *next > until,
            (Moment::Revision(until), JournalRecord::Time { .. } | JournalRecord::Auth(_)) => self.revision >= until,
            (Moment::UnixMillis(_), JournalRecord::Revision(..) | JournalRecord::Auth(_))
            | (_, JournalRecord::Key { .. } | JournalRecord::KeptValue { .. })
            | (_, JournalRecord::Lease { .. } | JournalRecord::AbsoluteLease { .. } | JournalRecord::LeaseEnd(_)) => {
                false
            }
        }
    }

    /// Applies one record. Returns `None` if no store could have written the record in this state.
    fn replay_record(&mut self, record: JournalRecord<'_>) -> Option<()> {
        match record {
            JournalRecord::Time { clock, log_time } => {
                // The store's clock skips outages, so it is never ahead of the cluster's.
                if clock.0 > log_time.clock_millis {
                    return None;
                }
                self.clock = clock;
                self.log_time = log_time;
            }
            JournalRecord::Revision(revision, _) => {
                if revision <= self.revision {
                    return None;
                }
                self.revision = revision;
                // A restore needs no history, so do not let it grow with the replayed changes.
                self.history = History::default();
                self.tombstones = Default::default();
            }
            JournalRecord::Key { key, packed: None } => self.replay_key(key, None)?,
            JournalRecord::Key { key, packed: Some(packed) } => {
                let (revisions, value) = try_unpack(&packed)?;
                self.replay_key(key, Some(Value::new(value, revisions)))?;
            }
            JournalRecord::KeptValue { key, revisions } => {
                self.format = self.format.max(TTL_FORMAT);
                let kept = self.keys.get(key)?.with_revisions(revisions);
                self.replay_key(key, Some(kept))?;
            }
            JournalRecord::Lease { id, lease, owner } => self.replay_lease(id, lease, owner),
            JournalRecord::AbsoluteLease { lease: Lease { is_of_key: false, .. }, .. } => return None,
            JournalRecord::AbsoluteLease { id, lease, deadline } => {
                self.format = self.format.max(TTL_FORMAT);
                self.replay_lease(id, lease.until(deadline), "");
            }
            JournalRecord::LeaseEnd(id) => {
                if self.leases.keys(id).next().is_some() {
                    return None;
                }
                // The lease may be gone already: the lease for a single key's TTL ends with the
                // key.
                if self.leases.get(id).is_some() {
                    self.leases.remove(id);
                }
            }
            JournalRecord::Auth(change) => self.auth.change(*change).ok()?,
        }
        Some(())
    }

    fn replay_lease(&mut self, id: u64, lease: Lease, owner: &str) {
        if self.leases.get(id).is_some() {
            self.leases.replace(id, lease);
        } else {
            self.leases.add(id, lease);
            self.leases.set_owner(id, owner);
        }
    }

    /// Writes a key, or deletes it if `after` is `None`. Returns `None` if the value is invalid.
    fn replay_key(&mut self, key: &[u8], after: Option<Value>) -> Option<()> {
        if let Some(revisions) = after.as_ref().map(Value::revisions) {
            let is_lease_valid = revisions.lease == 0 || self.leases.get(revisions.lease).is_some();
            if !is_lease_valid || revisions.modify != self.revision {
                return None;
            }
        }
        let before = self.keys.replace(key, after.clone());
        self.record_change(&key.into(), before.as_ref(), after.as_ref());
        Some(())
    }
}

fn key_record(Change { key, after, .. }: Change<'_>) -> JournalRecord<'_> {
    if let Version::Kept(value) = after {
        return JournalRecord::KeptValue { key, revisions: value.revisions() };
    }
    JournalRecord::Key { key, packed: after.packed() }
}

/// Returns the record of a single-key lease, or `None` for any other lease ID.
fn ttl_record<'a>(leases: &Leases, id: u64) -> Option<JournalRecord<'a>> {
    if id == 0 {
        return None;
    }
    let lease = leases.get(id)?;
    if let Some(deadline) = lease.absolute_deadline() {
        return Some(JournalRecord::AbsoluteLease { id, lease, deadline });
    }
    lease.is_of_key.then_some(JournalRecord::Lease { id, lease, owner: "" })
}
