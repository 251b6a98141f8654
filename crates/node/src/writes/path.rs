//! Finds the latency of the path on which a write travels, and how far the log has come on it.
//!
//! A follower acknowledges entries after its fsync. If that is slow, the acknowledgement says
//! little about the link. So a follower with a late disk also sends a *receipt* as soon as entries
//! arrive, with the measurements of that disk. Members with fast disks send no extra message.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{MemberId, quorum};

use super::window::Path;
use crate::core::Core;
use crate::disk::latency::LateDisk;

/// Says that a follower has received the log up to `index`, and how fast its disk will store it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub index: u64,
    pub disk: LateDisk,
}

/// What this member knows about the links to its peers, and about their disks.
#[derive(Default)]
pub struct Paths {
    round_trips: BTreeMap<MemberId, Duration>,
    /// The last receipt of each follower.
    receipts: BTreeMap<MemberId, Receipt>,
    sent_receipt: Option<Receipt>,
}

impl Paths {
    /// Takes the round trips from the transport. Members that can elect a leader are closer than
    /// the election timeout, so a longer round trip has only measured a queue.
    pub fn tick(&mut self, connections: &[PeerStatus], election_timeout: Duration) {
        let round_trip = |peer: &PeerStatus| Duration::from_secs_f64(peer.round_trip_seconds.unwrap_or(0.0));
        self.round_trips = connections.iter().map(|peer| (peer.id, round_trip(peer).min(election_timeout))).collect();
    }

    pub fn leader_changed(&mut self) {
        self.receipts.clear();
        self.sent_receipt = None;
    }

    /// Returns the receipt that this follower must send, if the leader does not have it yet.
    pub fn next_receipt(&mut self, core: &Core, disk: Option<LateDisk>) -> Option<Receipt> {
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
    /// Only the follower that completes the quorum counts, so a slow minority holds back no write.
    pub fn to_quorum(&self, core: &Core, own_disk: Option<LateDisk>) -> (Path, u64) {
        let own_index = if own_disk.is_some() { core.last_index() } else { core.durable_index() };
        let Some((id, matched)) = last_of_quorum(core) else {
            return (Path { late_disks: [own_disk, None], ..Path::default() }, own_index);
        };
        // A follower whose disk has recovered acknowledges entries beyond its last receipt.
        let receipt = self.receipts.get(&id).filter(|receipt| receipt.index >= matched);
        let path = Path { late_disks: [own_disk, receipt.map(|receipt| receipt.disk)], ..self.to_peer(id) };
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
