//! Measures whether the followers that are far behind this leader are catching up.
//!
//! A follower is *gaining* if it lacks fewer entries than it did a few seconds ago. A follower that
//! is receiving a snapshot is gaining if the transfer is faster than the growth of the log.

use std::collections::BTreeMap;

use raftkv_cluster::MemberId;
use raftkv_cluster::status::{MemberHealth, PeerStatus, ProgressState, SnapshotProgress, Trend};

use super::members::Members;
use super::peer_table::PeerTable;
use crate::core::Core;
use crate::timer::Tick;

/// Election timeouts between two measurements.
const INTERVAL_TIMEOUTS: u64 = 3;

/// The measurements of each stuck follower.
#[derive(Default)]
pub struct Trends {
    followers: BTreeMap<MemberId, Measured>,
}

struct Measured {
    /// The last sample in which the follower had advanced. It can be several intervals old, because
    /// one message can take that long on a low-bandwidth link.
    baseline: Sample,
    at: Tick,
    trend: Option<Trend>,
}

/// The positions of the leader and a follower at one tick.
#[derive(Clone, Copy)]
struct Sample {
    last_index: u64,
    appended_bytes: u64,
    matched: u64,
    /// The progress of the snapshot that the follower is receiving, if any.
    sent_bytes: Option<u64>,
}

impl Trends {
    /// Returns the trend of a stuck follower, once it has been measured.
    pub fn get(&self, id: MemberId) -> Option<Trend> {
        self.followers.get(&id)?.trend
    }

    /// Takes the samples that are due, and forgets the members that are no longer stuck.
    pub fn tick(&mut self, core: &Core, members: &Members, table: &PeerTable, connections: &[PeerStatus], now: Tick) {
        self.followers.retain(|id, _| table.health(*id, now) == MemberHealth::Stuck);
        for id in members.iter().map(|member| member.id).filter(|id| table.health(*id, now) == MemberHealth::Stuck) {
            // During a probe, the leader does not know where the follower's log ends.
            let Some(progress) = core.progress(id).filter(|progress| progress.state != ProgressState::Probe) else {
                continue;
            };
            let sent_bytes = match connections.iter().find(|peer| peer.id == id).and_then(|peer| peer.snapshot) {
                Some(SnapshotProgress::Sending { sent_bytes, .. }) => sent_bytes,
                Some(SnapshotProgress::Receiving { .. }) | None => 0,
            };
            let sample = Sample {
                last_index: core.last_index(),
                appended_bytes: core.appended_bytes(),
                matched: progress.matched,
                sent_bytes: (progress.state == ProgressState::Snapshot).then_some(sent_bytes),
            };
            let measured = self.followers.entry(id).or_insert(Measured { baseline: sample, at: now, trend: None });
            if now - measured.at >= INTERVAL_TIMEOUTS * table.timeout_ticks() {
                let trend = sample.trend_since(measured.baseline);
                let baseline = if trend == Trend::Stalled { measured.baseline } else { sample };
                *measured = Measured { baseline, at: now, trend: Some(trend) };
            }
        }
    }
}

impl Sample {
    fn trend_since(self, before: Sample) -> Trend {
        // If the count of sent bytes has decreased, a new snapshot transfer has started.
        let (received, written) = match self.sent_bytes {
            Some(sent) => (
                sent - before.sent_bytes.filter(|earlier| *earlier <= sent).unwrap_or(0),
                self.appended_bytes - before.appended_bytes,
            ),
            None => (self.matched.saturating_sub(before.matched), self.last_index.saturating_sub(before.last_index)),
        };
        if received == 0 {
            Trend::Stalled
        } else if received > written {
            Trend::Gaining
        } else {
            Trend::Losing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_gains_if_it_outpaces_the_writes() {
        let before = Sample { last_index: 100, appended_bytes: 1000, matched: 10, sent_bytes: Some(500) };
        for (matched, sent_bytes, expected) in [
            (10, None, Trend::Stalled),
            (30, None, Trend::Losing),
            (31, None, Trend::Gaining),
            (10, Some(500), Trend::Stalled),
            (10, Some(700), Trend::Losing),
            (10, Some(701), Trend::Gaining),
            // The transfer has begun again.
            (10, Some(100), Trend::Losing),
        ] {
            let now = Sample { last_index: 120, appended_bytes: 1200, matched, sent_bytes };
            assert_eq!(now.trend_since(before), expected, "entry {matched}, {sent_bytes:?} bytes");
        }
    }
}
