//! Takes one backup per interval while this member leads, and deletes the oldest ones.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use futures_util::{StreamExt, stream};
use raftkv_kv::{ClusterId, Revisioned, Service};
use raftkv_log::Options;
use raftkv_net::Backoff;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::Error;
use super::location::Location;
use super::name::{Name, Time};
use super::retention::Retention;
use super::status::{FailedAttempt, Metrics, Record, Status, Success};
use super::target::{Listing, Target};

/// How often a member looks at the clock and the record.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often a member checks that its backups leave room for the log.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The delay after a failure doubles between these, up to a quarter of the interval.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// Keeps the record small, because it is in the log and in every snapshot.
const MESSAGE_CHARS_MAX: usize = 1000;

/// The values of the `--backup-*` flags.
#[derive(Debug)]
pub struct Schedule {
    pub location: Location,
    /// Whole seconds.
    pub interval: Duration,
    pub keep: usize,
}

impl Schedule {
    /// Runs the schedule until the process exits. It has a thread and a runtime of its own, so that
    /// hashing and a hung target never hold up clients or the shutdown.
    pub fn start(self, service: Service, log: Options, metrics: Arc<Metrics>) -> io::Result<()> {
        let scheduler = Scheduler { schedule: self, service, log, metrics, started: Time::now() };
        scheduler.show(Record::default());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let run =
            async move { tokio::join!(scheduler.observe(), scheduler.protect_log(), scheduler.run_while_leader()) };
        thread::Builder::new().name("backup".to_owned()).spawn(move || runtime.block_on(run)).map(drop)
    }

    /// Whether the interval that contains `now` lacks a backup. Intervals count from the Unix epoch.
    ///
    /// A last backup in the near future comes from a leader whose clock is ahead. One that is more
    /// than an interval ahead proves a wrong clock, which must not stop the backups.
    fn is_due(&self, last: Time, now: Time) -> bool {
        let interval = self.interval.as_secs();
        now.0 / interval > last.0 / interval || last.0 > now.0 + interval
    }
}

struct Scheduler {
    schedule: Schedule,
    service: Service,
    log: Options,
    metrics: Arc<Metrics>,
    started: Time,
}

impl Scheduler {
    /// Keeps the status and the metrics in line with the replicated record.
    async fn observe(&self) {
        loop {
            self.show(self.read_record());
            sleep(POLL_INTERVAL).await;
        }
    }

    fn show(&self, record: Record) {
        let Schedule { location, interval, keep } = &self.schedule;
        self.metrics.show(Status {
            to: location.to_string(),
            interval_seconds: interval.as_secs(),
            keep: *keep,
            record,
        });
    }

    /// Returns the replicated record. An unreadable one counts as empty.
    fn read_record(&self) -> Record {
        serde_json::from_str(&self.service.backup_record()).unwrap_or_default()
    }

    /// Deletes old backups when the store has grown and the log needs their space. Followers do so
    /// too, because they keep the backups from their time as leader.
    async fn protect_log(&self) {
        if !matches!(self.schedule.location, Location::Path(_)) {
            return;
        }
        loop {
            sleep(SPACE_CHECK_INTERVAL).await;
            if let Ok(cluster_id) = self.service.cluster_id().await
                && let Err(error) = self.make_room_for_log(cluster_id).await
            {
                debug!(%error, "cannot check the space for the log; the next backup reports why");
            }
        }
    }

    async fn make_room_for_log(&self, cluster_id: ClusterId) -> Result<(), Error> {
        let target = Target::open(&self.schedule.location).await?;
        self.retention(&target, &target.list().await?, cluster_id).make_room_for_log().await
    }

    fn retention<'a>(&'a self, target: &'a Target, listing: &Listing, cluster_id: ClusterId) -> Retention<'a> {
        let backups = listing.backups.iter().copied().filter(|(name, _)| name.is_scheduled_by(cluster_id)).collect();
        Retention { target, backups, log: &self.log, state_bytes: self.service.size_bytes() }
    }

    async fn run_while_leader(&self) {
        let lead = async |term| loop {
            // After the read barrier, this member has the last record of the previous leader.
            if self.confirm(term).await.is_ok() {
                self.lead(term, self.read_record()).await;
            }
            sleep(POLL_INTERVAL).await;
        };
        self.service.while_leading(lead).await;
    }

    fn leads(&self, term: u64) -> bool {
        let leadership = self.service.leadership();
        (leadership.term, leadership.leader) == (term, self.service.id())
    }

    /// Confirms with a quorum that this member still leads in `term`.
    async fn confirm(&self, term: u64) -> io::Result<()> {
        if self.leads(term) {
            self.service.caught_up().await.map_err(io::Error::other)?;
        }
        if self.leads(term) { Ok(()) } else { Err(io::Error::other("this member is no longer the leader")) }
    }

