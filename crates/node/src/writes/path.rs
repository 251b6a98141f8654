//! Finds the latency of the path on which a write travels, and how far the log has come on it.
//!
//! A follower acknowledges entries after its fsync. If that is slow, the acknowledgement says
//! little about the link. So a follower with a high-latency disk also sends a *receipt* as soon as
//! entries arrive, with the measurements of that disk. Members with fast disks send no extra
//! message.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{MemberId, quorum};

use super::window::Path;
use crate::core::Core;
use crate::formats::forward::{HighLatencyDisk, Receipt};

/// What this member knows about the links to its peers, and about their disks.
#[derive(Default)]
pub struct Paths {
    round_trips: BTreeMap<MemberId, Duration>,
    /// The last receipt of each follower.
    receipts: BTreeMap<MemberId, Receipt>,
    sent_receipt: Option<Receipt>,
    /// How far the log had come at the last sample, and whether a follower was catching up then.
    sample: Sample,
    is_follower_catching_up: bool,
}

#[derive(Default)]
struct Sample {
    commit: u64,
    matched: BTreeMap<MemberId, u64>,
}

impl Sample {
    /// Whether a follower lacks entries that were committed at the `previous` sample, but has taken
    /// at least half as many as the quorum since. The two may then share one narrow link.
    fn has_follower_catching_up(&self, previous: &Sample) -> bool {
        self.matched.iter().any(|(id, &matched)| {
            let progress = previous.matched.get(id).map_or(0, |before| matched.saturating_sub(*before));
            matched < previous.commit && 2 * progress > self.commit - previous.commit
        })
    }
}

impl Paths {
    /// Takes the round trips from the transport. Members that can elect a leader are closer than
    /// the election timeout, so a longer round trip has only measured a queue.
    pub fn tick(&mut self, connections: &[PeerStatus], election_timeout: Duration) {
        let round_trip = |peer: &PeerStatus| Duration::from_secs_f64(peer.round_trip_seconds.unwrap_or(0.0));
        self.round_trips = connections.iter().map(|peer| (peer.id, round_trip(peer).min(election_timeout))).collect();
    }

    /// Compares the progress of the followers with that of the quorum. Call it once per election
    /// timeout.
    pub fn sample_followers(&mut self, core: &Core) {
        let voters = core.configuration().voters.iter().filter(|id| **id != core.status().id);
        let matched = voters.filter_map(|id| Some((*id, core.progress(*id)?.matched))).collect();
        let sample = Sample { commit: core.commit_index(), matched };
        self.is_follower_catching_up = sample.has_follower_catching_up(&self.sample);
        self.sample = sample;
    }

    pub fn leader_changed(&mut self) {
        self.receipts.clear();
        self.sent_receipt = None;
    }

    /// Returns the receipt that this follower must send, if the leader does not have it yet.
    pub fn next_receipt(&mut self, core: &Core, disk: Option<HighLatencyDisk>) -> Option<Receipt> {
        let receipt = Receipt { index: core.last_index(), disk: disk? };
        (self.sent_receipt.replace(receipt) != Some(receipt)).then_some(receipt)
    }

    pub fn on_receipt(&mut self, from: MemberId, receipt: Receipt) {
        self.receipts.insert(from, receipt);
    }

    /// Returns the path to a peer, without its disk.
    pub fn to_peer(&self, id: MemberId) -> Path {
        Path { round_trip: self.round_trips.get(&id).copied().unwrap_or_default(), ..Path::default() }
    }

    /// Returns the path from this leader to a quorum, and the last index that has arrived there.
    ///
    /// Only the follower that completes the quorum is measured. A slower one shrinks the window only
    /// while it is catching up.
    pub fn to_quorum(&self, core: &Core, own_disk: Option<HighLatencyDisk>) -> (Path, u64) {
        let own_index = if own_disk.is_some() { core.last_index() } else { core.durable_index() };
        let Some((id, matched)) = last_of_quorum(core) else {
            return (Path { high_latency_disks: [own_disk, None], ..Path::default() }, own_index);
        };
        // A follower whose disk has recovered acknowledges entries beyond its last receipt.
        let receipt = self.receipts.get(&id).filter(|receipt| receipt.index >= matched);
        let high_latency_disks = [own_disk, receipt.map(|receipt| receipt.disk)];
        let path =
            Path { high_latency_disks, is_follower_catching_up: self.is_follower_catching_up, ..self.to_peer(id) };
        (path, own_index.min(receipt.map_or(matched, |receipt| receipt.index)))
    }
}

