//! Takes one full backup per interval and one after each gap, and applies the retention.

use std::io;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use raftkv_kv::backup::{JournalChange, ServiceError};
use raftkv_kv::moment::Time;
use raftkv_net::Backoff;
use tokio::time::Instant;
use tracing::{info, warn};

use super::Scheduler;
use super::archiver::Archiver;
use super::leader::{FILES_MISSING, Leader, warn_if_not_discarded};
use super::poller::Poller;
use crate::listing::Listing;
use crate::name::{Hash, Kind, Name};
use crate::retention::Retention;
use crate::status::Success;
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

impl FullBackups<'_> {
    pub async fn run(&self) {
        let (leader, Scheduler { schedule, source, .. }) = (self.leader, self.leader.scheduler);
        let delay_max = (schedule.interval / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let (mut backoff, mut retry_at) = (Backoff::new(RETRY_DELAY_MIN, delay_max), Instant::now());
        // A new leader may have another directory than its predecessor.
        let mut has_checked_target = false;
        let mut poller = Poller::new();
        loop {
            poller.tick().await;
            self.note_stopped_journal();
            let (last, has_gap) = (leader.record.borrow().last.clone(), leader.record.borrow().has_open_gap());
            let is_due = last.is_none_or(|last| schedule.is_due(last.time, leader.now()));
            if (is_due || has_gap || !has_checked_target) && Instant::now() >= retry_at {
                let error = self.ensure_backup(&mut has_checked_target).await.err();
                error.iter().for_each(|error| warn!(%error, "scheduled backup failed"));
                // If the target cannot keep up with the writes, one gap follows the other.
                match error.is_some() || has_gap || !source.journal().is_recording() {
                    true => retry_at = Instant::now() + backoff.next_delay(),
                    false => backoff.reset(),
                }
                leader.record.borrow_mut().error = error.map(|error| leader.failure(&error));
            }
        }
    }

    fn note_stopped_journal(&self) {
        let journal = self.leader.scheduler.source.journal();
        if !journal.is_recording() {
            // A leader without a schedule has discarded the journal, and moved its end.
            let archived = self.leader.record.borrow().archive.as_ref().map(|last| last.time);
            let after = if journal.size_bytes() > 0 { Some(Time(journal.end().unix_millis)) } else { archived };
            self.leader.open_gap(after, &LeaderError::JournalStopped.to_string());
        }
    }

    /// Takes a full backup if one is needed, and applies the retention. Sets `has_checked_target`
    /// even if the retention then fails.
    async fn ensure_backup(&self, has_checked_target: &mut bool) -> Result<(), Error> {
        let (leader, Scheduler { schedule, source, .. }) = (self.leader, self.leader.scheduler);
        let target = Target::open(&schedule.location).await?;
        let archived = Hash::of(source.journal().start());
        let listing = target.list().await?;
        // This proves that the listing has nothing from a later leader.
        leader.confirm().await.map_err(|error| leader.not_taken(error))?;
        self.discard_unfinished(&target, &listing).await?;

        let mut retention = leader.scheduler.retention(&target, &listing, leader.cluster_id);
        let (now, newest) = (leader.now(), retention.backups.back().map(|(name, _)| *name));
        self.check_chain(&listing, newest, archived);
        let success = match self.reuse(&target, newest).await? {
            Some(success) => success,
            None => match self.take(&target, &listing, &mut retention).await {
                // A storage limit shows only when a write fails. Make room for the retry.
                Err(error) if error.is_full() => return retention.delete_oldest().await.and(Err(error)),
                taken => taken?,
            },
        };
        let oldest = Time(now.0.saturating_sub(schedule.retention.as_millis() as u64));
        leader.record.borrow_mut().last = Some(success);
        leader.record.borrow_mut().gap.take_if(|gap| gap.until.is_some_and(|until| until < oldest));
        *has_checked_target = true;
        retention.trim(retention.count_since(oldest).min(schedule.keep)).await
    }

    async fn discard_unfinished(&self, target: &Target, listing: &Listing) -> Result<(), Error> {
        let leader = self.leader;
        for name in listing.unfinished.iter().copied().filter(|name| name.is_scheduled_by(leader.cluster_id)) {
            // The archiver may be writing this file.
            let _guard = self.archiver.lock_uploads().await;
            match target.discard(name).await {
                // If the target refuses deletes, each retry would leave another copy behind.
                Err(error) if !leader.scheduler.schedule.is_due(name.time, leader.now()) => return Err(error),
                discarded => warn_if_not_discarded(discarded),
            }
        }
        Ok(())
    }

    /// Opens a gap unless the archive leads from the `newest` backup to the hash `archived`, and
    /// has no changes that this cluster lacks.
    fn check_chain(&self, listing: &Listing, newest: Option<Name>, archived: Hash) {
        let leader = self.leader;
        let Some(newest) = newest else { return leader.open_gap(None, FILES_MISSING) };
        let (after, revision) = (Some(listing.end(&newest).time), leader.scheduler.source.revision());
        let is_later = |name: &Name| name.cluster_id == newest.cluster_id && name.index >= newest.index;
        if listing
            .archives
            .iter()
            .map(|(name, _)| name)
            .chain([&newest])
            .any(|name| is_later(name) && name.revision > revision)
        {
            leader.open_gap(after, ROLLED_BACK);
        } else if !listing.chain(&newest, None).chain([newest]).any(|file| file.hash() == Some(archived)) {
            leader.open_gap(after, FILES_MISSING);
        }
    }

    /// Returns the `newest` backup if no new one is needed: there is no gap, the public keys are
    /// the same, and the backup is from this interval or the store has not changed since.
    async fn reuse(&self, target: &Target, newest: Option<Name>) -> Result<Option<Success>, Error> {
        let (leader, Scheduler { schedule, source, .. }) = (self.leader, self.leader.scheduler);
        let (journal, record, now) = (source.journal(), leader.record.borrow().clone(), leader.now());
        let is_usable = journal.is_recording()
            && !record.has_open_gap()
            && record.last.as_ref().is_none_or(|last| last.recipients == schedule.recipients.fingerprint());
        let Some(name) = newest.filter(|_| is_usable) else { return Ok(None) };
        let is_due = schedule.is_due(name.time, now);
        Ok(match record.last.filter(|last| last.name() == Some(name)) {
            Some(last) if !is_due => Some(last),
            // The previous leader has finished the backup, but not its record.
            None if !is_due => Some(leader.success(target, (name, target.checksum(name).await?))),
            // This backup stays the only current one, so it must still be intact.
            Some(last) if name.hash() == Some(Hash::of(journal.end())) => {
                let read = leader.success(target, (name, target.checksum(name).await?));
                (read.checksum == last.checksum).then_some(Success { time: now, ..last })
            }
            _ => None,
        })
    }

    /// Writes and verifies a new backup, and adds it to the `retention`.
    async fn take(&self, target: &Target, listing: &Listing, retention: &mut Retention<'_>) -> Result<Success, Error> {
        let (leader, source) = (self.leader, &self.leader.scheduler.source);
        let about_bytes = source.size_bytes();
        retention.make_room(about_bytes + source.journal().size_bytes()).await?;

        // An archive file must end exactly at the backup, so that the next one continues both.
        let guard = self.archiver.lock_uploads().await;
        self.note_stopped_journal();
        // A new chain has new hashes, so no file from before a gap can continue it.
        let starts_chain = !source.journal().is_recording() || leader.record.borrow().has_open_gap();
        if starts_chain {
            self.archiver.upload(&guard, target, &source.journal()).await?;
            leader.record.borrow_mut().archive = None;
            leader.replicate(JournalChange::Reset { bytes_max: source.journal_bytes_max() }).await?;
        }
        let (mut parts, journal) = source.snapshot().await.map_err(|error| match error {
            ServiceError::BackupRuns => leader.not_taken(LeaderError::ClientDownloads),
            error => leader.not_taken(error),
        })?;
        let (time, end, cluster_id) = (leader.now(), journal.end(), leader.cluster_id);
        if !journal.is_recording() {
            return Err(leader.not_taken(LeaderError::JournalStopped));
        }
        match starts_chain {
            // No file precedes these records, and the backup has their effects.
            true => leader.replicate(JournalChange::Release(end)).await?,
            false => self.archiver.upload(&guard, target, &journal).await?,
        }
        drop((guard, journal));

        let (index, kind) = (listing.next_index(cluster_id, end.index), Kind::Scheduled { hash: Hash::of(end) });
        let name = Name { cluster_id, time, index, revision: end.revision, kind, is_encrypted: false };
        // A deposed leader must not complete its backup, because its successor takes one.
        let confirmed =
            stream::once(leader.confirm()).filter_map(async |leads| leads.map_err(io::Error::other).err().map(Err));
        // The size is an estimate, so each part needs room, too.
        let earlier = &mut *retention;
        let parts = async_stream::try_stream! {
            while let Some(part) = parts.recv().await.transpose()? {
                earlier.make_room(part.len() as u64).await.map_err(io::Error::other)?;
                yield part;
            }
        };
        let taken = leader.put(target, name, about_bytes, Box::pin(parts.chain(confirmed))).await?;
        retention.backups.push_back((taken.0, taken.1.bytes));
        if let Some(gap) = leader.record.borrow_mut().gap.as_mut().filter(|_| starts_chain) {
            gap.until.get_or_insert(time);
        }
        let success = leader.success(target, taken);
        info!(
            url = success.url,
            size_bytes = success.size_bytes,
            revision = end.revision,
            "scheduled backup is complete"
        );
        Ok(success)
    }
}
