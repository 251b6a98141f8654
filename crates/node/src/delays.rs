//! Measures the delays that this member's disk, process and network links cause.
//!
//! The node records each delay at every tick, and keeps the longest one of each second as a
//! *sample*. It publishes the summary of the samples as [`Delays`], from which the service explains
//! slow requests. `docs/design/health.md` has the reasons.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use raftkv_cluster::MemberId;
use raftkv_cluster::health::{Delay, Delays};
use raftkv_cluster::status::{PeerStatus, ProgressState};
use tokio::time::Instant;

use crate::core::Core;
use crate::disk::durable_log::DurableLog;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The number of samples to keep. They cover the interval between two log messages about slow
/// requests, plus the wait before such a message.
const SAMPLES_MAX: usize = 12;

/// The median of a link covers only this many samples, so that it shows a slow link within 5 s.
const LINK_MEDIAN_SAMPLES_MAX: usize = 5;

/// The recent samples of all delays.
#[derive(Default)]
pub struct DelayMeter {
    last_tick: Option<Instant>,
    sample_began: Option<Instant>,
    fsync: Series,
    pause: Series,
    round_trips: BTreeMap<MemberId, RoundTrips>,
    acknowledgements: BTreeMap<MemberId, Acknowledgements>,
}

impl DelayMeter {
    /// Takes the measurements of one tick. Returns the updated summary once per second.
    pub fn tick(
        &mut self,
        interval: Duration,
        core: &Core,
        wal: &mut DurableLog,
        table: &PeerTable,
        connections: &[PeerStatus],
        now: Tick,
    ) -> Option<Delays> {
        self.record_tick(interval);
        if let Some(longest) = wal.meter.take_longest_fsync() {
            self.record_fsync(longest);
        }
        self.record_round_trips(connections);
        self.record_acknowledgements(core, table, now);
        self.sample_if_due()
    }

    /// Records how late this tick is, as a pause of the process. The tick was due `interval` after
    /// the previous one.
    fn record_tick(&mut self, interval: Duration) {
        let now = Instant::now();
        let previous = self.last_tick.replace(now).unwrap_or(now);
        self.pause.record((now - previous).saturating_sub(interval));
    }

    /// Records the duration of a WAL write, or the age of one that has not returned.
    fn record_fsync(&mut self, duration: Duration) {
        self.fsync.record(duration);
    }

    /// Records the round trips that the transport has measured since the last call.
    fn record_round_trips(&mut self, connections: &[PeerStatus]) {
        self.round_trips.retain(|id, _| connections.iter().any(|peer| peer.id == *id));
        for peer in connections {
            self.round_trips.entry(peer.id).or_default().record(peer.round_trip_count, peer.round_trip_seconds);
        }
    }

    /// Records how long this leader's entries have waited for each follower's acknowledgement.
    fn record_acknowledgements(&mut self, core: &Core, table: &PeerTable, now: Tick) {
        let voters = &core.configuration().voters;
        self.acknowledgements.retain(|id, _| core.is_leader() && voters.contains(id));
        for &id in voters.iter().filter(|id| core.is_leader() && **id != core.status().id) {
            // Skip a follower that drops entries, because its delay says nothing about its link.
            let health = table.get(id).health;
            let accepts_entries = table.is_reachable(id, now) && !health.is_full && !health.has_apply_backlog;
            let follower = self.acknowledgements.entry(id).or_default();
            match core.progress(id).filter(|progress| accepts_entries && progress.state == ProgressState::Replicate) {
                Some(progress) => follower.record(progress.matched, core.last_index()),
                None => follower.timed = None,
            }
        }
    }

    /// Completes the current samples once per second, and then returns the updated summary.
    fn sample_if_due(&mut self) -> Option<Delays> {
        if self.sample_began.get_or_insert_with(Instant::now).elapsed() < SAMPLE_INTERVAL {
            return None;
        }
        self.sample_began = Some(Instant::now());
        let sample_link = |id: &MemberId, series: &mut Series| (*id, series.sample(LINK_MEDIAN_SAMPLES_MAX));
        let round_trips = self.round_trips.iter_mut().map(|(id, link)| sample_link(id, &mut link.series));
        let acknowledgements = self.acknowledgements.iter_mut().map(|(id, link)| sample_link(id, &mut link.series));
        Some(Delays {
            fsync: self.fsync.sample(SAMPLES_MAX),
            pause: self.pause.sample(SAMPLES_MAX),
            round_trips: round_trips.collect(),
            acknowledgements: acknowledgements.collect(),
        })
    }
}

