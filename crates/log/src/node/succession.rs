//! Moves the leadership to the best member.
//!
//! Each message reports its sender's health. The leader ranks the voters by it, and transfers
//! leadership when another voter outranks it. Elections ignore the ranks, so any voter can win one.
//!
//! A leader that cannot serve acts at once. One that is only slow, or has a lower priority, acts
//! after [`STABLE_TIMEOUTS`], and passes over members that are on probation. For example, member 1
//! has the highest priority, and a disk that stalls under load. It gives up leadership, recovers,
//! and gets it back after one minute, then after two, and so on up to an hour.

use std::collections::BTreeMap;

use raftkv_net::rare_paths::mark_reached;
use tracing::warn;

use super::core::Core;
use crate::transport::Health;

/// A disk is slow if its median append takes this many times as long as the slowest appends of a
/// majority, and at least [`SLOW_MILLIS_MIN`] longer.
const SLOW_FACTOR: u32 = 5;
const SLOW_MILLIS_MIN: u32 = 50;

/// Election timeouts for which a leader that can serve must be outranked.
const STABLE_TIMEOUTS: u64 = 5;

/// Backoff between transfers, in election timeouts. It doubles each time, because writes wait
/// during a transfer that fails.
const BACKOFF_MIN: u64 = 2;
const URGENT_BACKOFF_MAX: u64 = 32;
const BACKOFF_MAX: u64 = 600;

/// The length of the probation, in election timeouts.
const PROBATION_MIN: u64 = 60;
const PROBATION_MAX: u64 = 3600;

/// The worst thing about a member, from worse to better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    HungDisk,
    FullDisk,
    Corrupt,
    SlowDisk,
    Healthy,
}

/// How well a voter would lead. Health outranks priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    condition: Condition,
    priority: u8,
}

/// Ranks the voters, and decides when the leader gives way. Times are in ticks.
///
/// The parameter `up` lists the voters that are up, including this one.
#[derive(Default)]
pub struct Succession {
    /// The last reported health of each member, including this one.
    pub health: BTreeMap<u64, Health>,
    /// The commit index at the start of the previous election timeout, and of the current one.
    recent_commits: [u64; 2],
    outranked_since: Option<u64>,
    backoff: Delay,
    urgent_backoff: Delay,
    probation: Delay,
}

impl Succession {
    /// Starts a leadership transfer if one is due. `timeout` is the election timeout.
    pub fn tick(&mut self, core: &mut Core, up: &[u64], timeout: u64, now: u64) {
        if now.is_multiple_of(timeout) {
            self.recent_commits = [self.recent_commits[1], core.status().commit];
        }
        if !core.is_leader() {
            self.outranked_since = None;
            self.urgent_backoff = Delay::default();
            return;
        }
        let own = self.rank(core.status().id, core, up);
        let is_urgent = own.condition < Condition::SlowDisk;
        let is_better = |id: &u64| {
            let rank = self.rank(*id, core, up);
            match is_urgent {
                true => rank.condition > own.condition.max(Condition::FullDisk),
                false => rank > own && self.has_caught_up(*id, core) && !self.health_of(*id).is_on_probation,
            }
        };
        let better: Vec<u64> = up.iter().copied().filter(is_better).collect();
        if better.is_empty() {
            self.outranked_since = None;
            return;
        }
        let is_stable = now - *self.outranked_since.get_or_insert(now) >= STABLE_TIMEOUTS * timeout;
        let is_due = match is_urgent {
            true => self.urgent_backoff.begin(BACKOFF_MIN * timeout, URGENT_BACKOFF_MAX * timeout, now),
            false => is_stable && self.backoff.begin(BACKOFF_MIN * timeout, BACKOFF_MAX * timeout, now),
        };
        if !is_due {
            return;
        }
        mark_reached("node: an outranked leader transfers leadership");
        warn!(condition = ?own.condition, own.priority, ?better, "transferring leadership to a better member");
        if own.condition != Condition::Healthy {
            self.probation.begin(PROBATION_MIN * timeout, PROBATION_MAX * timeout, now);
        }
        self.transfer_to_best(core, up, |id| better.contains(&id));
    }

    /// Starts a leadership transfer to the best candidate. Returns false if there is none.
    pub fn transfer_to_best(&self, core: &mut Core, up: &[u64], is_candidate: impl Fn(u64) -> bool) -> bool {
        let mut scores = BTreeMap::new();
        for &id in up.iter().filter(|id| **id != core.status().id && is_candidate(**id)) {
            let rank = self.rank(id, core, up);
            // A lagging member would not take over in time, however good it is otherwise.
            scores.insert(id, (rank.condition.min(Condition::SlowDisk), self.has_caught_up(id, core), rank));
        }
        let Some(best) = scores.values().max() else { return false };
        core.transfer_leadership(|id| scores.get(&id) == Some(best))
    }

    /// Returns a voter that would take the leadership from `member` because of its priority.
    pub fn preferred_to(&self, member: u64, core: &Core, up: &[u64]) -> Option<u64> {
        let rank = self.rank(member, core, up);
        let outranks = |other: Rank| other > rank && other.priority > rank.priority;
        up.iter().copied().find(|id| up.contains(&member) && outranks(self.rank(*id, core, up)))
    }

    pub fn is_on_probation(&self, now: u64) -> bool {
        now < self.probation.until
    }

    pub fn health_of(&self, member: u64) -> Health {
        self.health.get(&member).copied().unwrap_or_default()
    }

    fn has_caught_up(&self, member: u64, core: &Core) -> bool {
        let has_entries = core.progress(member).is_some_and(|progress| progress.matched >= self.recent_commits[0]);
        has_entries && !self.health_of(member).is_congested
    }

    fn rank(&self, member: u64, core: &Core, up: &[u64]) -> Rank {
        let health = self.health_of(member);
        let median_millis = health.disk_latency.map_or(0, |latency| latency.median_millis);
        let fast_millis = (median_millis / SLOW_FACTOR).min(median_millis.saturating_sub(SLOW_MILLIS_MIN));
        let latencies = up.iter().filter_map(|id| self.health_of(*id).disk_latency);
        let much_faster = latencies.filter(|latency| latency.slowest_millis < fast_millis).count();
        let condition = match health {
            Health { is_hung: true, .. } => Condition::HungDisk,
            Health { is_full: true, .. } => Condition::FullDisk,
            Health { is_corrupt: true, .. } => Condition::Corrupt,
            _ if much_faster > core.conf_state().voters.len() / 2 => Condition::SlowDisk,
            _ => Condition::Healthy,
        };
        Rank { condition, priority: health.priority }
    }
}

/// A delay that doubles each time, until it has not been needed for its maximum length.
#[derive(Default)]
struct Delay {
    ticks: u64,
    until: u64,
}

impl Delay {
    /// Begins the next delay. Returns false if the last one has not ended.
    fn begin(&mut self, min: u64, max: u64, now: u64) -> bool {
        let Some(unused_ticks) = now.checked_sub(self.until) else { return false };
        self.ticks = if unused_ticks > max { min } else { (2 * self.ticks).clamp(min, max) };
        self.until = now + self.ticks;
        true
    }
}