    async fn lead(&self, term: u64, mut record: Record) {
        let delay_max = (self.schedule.interval / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let (mut backoff, mut retry_at) = (Backoff::new(RETRY_DELAY_MIN, delay_max), Instant::now());
        loop {
            let is_due = record.last.as_ref().is_none_or(|last| self.schedule.is_due(last.time, Time::now()));
            if is_due && Instant::now() >= retry_at {
                record.error = self.attempt(term, &mut record.last).await.err().map(|error| self.failure(&error));
                match record.error {
                    Some(_) => retry_at = Instant::now() + backoff.next_delay(),
                    None => backoff.reset(),
                }
            }
            if self.read_record() != record {
                let json = serde_json::to_string(&record).expect("a record is serializable");
                if let Err(error) = self.service.record_backup(term, &json).await {
                    debug!(%error, "cannot replicate the backup record; retrying");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn failure(&self, error: &Error) -> FailedAttempt {
        warn!(%error, "scheduled backup failed");
        self.metrics.failures.inc();
        let message = error.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
        FailedAttempt { time: Time::now(), member: self.service.id(), message }
    }

    /// Gives the current interval its backup, stores it in `last`, and then applies the retention.
    async fn attempt(&self, term: u64, last: &mut Option<Success>) -> Result<(), Error> {
        let target = Target::open(&self.schedule.location).await?;
        let listing = target.list().await?;
        // This proves that the listing has nothing from a later leader.
        self.confirm(term).await.map_err(|error| self.not_taken(error))?;
        let cluster_id = self.service.cluster_id().await.map_err(|error| self.not_taken(error))?;
        let is_current = |name: &Name| !self.schedule.is_due(name.time, Time::now());
        for name in listing.unfinished.iter().copied().filter(|name| name.is_scheduled_by(cluster_id)) {
            match target.discard(name).await {
                // If the target refuses deletes, each retry would leave another copy behind.
                Err(error) if is_current(&name) => return Err(error),
                discarded => warn_if_not_discarded(discarded),
            }
        }

        let mut earlier = self.retention(&target, &listing, cluster_id);

        // The previous leader may have finished a backup, but not its record. One from before this
        // process, or from beyond its revision, may belong to a history that was rolled back.
        let revision = self.service.position().revision;
        let is_finished = |name: &Name| is_current(name) && name.time >= self.started && name.revision <= revision;
        let taken = match earlier.backups.pop_back_if(|(name, _)| is_finished(name)) {
            Some(finished) => Ok(finished),
            None => self.take(&listing, &mut earlier, cluster_id, term).await,
        };
        let (name, size_bytes) = match taken {
            // A quota shows only when it is exceeded. The retry takes the place of the oldest
            // backup.
            Err(error) if error.is_full => {
                return earlier.trim(earlier.backups.len().saturating_sub(1).max(1)).await.and(Err(error));
            }
            taken => taken?,
        };
        let Name { time, revision, .. } = name;
        let url = target.url(&name.to_string());
        info!(url, size_bytes, revision, "scheduled backup is complete");
        *last = Some(Success { time, member: self.service.id(), url, size_bytes, revision });
        earlier.trim(self.schedule.keep - 1).await
    }

    /// Writes and verifies a new backup. Returns its name and size.
    async fn take(
        &self,
        listing: &Listing,
        earlier: &mut Retention<'_>,
        cluster_id: ClusterId,
        term: u64,
    ) -> Result<(Name, u64), Error> {
        let (target, about_bytes, time) = (earlier.target, earlier.state_bytes, Time::now());
        earlier.make_room(about_bytes).await?;
        let Revisioned { header, value: mut parts } = self.service.backup().await.map_err(|error| match error {
            raftkv_kv::Error::BackupRuns => self.not_taken("a client is downloading a backup from the leader"),
            error => self.not_taken(error),
        })?;
        let index = listing.next_index(cluster_id, header.index);
        let name = Name { cluster_id, time, index, revision: header.revision, is_scheduled: true };
        // A deposed leader must not complete its backup, because its successor takes one.
        let confirmed = stream::once(self.confirm(term)).filter_map(async |leads| leads.err().map(Err));
        // The size is an estimate, so each part needs room, too.
        let parts = async_stream::try_stream! {
            while let Some(part) = parts.recv().await.transpose()? {
                earlier.make_room(part.len() as u64).await.map_err(io::Error::other)?;
                yield part;
            }
        };
        let written = target.put(name, about_bytes, Box::pin(parts.chain(confirmed))).await;
        if written.is_err() {
            warn_if_not_discarded(target.discard(name).await);
        }
        Ok((name, written?))
    }

    fn not_taken(&self, why: impl std::fmt::Display) -> Error {
        Error::new("back up to", &self.schedule.location, why)
    }
}

/// An unfinished backup that remains must not prevent a new one. The next attempt removes it.
fn warn_if_not_discarded(discarded: Result<(), Error>) {
    if let Err(error) = discarded {
        warn!(%error, "cannot remove an unfinished backup");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_once_per_interval_despite_skew() {
        let schedule = Schedule { location: Location::Path("b".into()), interval: Duration::from_secs(100), keep: 1 };
        for (now, is_due, story) in [
            (1099, false, "the same interval"),
            (1100, true, "the next interval"),
            (990, false, "a new leader's clock is behind"),
            (900, true, "the clock has jumped back"),
        ] {
            assert_eq!(schedule.is_due(Time(1001), Time(now)), is_due, "{story}");
        }
    }
}