/// Returns the slowest follower of the fastest quorum, and the last index that it has stored.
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
    use raft::eraftpb::{Message, MessageType};

    use super::*;
    use crate::fixtures::{append_write, new_core, new_leader, peer_status, replicate_write};

    const DISK: HighLatencyDisk = HighLatencyDisk { fixed_millis: 100, bytes_per_second: 1_000_000 };

    /// Returns the paths to members 2 and later, which have these round trips.
    fn paths(round_trip_seconds: &[f64]) -> Paths {
        let connection =
            |(id, seconds): (u64, &f64)| PeerStatus { round_trip_seconds: Some(*seconds), ..peer_status(id) };
        let mut paths = Paths::default();
        paths.tick(&Vec::from_iter((2..).zip(round_trip_seconds).map(connection)), Duration::from_secs(1));
        paths
    }

    #[test]
    fn round_trip_is_at_most_the_election_timeout() {
        let paths = paths(&[0.25, 7.0]);
        assert_eq!([2, 3, 4].map(|id| paths.to_peer(MemberId(id)).round_trip.as_millis()), [250, 1000, 0]);
    }

    #[test]
    fn path_ends_at_the_follower_that_completes_a_quorum() {
        let mut core = new_leader(&[1, 2, 3, 4, 5]);
        replicate_write(&mut core, &[2, 4, 5]);
        let committed = replicate_write(&mut core, &[4, 5]);
        replicate_write(&mut core, &[5]);
        let (path, arrived) = paths(&[0.125, 0.25, 0.5, 0.75]).to_quorum(&core, None);
        assert_eq!((path.round_trip.as_millis(), arrived), (500, committed));
    }

    #[test]
    fn receipt_reports_a_write_before_its_fsync() {
        let mut core = new_leader(&[1]);
        let last = append_write(&mut core);
        for (disk, expected) in [(None, last - 1), (Some(DISK), last)] {
            let (path, arrived) = Paths::default().to_quorum(&core, disk);
            assert_eq!((path.high_latency_disks, arrived), ([disk, None], expected));
        }
    }

    #[test]
    fn receipt_counts_until_the_follower_has_more() {
        let mut core = new_leader(&[1, 2]);
        let mut paths = Paths::default();
        let measure = |paths: &Paths, core: &Core| {
            let (path, arrived) = paths.to_quorum(core, None);
            (path.high_latency_disks[1], arrived)
        };
        let index = replicate_write(&mut core, &[]);
        assert_eq!(measure(&paths, &core), (None, index - 1));
        paths.on_receipt(MemberId(2), Receipt { index, disk: DISK });
        assert_eq!(measure(&paths, &core), (Some(DISK), index));
        replicate_write(&mut core, &[2]);
        assert_eq!(measure(&paths, &core), (None, index + 1), "its disk has recovered");
    }

    #[test]
    fn each_leader_gets_a_receipt_once() {
        let core = new_core(&[1, 2, 3], &[]);
        let mut paths = Paths::default();
        let receipt = Receipt { index: core.last_index(), disk: DISK };
        assert_eq!(paths.next_receipt(&core, None), None, "a fast disk needs none");
        for _ in 0..2 {
            assert_eq!([(); 2].map(|()| paths.next_receipt(&core, Some(DISK))), [Some(receipt), None]);
            paths.leader_changed();
        }
    }

    #[test]
    fn path_reports_a_follower_that_is_catching_up() {
        let mut core = new_leader(&[1, 2, 3]);
        let mut paths = Paths::default();
        let mut is_catching_up = |core: &Core| {
            paths.sample_followers(core);
            paths.to_quorum(core, None).0.is_follower_catching_up
        };
        let missed = [(); 3].map(|()| replicate_write(&mut core, &[2]));
        assert!(!is_catching_up(&core));

        let mut acknowledgement =
            Message { from: 3, to: 1, term: core.status().term, index: missed[0], ..Message::default() };
        acknowledgement.set_msg_type(MessageType::MsgAppendResponse);
        core.step(acknowledgement);
        assert!(is_catching_up(&core));
        assert!(!is_catching_up(&core), "it has stalled");
    }

    #[test]
    fn only_a_lagging_follower_with_progress_catches_up() {
        let sample = |commit, matched| Sample { commit, matched: [(MemberId(2), matched)].into() };
        let catches_up = |before, now| sample(200, now).has_follower_catching_up(&sample(100, before));
        assert!(catches_up(48, 99));
        assert!(!catches_up(10, 100), "it is no more than a sample behind");
        assert!(!catches_up(49, 99), "its own link or disk is much slower");
    }
}
