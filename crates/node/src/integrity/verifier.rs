//! Verifies this member's memory and files, regularly and on request.
//!
//! The state machine checks its state whenever it writes a snapshot. So verifying the memory means
//! writing a snapshot and discarding its bytes.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use raftkv_base::{Backoff, blocking};
use raftkv_cluster::status::FindingKind;
use raftkv_cluster::{LogPosition, MemberId};
use raftkv_wal::{ScrubError, Scrubber};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::commits::Commits;
use crate::formats::integrity_report::Faults;
use crate::timer::{Tick, ticks};

/// Backoff before files that were bad or unreadable are verified again. The regular verification
/// takes place even if the backoff is longer.
const RETRY_TICKS_MIN: u32 = 10;
const RETRY_TICKS_MAX: u32 = RETRY_TICKS_MIN << 16;

/// A member that finds its state corrupt restarts to reload the state, and records that restart on
/// disk. After this many verification intervals, a successful memory check clears the record. Until
/// then, another corruption counts as a recurrence.
const RELOADED_INTERVALS: u64 = 2;

/// Runs one verification at a time. Verifications are numbered from 1, and times are in ticks.
pub struct Verifier {
    /// Reads and checks the log and snapshot files.
    scrubber: Scrubber,
    tick: Duration,
    interval_ticks: u64,
    due_at: Tick,
    running: JoinSet<VerificationOutcome>,
    /// The number of the last complete verification.
    completed: u64,
    /// The last request of each member.
    requests: BTreeMap<MemberId, VerificationRequest>,
    /// The result of the last verification.
    pub faults: Faults,
    /// Consecutive verifications that have found a bad file.
    pub file_failures: u32,
    /// Whether the last verification has set bad files aside, so that new ones may replace them.
    pub may_repair: bool,
    /// Why the last attempt could not read the files. Such an attempt does not count as completed.
    pub error: Option<String>,
    bad_file_backoff: Backoff,
    /// Delays the retry after an attempt that was aborted or could not read the files.
    inconclusive_backoff: Backoff,
}

/// A request to run a verification on this member.
struct VerificationRequest {
    /// The requester's sequence number, which identifies duplicates.
    number: u64,
    /// The number of the first verification that begins after the request.
    served_by: u64,
}

/// The results for the memory and for the files.
struct VerificationOutcome {
    memory: io::Result<()>,
    files: Result<(), ScrubError>,
}

impl Verifier {
    /// `seed` spreads the members' first verifications over the second half of the interval.
    pub fn new(scrubber: Scrubber, interval: Duration, tick: Duration, seed: u64) -> Self {
        let interval_ticks = ticks(interval, tick);
        let backoff = Backoff::new(RETRY_TICKS_MIN * tick, RETRY_TICKS_MAX * tick);
        Verifier {
            scrubber,
            tick,
            interval_ticks,
            due_at: Tick(interval_ticks - seed % interval_ticks.div_ceil(2)),
            running: JoinSet::new(),
            completed: 0,
            requests: BTreeMap::new(),
            faults: Faults::new(),
            file_failures: 0,
            may_repair: false,
            error: None,
            bad_file_backoff: backoff.clone(),
            inconclusive_backoff: backoff,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Whether the member waits to retry a verification that could not read its files.
    pub fn is_blocked(&self) -> bool {
        self.error.is_some() && self.is_idle()
    }

    /// Makes the next verification due now.
    pub fn expedite(&mut self) {
        self.due_at = Tick::START;
    }

    /// Schedules a verification at the request of `member`. Ignores duplicate and stale requests.
    pub fn request(&mut self, member: MemberId, number: u64) {
        if self.requests.get(&member).is_none_or(|known| known.number < number) {
            // A running verification began before the request, so it does not count.
            let served_by = self.completed + self.running.len() as u64 + 1;
            self.requests.insert(member, VerificationRequest { number, served_by });
            self.expedite();
        }
    }

    /// Forgets the request of a member that has restarted, because its numbers start over.
    pub fn forget_request(&mut self, member: MemberId) {
        self.requests.remove(&member);
    }

    /// Returns the number of each member's last request, if a verification has served it.
    pub fn served(&self) -> BTreeMap<MemberId, u64> {
        let served = self.requests.iter().filter(|(_, request)| request.served_by <= self.completed);
        served.map(|(member, request)| (*member, request.number)).collect()
    }

    /// Starts a verification if one is due. `snapshot` is the position of the snapshot that a
    /// restart would load.
    pub fn start_if_due<A>(&mut self, commits: &mut Commits<A>, snapshot: LogPosition, now: Tick) {
        if now < self.due_at || !self.is_idle() {
            return;
        }
        self.due_at = now + self.interval_ticks;
        let (reply, copy) = oneshot::channel();
        commits.request_snapshot(reply);

        let scrubber = self.scrubber.clone();
        let may_clear_reloaded = now.ticks_since_start() >= RELOADED_INTERVALS * self.interval_ticks;
        self.running.spawn(async move {
            // The service only drops the request when the process exits.
            let Ok(write_state) = copy.await else { return std::future::pending().await };
            let verify = move || {
                // `Throttle` is the sink that discards the snapshot.
                let memory = write_state(&mut blocking::Throttle::default());
                if may_clear_reloaded
                    && memory.is_ok()
                    && let Err(error) = scrubber.clear_reloaded()
                {
                    warn!(
                        %error,
                        "cannot clear the on-disk record of an earlier failed integrity check; retrying at the next \
                         check. Make sure that the data directory is writable"
                    );
                }
                VerificationOutcome { memory, files: scrubber.verify(snapshot) }
            };
            blocking::run(verify).await
        });
    }

    /// Records the result of a finished verification. Returns `false` if none has finished, or if
    /// the attempt was inconclusive and will be retried.
    pub fn collect(&mut self, now: Tick) -> bool {
        let Some(VerificationOutcome { memory, files }) = self.running.try_join_next().and_then(blocking::outcome)
        else {
            return false;
        };
        match memory {
            Ok(()) => self.faults.remove(&FindingKind::Memory),
            // Nothing was verified: the state machine has aborted the snapshot to free memory, or
            // it cannot serialize its state.
            Err(error) if error.kind() != io::ErrorKind::InvalidData => {
                info!(%error, "the integrity check was aborted; retrying");
                let delay = self.inconclusive_backoff.next_delay();
                self.retry_after(delay, now);
                return false;
            }
            Err(error) => self.faults.insert(FindingKind::Memory, error.to_string()),
        };

        self.may_repair = matches!(files, Err(ScrubError::Repairable(_)));
        match files {
            Ok(()) => {
                self.faults.remove(&FindingKind::File);
                self.file_failures = 0;
                self.bad_file_backoff.reset();
            }
            Err(error @ (ScrubError::Repairable(_) | ScrubError::NotSetAside { .. })) => {
                self.faults.insert(FindingKind::File, error.to_string());
                let delay = self.bad_file_backoff.next_delay();
                self.retry_after(delay, now);
                self.file_failures += 1;
            }
            Err(ScrubError::Inconclusive(error)) => {
                warn!(%error, "cannot verify the data files; retrying");
                let delay = self.inconclusive_backoff.next_delay();
                self.retry_after(delay, now);
                self.error = Some(error.to_string());
                return false;
            }
        }

        self.inconclusive_backoff.reset();
        self.error = None;
        self.completed += 1;
        true
    }

    fn retry_after(&mut self, delay: Duration, now: Tick) {
        self.due_at = self.due_at.min(now + ticks(delay, self.tick));
    }
}
