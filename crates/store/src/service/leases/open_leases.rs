//! The deadlines of the open leases, in the leader's memory.
//!
//! The deadlines use the *renewal clock*. It follows the cluster's clock, but skips most of any
//! period in which the leader could not serve renewals. The store's clock is not suitable, because
//! it also stops during a disk stall, and then catches up when the queued entries commit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftkv_base::rare_paths::{Threshold, count_reached};
use raftkv_log::Timestamp;

use crate::clocks::{
    ClusterInstant, ENTRY_INTERVAL_MILLIS_MAX, ENTRY_INTERVAL_MILLIS_MIN, GAP_MILLIS_MAX, RenewalInstant,
};
use crate::command::Closing;
use crate::state::State;

/// The leader closes a lease at most this long after its last renewal. A new leader restarts the
/// TTL of an open lease, so this limit bounds how much an election can extend a lease with a long
/// TTL.
const IDLE_MILLIS_MAX: Threshold<u64> = Threshold { normal: 30_000, tiny: 3000 };

/// Leases that will reach `IDLE_MILLIS_MAX` within this time are closed early, together with a
/// lease that is due. This saves fsyncs.
const EARLY_MILLIS_MAX: u64 = 1000;

/// The maximum number of leases that one command closes.
const CLOSINGS_MAX: Threshold = Threshold { normal: 1000, tiny: 2 };

/// The leases that were opened in this leader's term.
#[derive(Default)]
pub struct OpenLeases {
    /// The leases by ID. A lease that was closed or revoked stays in this map until it is due for
    /// closing.
    leases: BTreeMap<u64, OpenLease>,
    /// [`OpenLease::close_at`] and the ID of each lease.
    closing_order: BTreeSet<(RenewalInstant, u64)>,
    /// The index of the last entry whose opened leases have been added to `leases`.
    applied: u64,
    clock: RenewalClock,
}

#[derive(Clone, Copy)]
struct OpenLease {
    /// The index of the entry that has opened the lease.
    opening: u64,
    ttl_millis: u64,
    renewed_at: RenewalInstant,
    /// When the leader first proposed to close the lease. That command may already be in the log,
    /// so the leader must not renew the lease in memory afterwards.
    closing_since: Option<RenewalInstant>,
}

impl OpenLease {
    fn deadline(&self) -> RenewalInstant {
        self.renewed_at.after(self.ttl_millis)
    }

    /// Returns the last moment at which the lease stays open.
    fn close_at(&self) -> RenewalInstant {
        self.renewed_at.after(self.ttl_millis.min(IDLE_MILLIS_MAX.get()))
    }
}

/// What the leader must do next.
#[derive(Debug, PartialEq)]
pub enum Due {
    Closings(Vec<Closing>),
    /// Send an empty request to itself. No client has sent a request recently, and the renewal
    /// clock needs requests to keep advancing.
    EmptyRequest,
    /// Nothing is due for this long, or until the store changes.
    Later(Duration),
}

impl OpenLeases {
    /// Sets the time, and adds the leases that the store has opened since the last call.
    pub fn update(&mut self, state: &State, now: Timestamp) {
        // A leader that has just been deposed follows its successor's clock, which may be behind.
        self.clock.cluster_now = self.clock.cluster_now.max(ClusterInstant::of(now));
        if self.leases.is_empty() {
            self.clock.note_request();
        }
        for (id, opening) in state.leases().opened_after(self.applied) {
            let lease = state.leases().get(id).expect("an open lease exists");
            // The store's clock may skip time, but never adds any. So this can only underestimate
            // the lease's age, which makes the lease expire later.
            let opened_at = lease.deadline.before(lease.ttl_millis);
            let age_millis = state.time_at(now).clock.millis_since(opened_at);
            // The lease may have been open already. The leader may then have renewed it in memory
            // while the new entry waited for its commit.
            let previous = self.leases.get(&id).map(|previous| previous.renewed_at).unwrap_or_default();
            let renewed_at = self.clock.now().before(age_millis).max(previous);
            self.insert(id, OpenLease { opening, ttl_millis: lease.ttl_millis, renewed_at, closing_since: None });
        }
        self.applied = state.applied();
    }

    /// Notes that a request has arrived, which shows that the leader can serve renewals.
    pub fn note_request(&mut self) {
        self.clock.note_request();
    }

