//! Takes one full backup per interval and one after each gap.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use raftkv_kv::backup::{JournalChange, JournalPosition, ServiceError};
use raftkv_kv::moment::Time;
use raftkv_net::Backoff;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{info, warn};

use super::Scheduler;
use super::archiver::Archiver;
use super::leader::{FILES_MISSING, Leader, warn_if_not_discarded};
use super::poller::Poller;
use crate::listing::Listing;
use crate::name::{Hash, Kind, Name};
use crate::retention::{Receipt, Retention};
use crate::status::{RestorePoint, Success};
use crate::target::Target;
use crate::{Error, LeaderError};

/// The delay after a failure or a gap doubles between these, up to a quarter of the interval.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

const ROLLED_BACK: &str = "the cluster was rolled back, and lacks changes that the archive has";

pub struct FullBackups<'a> {
    pub leader: &'a Leader<'a>,
    pub archiver: &'a Archiver<'a>,
}

/// The content of a backup that is not written yet.
struct Snapshot {
    parts: mpsc::Receiver<io::Result<Bytes>>,
    time: Time,
    position: JournalPosition,
    /// Whether no archive file leads to it.
    starts_chain: bool,
}

impl FullBackups<'_> {
    pub async fn run(&self) {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let delay_max = (leader.scheduler.policy().interval / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, delay_max);
        let mut retry_at = Instant::now();
        // A new leader may have another directory than its predecessor.
        let mut has_checked_target = false;
        let mut poller = Poller::new();
        loop {
            poller.tick().await;
            self.note_stopped_journal();
            let has_gap = leader.record.lock().has_open_gap();
            let is_needed = self.is_due() || has_gap || !has_checked_target;
            if !is_needed || Instant::now() < retry_at {
                continue;
            }

            let outcome = self.ensure_backup().await;
            has_checked_target = outcome.is_ok();
            if let Err(error) = &outcome {
                warn!(%error, "scheduled backup failed");
            }
            // If the target cannot keep up with the writes, one gap follows the other.
            if outcome.is_err() || has_gap || !source.journal().is_recording() {
                retry_at = Instant::now() + backoff.next_delay();
            } else {
                backoff.reset();
            }
            leader.record.lock().error = outcome.err().map(|error| leader.failure(&error));
        }
    }

    /// Whether the record lacks a backup from the current interval.
    fn is_due(&self) -> bool {
        let record = self.leader.record.lock();
        record.last.as_ref().is_none_or(|last| self.leader.scheduler.policy().is_due(last.time, self.leader.now()))
    }

    /// Opens a gap if the journal has stopped recording.
    fn note_stopped_journal(&self) {
        let journal = self.leader.scheduler.source.journal();
        if journal.is_recording() {
            return;
        }
        let after = if journal.size_bytes() > 0 {
            Some(Time(journal.end().unix_millis))
        } else {
            // A leader without a schedule has discarded the journal, and moved its end.
            self.leader.record.lock().archive.as_ref().map(|last| last.time)
        };
        self.leader.open_gap(after, &LeaderError::JournalStopped.to_string());
    }

    /// Takes a full backup if one is needed.
    async fn ensure_backup(&self) -> Result<(), Error> {
        let leader = self.leader;
        let Scheduler { schedule, source, .. } = leader.scheduler;
        let target = Target::open(&schedule.location).await?;
        let archived = Hash::of(source.journal().start());
        let listing = target.list().await?;
        // This proves that the listing has nothing from a later leader.
        leader.confirm().await.map_err(|error| leader.not_taken(error))?;
        self.discard_unfinished(&target, &listing).await?;

        let retention = Retention::new(&listing, leader.cluster_id);
        self.check_chain(&listing, &retention, archived);
        let success = match self.reuse(&target, retention.newest()).await? {
            Some(success) => success,
            None => self.take(&target, &listing).await?,
        };
        leader.record.lock().last = Some(success);
        leader.update_newest();
        Ok(())
    }

    async fn discard_unfinished(&self, target: &Target, listing: &Listing) -> Result<(), Error> {
        let leader = self.leader;
        for &name in &listing.unfinished {
            if !name.is_scheduled_by(leader.cluster_id) {
                continue;
            }
            // The archiver may be writing this file.
            let _guard = self.archiver.lock_uploads().await;
            match target.discard(name).await {
                Ok(()) => info!(url = target.url_of(name), "removed an unfinished backup"),
                // If the target refuses deletes, each retry would leave another copy behind.
                Err(error) if !leader.scheduler.policy().is_due(name.time, leader.now()) => return Err(error),
                discarded => warn_if_not_discarded(discarded),
            }
        }
        Ok(())
    }

    /// Opens a gap unless the archive leads from the recorded backup to the hash `archived`, and
    /// has no changes that this cluster lacks.
    fn check_chain(&self, listing: &Listing, retention: &Retention, archived: Hash) {
        let leader = self.leader;
        let recorded = leader.record.lock().receipts.last().and_then(|receipt| retention.find(receipt));
        let Some(newest) = recorded else {
            leader.open_gap(None, FILES_MISSING);
            return;
        };
        let after = Some(listing.end(&newest).time);
        let revision = leader.scheduler.source.revision();
        let archived_revision = listing.highest_revision_from(&newest);
        if archived_revision > revision {
            leader.open_gap(after, ROLLED_BACK);
        } else if !listing.leads_to(&newest, archived) {
            leader.open_gap(after, FILES_MISSING);
        }
    }

    /// Returns the `newest` backup if no new one is needed. It must be recorded, have the current
    /// public keys, and have no gap after it. If the store has changed, it must be from this interval.
    async fn reuse(&self, target: &Target, newest: Option<Name>) -> Result<Option<Success>, Error> {
        let leader = self.leader;
        let Scheduler { schedule, source, .. } = leader.scheduler;
        let Some(name) = newest else { return Ok(None) };
        let journal = source.journal();
        let record = leader.record.lock().clone();
        let has_same_keys =
            record.last.as_ref().is_none_or(|last| last.recipients == schedule.recipients.fingerprint());
        if !journal.is_recording() || record.has_open_gap() || !has_same_keys {
            return Ok(None);
        }

        let now = leader.now();
        let is_from_this_interval = !leader.scheduler.policy().is_due(name.time, now);
        let is_store_unchanged = name.hash() == Some(Hash::of(journal.end()));
        let recorded = record.last.filter(|last| last.name() == Some(name));
        match recorded {
            Some(last) if is_from_this_interval => Ok(Some(last)),
            // This backup stays the only current one, so it must still be intact.
            Some(last) if is_store_unchanged => {
                let is_intact = leader.success(target, name, target.checksum(name).await?).checksum == last.checksum;
                Ok(is_intact.then_some(Success { time: now, ..last }))
            }
            _ => Ok(None),
        }
    }

    /// Writes and verifies a new backup, and records its receipt.
    async fn take(&self, target: &Target, listing: &Listing) -> Result<Success, Error> {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let about_bytes = source.size_bytes();
        leader.scheduler.check_room(target, about_bytes + source.journal().size_bytes()).await?;

        let Snapshot { mut parts, time, position, starts_chain } = self.snapshot(target).await?;
        let index = listing.next_index(leader.cluster_id, position.index);
        let kind = Kind::Scheduled { hash: Hash::of(position) };
        let is_encrypted = leader.scheduler.requires_encryption();
        let name = Name { cluster_id: leader.cluster_id, time, index, revision: position.revision, kind, is_encrypted };
        let content = async_stream::try_stream! {
            while let Some(part) = parts.recv().await {
                let part = part?;
                // The size is an estimate, so each part needs room, too.
                leader.scheduler.check_room(target, part.len() as u64).await.map_err(io::Error::other)?;
                yield part;
            }
            // A deposed leader must not complete its backup, because its successor takes one.
            leader.confirm().await.map_err(io::Error::other)?;
        };
        let checksum = leader.scheduler.put(target, name, about_bytes, Box::pin(content)).await?;

        Receipt::append(&mut leader.record.lock().receipts, name, source.clock_millis(), &leader.scheduler.policy());
        leader.record.lock().requires_encryption = is_encrypted;
        leader.record.lock().oldest.get_or_insert(RestorePoint::end_of(name));
        if starts_chain {
            leader.record.lock().close_gap(time);
        }
        let success = leader.success(target, name, checksum);
        let Success { url, size_bytes, revision, .. } = &success;
        info!(url, size_bytes, revision, "scheduled backup is complete");
        Ok(success)
    }

    /// Takes a snapshot of the store, and ends an archive file exactly there. The next archive file
    /// then continues both.
    async fn snapshot(&self, target: &Target) -> Result<Snapshot, Error> {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let guard = self.archiver.lock_uploads().await;
        self.note_stopped_journal();
        // A new chain has new hashes, so no file from before a gap can continue it.
        let starts_chain = !source.journal().is_recording() || leader.record.lock().has_open_gap();
        if starts_chain {
            self.archiver.upload(&guard, target, &source.journal()).await?;
            leader.record.lock().archive = None;
            leader.replicate(JournalChange::Reset { bytes_max: source.journal_bytes_max() }).await?;
        }

        let (parts, journal) = match source.snapshot().await {
            Ok(snapshot) => snapshot,
            Err(ServiceError::BackupRuns) => return Err(leader.not_taken(LeaderError::ClientDownloads)),
            Err(error) => return Err(leader.not_taken(error)),
        };
        let time = leader.now();
        if !journal.is_recording() {
            return Err(leader.not_taken(LeaderError::JournalStopped));
        }
        if starts_chain {
            // No file precedes these records, and the backup has their effects.
            leader.replicate(JournalChange::Release(journal.end())).await?;
        } else {
            self.archiver.upload(&guard, target, &journal).await?;
        }
        Ok(Snapshot { parts, time, position: journal.end(), starts_chain })
    }
}
