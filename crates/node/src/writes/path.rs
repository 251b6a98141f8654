//! Estimates the latency of the replication path, and tracks which entries have reached a quorum.
//!
//! A follower acknowledges entries after its fsync. If the fsync is slow, the timing of the
//! acknowledgement says little about the link. So a follower with a high-latency disk also sends a
//! *receipt* as soon as entries arrive. The receipt includes the latency and the bandwidth of that
//! disk. Members with fast disks send no receipts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{MemberId, quorum};

use super::window::{PathEstimate, ROUND_TRIP_MEMORY};
use crate::core::Core;
use crate::formats::forward::{HighLatencyDisk, Receipt};

/// The interval between round-trip samples. The transport measures at most this often.
pub const ROUND_TRIP_INTERVAL: Duration = Duration::from_secs(1);

/// The recent round trips to each peer, oldest first.
#[derive(Default)]
pub struct RoundTrips(BTreeMap<MemberId, VecDeque<Duration>>);

impl RoundTrips {
    /// Records the transport's latest round trip to each peer.
    ///
    /// Each sample is capped at the election timeout. Members that can elect a leader have a
    /// shorter round trip than that, so a longer sample has only measured queueing delay.
    pub fn sample(&mut self, connections: &[PeerStatus], election_timeout: Duration) {
        self.0.retain(|id, _| connections.iter().any(|peer| peer.id == *id));
        for peer in connections {
            let samples = self.0.entry(peer.id).or_default();
            samples
                .extend(peer.round_trip_seconds.map(|seconds| Duration::from_secs_f64(seconds).min(election_timeout)));
            if ROUND_TRIP_INTERVAL * samples.len() as u32 > ROUND_TRIP_MEMORY {
                samples.pop_front();
            }
        }
    }

    /// Returns the shortest recent round trip to a peer, as in BBR. A single sample can include
    /// queueing delay or a retransmission, which would overstate both the latency and the bandwidth
    /// of the link.
    pub fn to(&self, id: MemberId) -> Duration {
        self.0.get(&id).and_then(|samples| samples.iter().min().copied()).unwrap_or_default()
    }
}

/// The last receipt that the leader has from each follower.
#[derive(Default)]
pub struct Receipts(BTreeMap<MemberId, Receipt>);

impl Receipts {
    pub fn insert(&mut self, from: MemberId, receipt: Receipt) {
        self.0.insert(from, receipt);
    }

    /// Returns the last index that is known to have arrived at a follower.
    pub fn arrived(&self, core: &Core, id: MemberId) -> u64 {
        let matched = core.progress(id).map_or(0, |progress| progress.matched);
        self.0.get(&id).map_or(matched, |receipt| receipt.index.clamp(matched, core.last_index().max(matched)))
    }

    /// Returns the estimate for the path from this leader to a quorum, and the last index that has
    /// reached a quorum.
    ///
    /// Only the follower that completes the quorum is measured.
    pub fn path_to_quorum(
        &self,
        core: &Core,
        round_trips: &RoundTrips,
        own_disk: Option<HighLatencyDisk>,
    ) -> (PathEstimate, u64) {
        let own_index = if own_disk.is_some() { core.last_index() } else { core.durable_index() };
        let Some((id, matched)) = last_of_quorum(core) else {
            return (PathEstimate { round_trip: Duration::ZERO, high_latency_disks: [own_disk, None] }, own_index);
        };
        // Ignore an outdated receipt. A follower whose disk has recovered sends no more receipts,
        // so it acknowledges entries beyond its last one.
        let receipt = self.0.get(&id).filter(|receipt| receipt.index >= matched);
        let high_latency_disks = [own_disk, receipt.map(|receipt| receipt.disk)];
        let path = PathEstimate { round_trip: round_trips.to(id), high_latency_disks };
        (path, own_index.min(receipt.map_or(matched, |receipt| receipt.index)))
    }
}