    /// Restarts the TTL of a lease, and returns the TTL. Returns `None` if the renewal must go
    /// through the log.
    pub fn renew(&mut self, state: &State, id: u64) -> Option<u64> {
        let now = self.clock.now();
        let lease = self.get(state, id).filter(|lease| lease.closing_since.is_none() && now <= lease.close_at())?;
        self.insert(id, OpenLease { renewed_at: now, ..lease });
        Some(lease.ttl_millis)
    }

    /// Returns the time until a lease expires, if it is open.
    pub fn left_millis(&self, state: &State, id: u64) -> Option<u64> {
        self.get(state, id).map(|lease| lease.deadline().millis_since(self.clock.now()))
    }

    /// Returns the leader's next step. The leases that it must close can no longer be renewed.
    pub fn next_due(&mut self, state: &State) -> Due {
        let now = self.clock.now();
        while let Some(&(close_at, id)) = self.closing_order.first() {
            if self.get(state, id).is_none() {
                self.closing_order.pop_first();
                self.leases.remove(&id);
            } else if close_at < now {
                return Due::Closings(self.begin_closing(state));
            } else if self.clock.silent_millis() >= ENTRY_INTERVAL_MILLIS_MAX {
                return Due::EmptyRequest;
            } else {
                let until_closing = ENTRY_INTERVAL_MILLIS_MIN.max(close_at.millis_since(now) + 1);
                let until_request = ENTRY_INTERVAL_MILLIS_MAX - self.clock.silent_millis();
                return Due::Later(Duration::from_millis(until_closing.min(until_request)));
            }
        }
        Due::Later(Duration::MAX)
    }

    fn begin_closing(&mut self, state: &State) -> Vec<Closing> {
        let now = self.clock.now();
        let horizon = now.after(EARLY_MILLIS_MAX);
        let mut closings = Vec::new();
        for &(close_at, id) in self.closing_order.range(..(horizon, 0)).take(CLOSINGS_MAX.get()) {
            let lease = self.leases.get_mut(&id).expect("both have the same leases");
            let is_due = close_at < now || lease.renewed_at.after(IDLE_MILLIS_MAX.get()) < horizon;
            if is_due && state.leases().opening(id) == Some(lease.opening) {
                count_reached("leases: the leader closes a lease");
                // If the log does not accept this command, it does not accept the lease's renewals
                // either. The client is not at fault, so the deadline is extended by that outage.
                let outage_millis =
                    now.millis_since(*lease.closing_since.get_or_insert(now)).saturating_sub(GAP_MILLIS_MAX);
                let deadline = self.clock.cluster_instant_at(lease.deadline().after(outage_millis));
                closings.push(Closing { lease: id, opening: lease.opening, deadline });
            }
        }
        closings
    }

    /// Returns a lease if it is still open in the store.
    fn get(&self, state: &State, id: u64) -> Option<OpenLease> {
        self.leases.get(&id).copied().filter(|lease| state.leases().opening(id) == Some(lease.opening))
    }

    fn insert(&mut self, id: u64, lease: OpenLease) {
        if let Some(old) = self.leases.insert(id, lease) {
            self.closing_order.remove(&(old.close_at(), id));
        }
        self.closing_order.insert((lease.close_at(), id));
    }
}

/// A clock that advances by at most [`GAP_MILLIS_MAX`] between two requests, as the store's clock
/// does between two entries. A longer gap means that the leader had no quorum, or that its store
/// was stalled.
#[derive(Default)]
struct RenewalClock {
    cluster_now: ClusterInstant,
    /// The time of the last request, on both clocks.
    last_request: ClusterInstant,
    at_last_request: RenewalInstant,
}

impl RenewalClock {
    fn now(&self) -> RenewalInstant {
        self.at_last_request.after(self.cluster_now.counted_millis_since(self.last_request))
    }

    /// Converts an instant to the cluster's clock, using the current offset between the two clocks.
    fn cluster_instant_at(&self, instant: RenewalInstant) -> ClusterInstant {
        let skipped_millis = self.cluster_now.0 - self.now().0;
        ClusterInstant(instant.after(skipped_millis).0)
    }

    fn silent_millis(&self) -> u64 {
        self.cluster_now.millis_since(self.last_request)
    }

    fn note_request(&mut self) {
        self.at_last_request = self.now();
        self.last_request = self.cluster_now;
    }
}
