//! Measures the latency of WAL appends, and how much of that latency depends on their size.
//!
//! An fsync of 100 kB can take 600 ms both on a *low-bandwidth* disk and on a *high-latency* disk,
//! such as a distant network volume. Only the high-latency disk could write more data in the same
//! time. Two fsyncs of different sizes tell the two apart. If 300 kB take 610 ms, then 595 ms of
//! each fsync are *fixed latency*. If 300 kB take 1,800 ms, there is no fixed latency.

use std::collections::VecDeque;
use std::time::Duration;

use raftkv_transport::DiskLatency;
use tokio::time::Instant;

use crate::formats::forward::HighLatencyDisk;

/// Durations that differ by less than this count as equal.
pub const JITTER: Duration = Duration::from_millis(25);

/// The number of sampled appends from which the disk's latency is computed.
const LATENCY_SAMPLES: usize = 5;

/// A disk writes whole pages, so the duration of a smaller fsync is all fixed latency.
const PAGE_BYTES: u64 = 4 << 10;

/// The measurements of this member's disk.
#[derive(Default)]
pub struct DiskMeter {
    /// The appends that are not durable yet, oldest first.
    queued: VecDeque<QueuedAppend>,
    last_synced_at: Option<Instant>,
    /// The last fsync from which the fixed latency was computed.
    reference: Fsync,
    fixed_latency: Duration,
    /// The longest fsync since the last call of `take_longest_fsync`.
    longest_fsync: Option<Duration>,
    /// Whether a tick has passed since the last timed append.
    is_sample_due: bool,
    samples_millis: VecDeque<u32>,
    /// The time from queueing an append until it is durable, sampled at most once per tick. `None`
    /// until there are enough samples.
    pub latency: Option<DiskLatency>,
    /// Set while the fixed latency is at least [`JITTER`].
    pub high_latency: Option<HighLatencyDisk>,
}

struct QueuedAppend {
    number: u64,
    bytes: u64,
    at: Instant,
}

#[derive(Clone, Copy, Default)]
struct Fsync {
    bytes: u64,
    duration: Duration,
}

impl DiskMeter {
    pub fn tick(&mut self) {
        self.is_sample_due = true;
    }

    pub fn on_append(&mut self, number: u64, bytes: u64) {
        self.queued.push_back(QueuedAppend { number, bytes, at: Instant::now() });
    }

    /// Records an fsync, which has made the appends up to `number` durable.
    pub fn on_persisted(&mut self, number: u64) {
        let Some(first) = self.queued.pop_front_if(|append| append.number <= number) else { return };
        let mut bytes = first.bytes;
        while let Some(append) = self.queued.pop_front_if(|append| append.number <= number) {
            bytes += append.bytes;
        }

        let now = Instant::now();
        self.on_fsync(Fsync { bytes, duration: now - self.fsync_start(&first) });
        self.last_synced_at = Some(now);
        if self.is_sample_due {
            self.is_sample_due = false;
            self.add_sample(now - first.at);
        }
    }

    /// Returns the duration of the longest fsync since the last call. An fsync that is still in
    /// progress counts with its elapsed time.
    pub fn take_longest_fsync(&mut self) -> Option<Duration> {
        let age = self.queued.front().map(|first| self.fsync_start(first).elapsed());
        self.longest_fsync.take().max(age)
    }

    /// Returns the start time of the fsync whose first append is `first`.
    fn fsync_start(&self, first: &QueuedAppend) -> Instant {
        self.last_synced_at.map_or(first.at, |previous| previous.max(first.at))
    }

    fn on_fsync(&mut self, fsync: Fsync) {
        self.longest_fsync = self.longest_fsync.max(Some(fsync.duration));
        if let Some(fixed_latency) = fsync.fixed_latency(self.reference) {
            self.fixed_latency = fixed_latency;
            self.reference = fsync;
        }
        self.fixed_latency = self.fixed_latency.min(fsync.duration);
        let transfer = fsync.duration - self.fixed_latency;
        let rate = |time: Duration| (fsync.bytes as f64 / time.max(JITTER).as_secs_f64()) as u64;
        let mut bytes_per_second = rate(if fsync.bytes <= PAGE_BYTES { fsync.duration } else { transfer });
        if transfer < JITTER {
            // The transfer was too short to measure, so the disk could have written more in this
            // time. Keep the previous bandwidth estimate if it is higher.
            bytes_per_second = bytes_per_second.max(self.high_latency.map_or(0, |disk| disk.bytes_per_second));
        }
        let fixed_millis = self.fixed_latency.as_millis() as u64;
        self.high_latency =
            (self.fixed_latency >= JITTER).then_some(HighLatencyDisk { fixed_millis, bytes_per_second });
    }