/// The round trips to one peer. The transport measures one every 1 to 4 s.
#[derive(Default)]
struct RoundTrips {
    series: Series,
    /// The transport's count at the last round trip that was recorded.
    count: u64,
}

impl RoundTrips {
    fn record(&mut self, count: u64, last_seconds: Option<f64>) {
        let is_new = mem::replace(&mut self.count, count) != count;
        if is_new && let Some(seconds) = last_seconds {
            self.series.record(Duration::from_secs_f64(seconds));
        }
    }
}

/// Measures how long one follower takes to acknowledge entries.
///
/// One entry is timed at a time, starting at the first tick after the entry was appended. So a
/// measurement can be up to two ticks too short, but is never too long.
#[derive(Default)]
struct Acknowledgements {
    series: Series,
    timed: Option<TimedEntry>,
}

struct TimedEntry {
    index: u64,
    since: Instant,
}

impl Acknowledgements {
    fn record(&mut self, matched: u64, last_index: u64) {
        if self.timed.as_ref().is_none_or(|timed| timed.index <= matched) {
            self.timed = (matched < last_index).then(|| TimedEntry { index: last_index, since: Instant::now() });
        }
        self.series.record(self.timed.as_ref().map_or(Duration::ZERO, |timed| timed.since.elapsed()));
    }
}

/// The samples of one delay, in milliseconds. A second without a measurement is `None`.
#[derive(Default)]
struct Series {
    current: Option<u64>,
    /// The completed samples, newest first.
    samples: VecDeque<Option<u64>>,
}

impl Series {
    fn record(&mut self, delay: Duration) {
        self.current = self.current.max(Some(delay.as_millis() as u64));
    }

    /// Completes the current sample, and returns the new summary. Its median is that of the last
    /// `median_count` measurements.
    fn sample(&mut self, median_count: usize) -> Delay {
        self.samples.push_front(self.current.take());
        self.samples.truncate(SAMPLES_MAX);
        let mut sorted = Vec::from_iter(self.samples.iter().flatten().copied().take(median_count));
        sorted.sort_unstable();
        let median_millis = if sorted.len() < 2 { 0 } else { sorted[(sorted.len() - 1) / 2] };
        Delay { median_millis, max_millis: self.samples.iter().flatten().copied().max().unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    #[test]
    fn longest_delay_of_a_second_counts_until_it_ages() {
        let mut series = Series::default();
        series.record(Duration::from_millis(700));
        series.record(Duration::from_millis(1));
        assert_eq!(series.sample(SAMPLES_MAX), Delay { median_millis: 0, max_millis: 700 });
        series.record(Duration::from_secs(3));
        assert_eq!(series.sample(SAMPLES_MAX), Delay { median_millis: 700, max_millis: 3000 });

        let maxima = Vec::from_iter((0..SAMPLES_MAX).map(|_| series.sample(SAMPLES_MAX).max_millis));
        assert_eq!(maxima[SAMPLES_MAX - 2..], [3000, 0]);
    }

    #[test]
    fn slow_link_shows_after_three_round_trips() {
        let mut link = RoundTrips::default();
        let mut median_after = |count, seconds| {
            link.record(count, Some(seconds));
            link.series.sample(LINK_MEDIAN_SAMPLES_MAX).median_millis
        };
        assert!((1..=12).all(|count| median_after(count, 0.0) == 0));
        // The transport still reports the same round trip in the second and third sample.
        assert_eq!([13, 13, 13, 14, 15].map(|count| median_after(count, 0.25)), [0, 0, 0, 0, 250]);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_that_keeps_up_has_no_wait() {
        for (lag_ticks, expected_millis) in [(1, 0), (6, 500)] {
            let mut follower = Acknowledgements::default();
            for last_index in 10..30 {
                follower.record(last_index - lag_ticks, last_index);
                advance(TICK).await;
            }
            assert_eq!(follower.series.sample(SAMPLES_MAX).max_millis, expected_millis);
        }
    }
}
