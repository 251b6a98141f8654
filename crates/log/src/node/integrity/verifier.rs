//! Verifies this member's memory and files, regularly and on request.
//!
//! The state machine checks its state whenever it writes a snapshot. So verifying the memory means
//! writing a snapshot that goes nowhere.

use std::collections::BTreeMap;

use raftkv_net::blocking;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::findings::Faults;
use crate::cluster::LogPosition;
use crate::node::commits::Commits;
use crate::status::FindingKind;
use crate::wal::Scrubber;

/// Ticks until a repair of the files is verified. They double after each failure.
const REPAIR_TICKS: u64 = 10;

/// Verification intervals after a restart in which a corrupt state counts as the same fault again.
const RELOADED_INTERVALS: u64 = 2;

/// Runs one verification at a time. They are numbered from 1.
pub struct Verifier {
    scrubber: Scrubber,
    interval_ticks: u64,
    due_at: u64,
    running: JoinSet<Faults>,
    completed: u64,
    /// The last request of each member, and the first verification that begins after it.
    pub requests: BTreeMap<u64, (u64, u64)>,
    /// The result of the last verification.
    pub faults: Faults,
    /// Consecutive verifications that have found a bad file.
    pub file_failures: u32,
}

impl Verifier {
    /// `seed` spreads the members' first verifications over the second half of the interval.
    pub fn new(scrubber: Scrubber, interval_ticks: u64, seed: u64) -> Self {
        Verifier {
            scrubber,
            interval_ticks,
            due_at: interval_ticks - seed % interval_ticks.div_ceil(2),
            running: JoinSet::new(),
            completed: 0,
            requests: BTreeMap::new(),
            faults: Faults::new(),
            file_failures: 0,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Makes the next verification due now.
    pub fn expedite(&mut self) {
        self.due_at = 0;
    }

    /// Accepts the request with this number from a member, unless it is a repetition.
    pub fn request(&mut self, member: u64, number: u64) {
        if self.requests.get(&member).is_none_or(|(known, _)| *known < number) {
            self.requests.insert(member, (number, self.completed + self.running.len() as u64 + 1));
            self.expedite();
        }
    }

    /// Returns the number of each member's last request, if that is served.
    pub fn served(&self) -> BTreeMap<u64, u64> {
        let served = self.requests.iter().filter(|(_, (_, verification))| *verification <= self.completed);
        served.map(|(member, (number, _))| (*member, *number)).collect()
    }

    /// Starts a verification if one is due. `snapshot` is the one that a restart would load.
    pub fn start_if_due<A>(&mut self, commits: &mut Commits<A>, snapshot: LogPosition, now: u64) {
        if now < self.due_at || !self.is_idle() {
            return;
        }
        self.due_at = now + self.interval_ticks;
        let (reply, copy) = oneshot::channel();
        commits.request_snapshot(reply);
        let scrubber = self.scrubber.clone();
        let has_run_long = now >= RELOADED_INTERVALS * self.interval_ticks;
        self.running.spawn(async move {
            // The service only drops the request when the process exits.
            let Ok(write_state) = copy.await else { return std::future::pending().await };
            let verify = move || {
                let mut faults = Faults::new();
                if let Err(error) = write_state(&mut blocking::Throttle::default()) {
                    faults.insert(FindingKind::Memory, error.to_string());
                }
                let cleared = if has_run_long && faults.is_empty() { scrubber.clear_reloaded() } else { Ok(()) };
                if let Err(error) = scrubber.verify(snapshot).and(cleared) {
                    faults.insert(FindingKind::File, error.without_advice());
                }
                faults
            };
            blocking::run(verify).await
        });
    }

    /// Collects the result of a verification. Returns whether one has ended.
    pub fn collect(&mut self, now: u64) -> bool {
        let Some(faults) = self.running.try_join_next().and_then(blocking::outcome) else { return false };
        if faults.contains_key(&FindingKind::File) {
            self.due_at = self.due_at.min(now + (REPAIR_TICKS << self.file_failures.min(16)));
            self.file_failures += 1;
        } else {
            self.file_failures = 0;
        }
        self.faults = faults;
        self.completed += 1;
        true
    }
}