    fn add_sample(&mut self, latency: Duration) {
        self.samples_millis.push_back(latency.as_millis() as u32);
        if self.samples_millis.len() == LATENCY_SAMPLES {
            let mut sorted = Vec::from(self.samples_millis.clone());
            sorted.sort_unstable();
            let median_millis = sorted[LATENCY_SAMPLES / 2];
            let slowest_millis = sorted[LATENCY_SAMPLES - 1];
            self.latency = Some(DiskLatency { median_millis, slowest_millis });
            self.samples_millis.pop_front();
        }
    }
}

impl Fsync {
    /// Estimates the fixed latency: the duration of an empty fsync, extrapolated from this fsync
    /// and `other`. Returns `None` if their sizes are too similar to extrapolate.
    fn fixed_latency(self, other: Fsync) -> Option<Duration> {
        if self.bytes <= PAGE_BYTES {
            return Some(self.duration);
        }
        let (small, large) = if self.bytes < other.bytes { (self, other) } else { (other, self) };
        if 2 * large.bytes < 3 * small.bytes {
            return None;
        }
        let extra_time = large.duration.saturating_sub(small.duration);
        let transfer = extra_time.mul_f64(small.bytes as f64 / (large.bytes - small.bytes) as f64);
        Some(small.duration.saturating_sub(transfer))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn latency_covers_the_last_five_timed_appends() {
        let mut meter = DiskMeter::default();
        let mut found = Vec::new();
        for (number, millis) in (1..).step_by(3).zip([900, 10, 40, 20, 30, 5]) {
            meter.tick();
            meter.on_append(number, 100);
            meter.on_persisted(number - 1);
            advance(Duration::from_millis(millis)).await;
            // Later fsyncs of the same tick are not timed.
            for later in [number + 1, number + 2] {
                meter.on_append(later, 100);
                meter.on_persisted(later);
            }
            found.push(meter.latency.map(|latency| (latency.median_millis, latency.slowest_millis)));
        }
        assert_eq!(found, [None, None, None, None, Some((30, 900)), Some((20, 40))]);
    }

    #[tokio::test(start_paused = true)]
    async fn fsync_that_does_not_return_counts_with_its_age() {
        let mut meter = DiskMeter::default();
        (1..=3).for_each(|number| meter.on_append(number, 100));
        for (number, millis) in [(1, 700), (2, 1)] {
            advance(Duration::from_millis(millis)).await;
            meter.on_persisted(number);
        }
        assert_eq!(meter.take_longest_fsync(), Some(Duration::from_millis(700)));
        advance(Duration::from_millis(300)).await;
        assert_eq!(meter.take_longest_fsync(), Some(Duration::from_millis(300)));
        meter.on_persisted(3);
        meter.take_longest_fsync();
        assert_eq!(meter.take_longest_fsync(), None, "the disk is idle");
    }

    /// Queues all appends at once, and lets the disk sync them one by one. Each is given by its
    /// size and the milliseconds of its fsync.
    async fn measure(fsyncs: &[(u64, u64)]) -> Option<(u64, u64)> {
        let mut meter = DiskMeter::default();
        for (number, (bytes, _)) in (1..).zip(fsyncs) {
            meter.on_append(number, *bytes);
        }
        for (number, (_, millis)) in (1..).zip(fsyncs) {
            advance(Duration::from_millis(*millis)).await;
            meter.on_persisted(number);
        }
        meter.high_latency.map(|disk| (disk.fixed_millis, disk.bytes_per_second))
    }

    #[tokio::test(start_paused = true)]
    async fn two_sizes_tell_latency_from_bandwidth() {
        assert_eq!(measure(&[(100_000, 600), (300_000, 610)]).await, Some((595, 12_000_000)));
        assert_eq!(measure(&[(100_000, 600), (300_000, 1800)]).await, None);
        assert_eq!(measure(&[(300_000, 900), (100_000, 700)]).await, Some((600, 1_000_000)), "it is both");
        assert_eq!(measure(&[(100_000, 600), (110_000, 600)]).await, None, "the sizes are too close to tell");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_long_transfer_lowers_the_bandwidth() {
        assert_eq!(measure(&[(100, 600), (100_100, 700), (100, 600)]).await, Some((600, 1_000_000)));
        assert_eq!(measure(&[(100, 600), (100_100, 700), (100_100, 800)]).await, Some((599, 500_249)));
    }

    #[tokio::test(start_paused = true)]
    async fn fixed_latency_follows_the_disk() {
        assert_eq!(measure(&[(100, 1), (100, 600)]).await, Some((600, 166)));
        assert_eq!(measure(&[(100, 600), (100_000, 600), (100_000, 2)]).await, None);
    }
}
