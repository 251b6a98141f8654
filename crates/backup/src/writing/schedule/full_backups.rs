//! The leader's task that takes full backups: one per interval, and one after each gap.
//!
//! Between backups, the [`Archiver`] uploads the store's journal of changes as a chain of archive
//! files. A [gap](crate::Gap) opens when changes or files are lost. No later moment can be restored
//! until a full backup closes the gap.
//!
//! Each file belongs to a *timeline*. As in PostgreSQL, a cluster starts a new timeline when it is
//! cloned or rolled back, so that its files never mix with the original's.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::Backoff;
use raftkv_store::backup::{JournalChange, JournalPosition};
use raftkv_store::moment::Time;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{info, warn};

use super::Scheduler;
use super::archiver::Archiver;
use super::leader::Leader;
use super::poller::Poller;
use super::verifier::verify_file;
use super::writer::TimelineWriter;
use crate::files::name::{FileKind, FileName, Hash};
use crate::listing::Listing;
use crate::storage::room::{BACKUP_FILES, DiskAmount};
use crate::storage::target::Target;
use crate::writing::retention::BackupReceipt;
use crate::writing::status::WrittenFile;
use crate::{Error, LeaderError, ListedFile, RestorePoint, TargetScan};

/// The bounds of the retry delay, which doubles with each failure or gap. A quarter of the backup
/// interval also caps the delay.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

pub struct FullBackups<'a> {
    pub leader: &'a Leader<'a>,
    pub writer: &'a TimelineWriter<'a>,
    pub archiver: &'a Archiver<'a>,
}

/// The content of a backup that is not written yet.
struct PendingBackup {
    parts: mpsc::Receiver<io::Result<Bytes>>,
    time: Time,
    position: JournalPosition,
    keys: Option<u64>,
    /// Whether the snapshot was taken after the open gap began, so that this backup closes the gap.
    ends_gap: bool,
}

