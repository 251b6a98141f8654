//! Samples this member's delays once per second, from what the log measures anyway.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use raftkv_log::MemberId;
use raftkv_log::health::{Delay, Delays};
use raftkv_log::metrics::{Metrics, PeerLabel};
use tokio::time::Instant;

/// The samples cover the time between two lines in the log, and the wait before a line.
const SAMPLES_MAX: usize = 12;
/// The median of a link covers only this many round trips, so that it shows a slow link within 5 s.
const MEDIAN_ROUND_TRIPS_MAX: usize = 5;

/// The recent samples of all delays.
pub struct Sampler {
    metrics: Arc<Metrics>,
    fsync: Series,
    /// Since when the WAL has had work without completing an fsync.
    stalled_since: Option<Instant>,
    pause: Series,
    links: BTreeMap<MemberId, Link>,
    leader_changes: u64,
    sampled: Instant,
    /// The samples before and after the last election, or the last time without a leader.
    pub election: Option<Range<Instant>>,
}

/// The round trips to one peer. The transport measures one every 1 to 4 s.
#[derive(Default)]
struct Link {
    round_trips: Series,
    /// The last round-trip time that was sampled.
    last_seconds: f64,
}

/// The last samples in milliseconds. A second without a measurement is `None`.
#[derive(Default)]
struct Series(VecDeque<Option<u64>>);

impl Sampler {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        // The delays of the start have made no request wait.
        metrics.delays.fsync_micros.store(0, Relaxed);
        metrics.delays.pause_micros.store(0, Relaxed);
        Sampler {
            metrics,
            fsync: Series::default(),
            stalled_since: None,
            pause: Series::default(),
            links: BTreeMap::new(),
            leader_changes: 0,
            sampled: Instant::now(),
            election: None,
        }
    }

    /// Takes a sample of each delay, and returns the new summary.
    pub fn sample(&mut self) -> Delays {
        let leader_changes = self.metrics.raft_leader_changes.get();
        let has_new_leader = mem::replace(&mut self.leader_changes, leader_changes) != leader_changes;
        let previous = mem::replace(&mut self.sampled, Instant::now());
        if has_new_leader || self.metrics.raft_leader.get() == 0 {
            let ongoing = self.election.take().filter(|election| election.end == previous);
            self.election = Some(ongoing.map_or(previous, |election| election.start)..self.sampled);
        }

        let fsync_millis = self.fsync_millis();
        Delays {
            fsync: self.fsync.push(fsync_millis, SAMPLES_MAX),
            pause: self.pause.push(Some(self.metrics.delays.pause_micros.swap(0, Relaxed) / 1000), SAMPLES_MAX),
            round_trips: self.sample_links(),
        }
    }

    /// Returns the longest fsync since the last sample, or the age of one that has not returned.
    fn fsync_millis(&mut self) -> Option<u64> {
        let completed_micros = self.metrics.delays.fsync_micros.swap(0, Relaxed);
        let has_work = self.metrics.wal_queued_bytes.get() > 0;
        if completed_micros > 0 || !has_work {
            self.stalled_since = has_work.then(Instant::now);
            return (completed_micros > 0).then_some(completed_micros / 1000);
        }
        Some(self.stalled_since.get_or_insert_with(Instant::now).elapsed().as_millis() as u64)
    }

    fn sample_links(&mut self) -> BTreeMap<MemberId, Delay> {
        let peers = Vec::from_iter(self.metrics.peer_round_trips.lock().keys().copied());
        self.links.retain(|peer, _| peers.contains(peer));
        let mut delays = BTreeMap::new();
        for peer in peers {
            let gauge = self.metrics.peer_round_trip_seconds.get(&PeerLabel { peer: peer.0 });
            let seconds = gauge.map_or(0.0, |gauge| gauge.get());
            let link = self.links.entry(peer).or_default();
            // Two round trips hardly ever take the same number of microseconds.
            let is_new = mem::replace(&mut link.last_seconds, seconds) != seconds;
            let millis = is_new.then_some((seconds * 1000.0) as u64);
            delays.insert(peer, link.round_trips.push(millis, MEDIAN_ROUND_TRIPS_MAX));
        }
        delays
    }
}

impl Series {
    /// Adds a sample, and returns the new summary. Its median is that of the last `median_count`
    /// measurements.
    fn push(&mut self, millis: Option<u64>, median_count: usize) -> Delay {
        self.0.push_front(millis);
        self.0.truncate(SAMPLES_MAX);
        let mut sorted = Vec::from_iter(self.0.iter().flatten().copied().take(median_count));
        sorted.sort_unstable();
        let median_millis = if sorted.len() < 2 { 0 } else { sorted[(sorted.len() - 1) / 2] };
        Delay { median_millis, max_millis: self.0.iter().flatten().copied().max().unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fsync_that_does_not_return_counts_until_it_ages() {
        let metrics = Arc::<Metrics>::default();
        let mut sampler = Sampler::new(metrics.clone());
        metrics.delays.record_fsync(Duration::from_millis(700));
        metrics.delays.record_fsync(Duration::from_millis(1));
        metrics.wal_queued_bytes.set(100);
        assert_eq!(sampler.sample().fsync, Delay { median_millis: 0, max_millis: 700 });
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(sampler.sample().fsync, Delay { median_millis: 700, max_millis: 3000 });

        metrics.wal_queued_bytes.set(0);
        let maxima = Vec::from_iter((0..SAMPLES_MAX).map(|_| sampler.sample().fsync.max_millis));
        assert_eq!(maxima[SAMPLES_MAX - 2..], [3000, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_link_shows_after_three_round_trips() {
        let metrics = Arc::<Metrics>::default();
        metrics.round_trips_to(MemberId(2));
        let mut sampler = Sampler::new(metrics.clone());
        let mut median_after = |millis: u32| {
            metrics.peer_round_trip_seconds.get_or_create(&PeerLabel { peer: 2 }).set(f64::from(millis) / 1000.0);
            sampler.sample().round_trips[&MemberId(2)].median_millis
        };
        assert!((1..=12).all(|millis| median_after(millis) < 100));
        assert_eq!([201, 202, 203].map(|millis| median_after(millis) > 100), [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn election_covers_only_the_time_without_a_leader() {
        let metrics = Arc::<Metrics>::default();
        let mut sampler = Sampler::new(metrics.clone());
        let start = Instant::now();
        for leader in [0, 1, 1, 0, 0, 2, 2] {
            tokio::time::advance(Duration::from_secs(1)).await;
            metrics.raft_leader.set(leader);
            sampler.sample();
        }
        assert_eq!(sampler.election, Some(start + Duration::from_secs(3)..start + Duration::from_secs(5)));
    }
}