/// Returns the follower that completes the quorum, and the last index that it has stored. That is
/// the slowest follower of the fastest quorum.
fn last_of_quorum(core: &Core) -> Option<(MemberId, u64)> {
    let voters = &core.configuration().voters;
    let position = quorum(voters.len()).checked_sub(2)?;
    let own_id = core.status().id;
    let others = voters.iter().filter(|id| **id != own_id);
    let mut followers = Vec::from_iter(others.filter_map(|id| Some((*id, core.progress(*id)?.matched))));
    followers.sort_by_key(|(_, matched)| Reverse(*matched));
    followers.get(position).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{append_write, new_leader, peer_status, replicate_write};

    const DISK: HighLatencyDisk = HighLatencyDisk { fixed_millis: 100, bytes_per_second: 1_000_000 };

    /// Takes a sample in which members 2 and later have these round trips.
    fn sample(round_trips: &mut RoundTrips, seconds: &[f64]) {
        let connection =
            |(id, seconds): (u64, &f64)| PeerStatus { round_trip_seconds: Some(*seconds), ..peer_status(id) };
        round_trips.sample(&Vec::from_iter((2..).zip(seconds).map(connection)), Duration::from_secs(1));
    }

    fn round_trips(seconds: &[f64]) -> RoundTrips {
        let mut round_trips = RoundTrips::default();
        sample(&mut round_trips, seconds);
        round_trips
    }

    #[test]
    fn longer_round_trip_counts_after_ten_samples() {
        let mut round_trips = round_trips(&[0.125]);
        for _ in 0..10 {
            assert_eq!(round_trips.to(MemberId(2)).as_millis(), 125);
            sample(&mut round_trips, &[0.5]);
        }
        assert_eq!(round_trips.to(MemberId(2)).as_millis(), 500);
    }

    #[test]
    fn round_trip_is_at_most_the_election_timeout() {
        let round_trips = round_trips(&[0.25, 7.0]);
        assert_eq!([2, 3, 4].map(|id| round_trips.to(MemberId(id)).as_millis()), [250, 1000, 0]);
    }

    #[test]
    fn path_ends_at_the_follower_that_completes_a_quorum() {
        let mut core = new_leader(&[1, 2, 3, 4, 5]);
        replicate_write(&mut core, &[2, 4, 5]);
        let committed = replicate_write(&mut core, &[4, 5]);
        replicate_write(&mut core, &[5]);
        let (path, arrived) = Receipts::default().path_to_quorum(&core, &round_trips(&[0.125, 0.25, 0.5, 0.75]), None);
        assert_eq!((path.round_trip.as_millis(), arrived), (500, committed));
    }

    #[test]
    fn receipt_reports_a_write_before_its_fsync() {
        let mut core = new_leader(&[1]);
        let last = append_write(&mut core);
        for (disk, expected) in [(None, last - 1), (Some(DISK), last)] {
            let (path, arrived) = Receipts::default().path_to_quorum(&core, &RoundTrips::default(), disk);
            assert_eq!((path.high_latency_disks, arrived), ([disk, None], expected));
        }
    }

    #[test]
    fn receipt_counts_until_the_follower_has_more() {
        let mut core = new_leader(&[1, 2]);
        let mut receipts = Receipts::default();
        let measure = |receipts: &Receipts, core: &Core| {
            let (path, arrived) = receipts.path_to_quorum(core, &RoundTrips::default(), None);
            (path.high_latency_disks[1], arrived)
        };
        let index = replicate_write(&mut core, &[]);
        assert_eq!(measure(&receipts, &core), (None, index - 1));
        receipts.insert(MemberId(2), Receipt { index, disk: DISK });
        assert_eq!(measure(&receipts, &core), (Some(DISK), index));
        replicate_write(&mut core, &[2]);
        assert_eq!(measure(&receipts, &core), (None, index + 1), "its disk has recovered");
    }
}