impl FullBackups<'_> {
    pub async fn run(&self) {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let delay_max = (leader.scheduler.schedule.interval / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, delay_max);
        let mut retry_at = Instant::now();
        // A new leader may back up to a different directory than its predecessor, so check at once
        // whether the target has a usable backup.
        leader.needs_backup.set();
        let mut poller = Poller::new();
        loop {
            poller.tick().await;
            self.note_stopped_journal();
            let has_gap = leader.record.lock().has_open_gap();
            let is_needed = self.is_due() || has_gap || leader.needs_backup.is_set();
            if !is_needed || Instant::now() < retry_at {
                continue;
            }

            leader.needs_backup.clear();
            let outcome = self.ensure_backup().await;
            if let Err(error) = &outcome {
                leader.needs_backup.set();
                warn!(%error, "scheduled backup failed; retrying");
            }
            // Back off after a gap as after a failure. If the target cannot keep up with the
            // writes, one gap follows another, and each gap would otherwise start a full backup at
            // once.
            if outcome.is_err() || has_gap || !source.journal().is_recording {
                retry_at = Instant::now() + backoff.next_delay();
            } else {
                backoff.reset();
            }
            leader.record.lock().error = outcome.err().map(|error| leader.failure(&error));
        }
    }

    /// Whether the replicated status record lacks a backup from the current interval.
    fn is_due(&self) -> bool {
        let record = self.leader.record.lock();
        let interval = self.leader.scheduler.schedule.interval;
        record.last.as_ref().is_none_or(|last| is_due(interval, last.time, self.leader.now()))
    }

    /// Opens a gap if the journal has stopped recording.
    fn note_stopped_journal(&self) {
        if !self.leader.scheduler.source.journal().is_recording {
            self.leader.open_gap(&LeaderError::JournalStopped.to_string());
        }
    }

    /// Takes a full backup if one is needed.
    async fn ensure_backup(&self) -> Result<(), Error> {
        let leader = self.leader;
        let target = leader.scheduler.target().await?;
        self.writer.claim(target).await?;
        let archived = Hash::of(leader.scheduler.source.journal().start);
        let record = leader.record.lock().clone();
        let since = if record.last.is_some() { leader.scheduler.newest_since(&record) } else { Time(0) };
        let listing = TargetScan { since, ..leader.scan(target) }.list_split(&[archived], Some).await?;
        // Confirm leadership after the listing. This proves that the listing has no file from a
        // later leader, whose unfinished upload the next step would delete.
        leader.confirm().await?;
        self.discard_unfinished(target, &listing).await?;

        // The newest backup is usable if this cluster took it, and if it and its archive files
        // reach the point where the journal starts.
        let newest = listing.scheduled_backups().rfind(|name| name.timeline == record.timeline.id);
        let usable = newest.filter(|name| record.last_backup() == Some(*name) && listing.leads_to(&[*name], archived));
        let reused = match usable {
            Some(name) => self.reuse(target, listing.backup(name)).await?,
            None => None,
        };
        let success = match reused {
            Some(success) => success,
            None => self.take(target, &listing).await?,
        };
        // Files may be lost, so let the checker list the whole target.
        if usable.is_none() || record.has_open_gap() {
            leader.scheduler.needs_check.set();
        }
        leader.record.lock().last = Some(success);
        leader.update_newest();
        Ok(())
    }

    async fn discard_unfinished(&self, target: &Target, listing: &Listing) -> Result<(), Error> {
        let leader = self.leader;
        for ListedFile { name, .. } in leader.scan(target).files_of(&listing.unfinished).await? {
            if !name.is_scheduled_on(leader.timeline_id()) {
                continue;
            }
            // The archiver may be writing this file.
            let _guard = self.archiver.lock_uploads().await;
            match target.discard(name).await {
                Ok(()) => info!(url = target.url_of(name), "removed an unfinished backup"),
                Err(error) => {
                    warn!(%error, "cannot remove an unfinished backup; check that the backup storage allows deletions")
                }
            }
        }
        Ok(())
    }

    /// Returns the last backup, `file`, if it can be reused instead of taking a new backup.
    ///
    /// That backup must be encrypted for the current public keys, be verifiable, and have no gap
    /// after it. If the store has changed since, the backup must also be from the current interval.
    async fn reuse(&self, target: &Target, file: ListedFile) -> Result<Option<WrittenFile>, Error> {
        let leader = self.leader;
        let Scheduler { schedule, source, .. } = leader.scheduler;
        let journal = source.journal();
        let has_gap = !journal.is_recording || leader.record.lock().has_open_gap();
        let Some(last) = leader.record.lock().last.clone() else { return Ok(None) };
        if has_gap || file.needs_key_to_verify() || last.recipients != schedule.recipients.fingerprint() {
            return Ok(None);
        }

        let now = leader.now();
        if !is_due(schedule.interval, file.name.time, now) {
            return Ok(Some(last));
        }
        if file.name.hash() != Some(Hash::of(journal.end)) {
            return Ok(None);
        }
        // The store is unchanged, so this backup also serves for the new interval. It must still be
        // intact.
        let is_intact = verify_file(leader, target, ListedFile { checksum: last.checksum(), ..file }).await?;
        Ok(is_intact.then_some(WrittenFile { time: now, ..last }))
    }

    /// Writes and verifies a new backup, and adds a receipt for it to the status record.
    ///
    /// The receipt proves that this cluster has taken the backup. Retention deletes only files that
    /// precede such a backup.
    async fn take(&self, target: &Target, listing: &Listing) -> Result<WrittenFile, Error> {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let estimated_bytes = source.size_bytes();
        let bytes = estimated_bytes + source.journal().size_bytes;
        leader.scheduler.check_room(target, DiskAmount { bytes, files: BACKUP_FILES }).await?;

        let head = leader.head();
        let PendingBackup { mut parts, time, position, keys, ends_gap } = self.snapshot(target).await?;
        let index = listing.next_index(position.index.max(head.backup_index + 1));
        let kind = FileKind::Scheduled { hash: Hash::of(position) };
        let is_encrypted = leader.scheduler.requires_encryption();
        let name = FileName {
            is_encrypted,
            timeline: head.id,
            keys,
            ..FileName::new(leader.cluster_id, time, index, position.revision, kind)
        };
        let content = async_stream::try_stream! {
            while let Some(part) = parts.recv().await {
                let part = part?;
                if !is_encrypted && leader.scheduler.requires_encryption() {
                    Err(io::Error::other(Error::NoRecipients(source.member())))?;
                }
                // The size is an estimate, so each part needs room, too.
                let space = DiskAmount { bytes: part.len() as u64, files: 0 };
                leader.scheduler.check_room(target, space).await.map_err(io::Error::other)?;
                yield part;
            }
            // A deposed leader must not complete its backup, because its successor takes one.
            leader.confirm().await.map_err(io::Error::other)?;
            if leader.timeline_id() != head.id {
                Err(io::Error::other(LeaderError::NewTimeline))?;
            }
        };
        let checksum = target.put(name, estimated_bytes, leader.scheduler.encrypt(name, Box::pin(content))?).await?;

        let policy = leader.scheduler.policy();
        BackupReceipt::append(&mut leader.record.lock().receipts, name, source.clock_millis(), &policy);
        leader.record.lock().requires_encryption = is_encrypted;
        leader.record.lock().oldest.get_or_insert(RestorePoint::end_of(name));
        if ends_gap {
            leader.record.lock().close_gap(name);
        }
        let success = leader.success(target, name, checksum);
        info!(
            url = success.url,
            size_bytes = success.size_bytes,
            revision = success.revision,
            "scheduled backup is complete"
        );
        Ok(success)
    }

    /// Takes a snapshot of the store, and ends an archive file exactly there. A restore can then
    /// reach the next archive file either from the new backup or along the old chain.
    async fn snapshot(&self, target: &Target) -> Result<PendingBackup, Error> {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let guard = self.archiver.lock_uploads().await;
        self.note_stopped_journal();
        let ends_gap = leader.record.lock().has_open_gap();
        // Start a new chain of archive files if the journal has stopped, or if the cluster was
        // cloned or rolled back. A new chain has new hashes, so no file of another timeline can
        // continue it. If files were only lost, the old chain goes on, because the operator may put
        // them back.
        let starts_chain = !source.journal().is_recording || leader.record.lock().has_diverged;
        if starts_chain {
            self.archiver.upload(&guard, target, &leader.read_journal()?).await?;
            leader.record.lock().archive = None;
            leader.replicate(JournalChange::Reset { bytes_max: source.journal_bytes_max() }).await?;
            leader.record.lock().has_diverged = false;
        }

        let (parts, copy) = source.snapshot().await.map_err(|error| leader.backup_error(error))?;
        let time = leader.now();
        let journal = &copy.journal;
        if !journal.is_recording() {
            return Err(leader.backup_error(LeaderError::JournalStopped));
        }
        if starts_chain {
            // Drop the journal's changes without an upload. An archive file with them would have no
            // predecessor, and the backup already includes them.
            leader.replicate(JournalChange::Release(journal.end())).await?;
        } else {
            self.archiver.upload(&guard, target, &copy).await?;
        }
        Ok(PendingBackup { parts, time, position: journal.end(), keys: copy.keys, ends_gap })
    }
}

/// Whether the interval that contains `now` lacks a backup. Intervals count from the Unix epoch.
///
/// If `last` is slightly in the future, it comes from a leader whose clock is ahead, and no backup
/// is due. If it is more than an interval ahead, a clock is wrong. A backup is then due, because a
/// wrong clock must not stop the backups.
fn is_due(interval: Duration, last: Time, now: Time) -> bool {
    let interval = interval.as_secs();
    let is_later_interval = now.seconds() / interval > last.seconds() / interval;
    let is_clock_wrong = last.seconds() > now.seconds() + interval;
    is_later_interval || is_clock_wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_once_per_interval_despite_skew() {
        for (now, expected, story) in [
            (1099, false, "the same interval"),
            (1100, true, "the next interval"),
            (990, false, "a new leader's clock is behind"),
            (900, true, "the clock has jumped back"),
        ] {
            assert_eq!(is_due(Duration::from_secs(100), Time(1_001_000), Time(now * 1000)), expected, "{story}");
        }
    }
}
