//! Slows an overloaded leader down, so that a follower with too little bandwidth can catch up.
//!
//! Two followers share the leader's link, and TCP rarely divides the bandwidth evenly. The quorum
//! needs only the faster follower. While the link is saturated, the slower follower therefore falls
//! further and further behind, and its clients time out. A shorter queue does not help, because the
//! link stays saturated.
//!
//! So the slower follower, the *laggard*, paces the window until it has caught up: for every four
//! entries that reach the laggard, three entries leave the window. For example, the link carries 70
//! entries per second, of which the faster follower gets 40 and the laggard 30. With pacing, they
//! get 30 and 40, and a lag of one second is gone after four seconds. The quorum then sets the pace
//! again.
//!
//! Pacing cannot help a follower that has a bottleneck of its own, such as a slow disk. So a
//! follower becomes the laggard only if it advances at more than a quarter of the quorum's speed.
//! Pacing ends unless it brings the laggard above half of the quorum's former speed. Pacing starts
//! only in an overload, when writes are waiting for the window.

use std::collections::BTreeMap;

use raftkv_cluster::MemberId;

/// Finds the laggard, and limits the rate at which entries leave the window.
#[derive(Default)]
pub struct Pacing {
    /// The commit index at the last sample.
    commit: u64,
    /// The last index that had arrived at each follower at the last sample.
    arrived: BTreeMap<MemberId, u64>,
    laggard: Option<Laggard>,
}

/// A follower that sets the pace, and the state of the log when pacing began.
struct Laggard {
    id: MemberId,
    commit: u64,
    arrived: u64,
    /// The number of entries that the quorum committed in the last sample interval before pacing.
    quorum_progress: u64,
}

impl Laggard {
    fn released_index(&self, arrived: u64) -> u64 {
        self.commit + arrived.saturating_sub(self.arrived) * 3 / 4
    }
}

impl Pacing {
    /// Takes the next sample. `is_overloaded` says whether writes wait for the window.
    pub fn sample(&mut self, commit: u64, arrived: BTreeMap<MemberId, u64>, is_overloaded: bool) {
        let progress = |id: &MemberId| {
            let indexes = self.arrived.get(id).zip(arrived.get(id));
            indexes.map_or(0, |(before, now)| now.saturating_sub(*before))
        };
        if let Some(laggard) = &self.laggard {
            let is_lagging = |arrived: u64| arrived < laggard.released_index(arrived);
            if 2 * progress(&laggard.id) <= laggard.quorum_progress || !is_lagging(arrived[&laggard.id]) {
                self.laggard = None;
            }
        } else if is_overloaded {
            let quorum_progress = commit - self.commit;
            let lagging =
                arrived.iter().filter(|(id, arrived)| **arrived < self.commit && 4 * progress(id) > quorum_progress);
            let slowest = lagging.min_by_key(|(_, arrived)| **arrived);
            self.laggard = slowest.map(|(&id, &arrived)| Laggard { id, commit, arrived, quorum_progress });
        }
        self.commit = commit;
        self.arrived = arrived;
    }

    /// Returns the last index that may leave the window once it is committed. `arrived` returns the
    /// last index that has arrived at a follower.
    pub fn released_index(&self, arrived: impl FnOnce(MemberId) -> u64) -> u64 {
        let Some(laggard) = &self.laggard else { return u64::MAX };
        let arrived = arrived(laggard.id);
        laggard.released_index(arrived).max(arrived)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNPACED: u64 = u64::MAX;

    /// Takes samples of the commit index and of member 2. Returns the released index after the
    /// last.
    fn released_after(samples: &[(u64, u64)], is_overloaded: bool) -> u64 {
        let mut pacing = Pacing::default();
        for &(commit, arrived) in samples {
            pacing.sample(commit, [(MemberId(2), arrived), (MemberId(3), commit)].into(), is_overloaded);
        }
        pacing.released_index(|_| samples[samples.len() - 1].1)
    }

    #[test]
    fn only_a_crowded_out_follower_sets_the_pace() {
        assert_eq!(released_after(&[(100, 73), (200, 99)], true), 200);
        assert_eq!(released_after(&[(100, 73), (200, 99)], false), UNPACED, "the quorum has capacity left");
        assert_eq!(released_after(&[(100, 10), (200, 100)], true), UNPACED, "it is no more than a sample behind");
        assert_eq!(released_after(&[(100, 74), (200, 99)], true), UNPACED, "its own link or disk is much slower");
    }

    #[test]
    fn pacing_ends_when_the_laggard_catches_up_or_stalls() {
        let after = |sample| released_after(&[(100, 0), (200, 80), sample], true);
        assert_eq!(after((290, 200)), 290);
        assert_eq!(after((560, 560)), UNPACED);
        assert_eq!(after((230, 120)), UNPACED);
    }
}
