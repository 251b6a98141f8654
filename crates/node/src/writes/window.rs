//! Admission control for writes: a limit on the bytes in flight, sized from their acknowledgements.
//!
//! The log is a single queue, so a write commits only after all writes before it. The *window*
//! keeps that queue short. Its size is the number of bytes that the replication *path* to a quorum
//! delivers during the path's latency plus half a second:
//!
//! ```text
//! window = bandwidth × (round trip + 2 × fixed fsync latency + 500 ms)
//! ```
//!
//! A write waits for up to two fsyncs: the one in progress, and its own. The bandwidth is the best
//! recent delivery rate, as in BBR (Cardwell et al., 2016).
//!
//! For example, 64 clients write values of 100 kB over a link of 600 kB/s. The window keeps four
//! writes in flight, so a small write takes 0.7 s instead of 10 s.
//!
//! Now take a fast link with a round trip of 600 ms. The first write is acknowledged less than
//! 25 ms later than the round trip alone would allow. That implies at least 4 MB/s, so 44 writes
//! follow at once, and the rest one round trip later.
//!
//! The leader has a window for its log, and each follower has a window for the writes that it
//! forwards.

use std::collections::VecDeque;
use std::ops::RangeBounds;
use std::time::Duration;

use raftkv_base::rare_paths::Threshold;
use raftkv_channels::Space;
use tokio::time::Instant;

use crate::Rules;
use crate::disk::latency::JITTER;
use crate::formats::forward::HighLatencyDisk;

/// The target queueing delay of a full window. The delay is capped at a tenth of the request
/// timeout.
const QUEUE_DELAY: Duration = Duration::from_millis(500);

/// The round trip of a path is the shortest that was measured within this time.
pub const ROUND_TRIP_MEMORY: Duration = Duration::from_secs(10);

/// The minimum window size while the path shows no congestion. It lets a burst of writes start
/// before the bandwidth is known.
const INITIAL_BYTES: Threshold = Threshold { normal: 64 << 10, tiny: 500 };

/// The minimum window size on a congested path. A write of this size or more is *large*.
const WINDOW_BYTES_MIN: Threshold = Threshold { normal: 16 << 10, tiny: 100 };

/// A class of writes. Each class may fill the whole window, so that no class can starve another.
///
/// Small writes thus do not wait for a bulk load, and puts do not delay a deletion or a lease
/// renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    SmallWithoutGrowth,
    Small,
    LargeWithoutGrowth,
    Large,
}

impl Class {
    pub const ALL: [Class; 4] = [Class::SmallWithoutGrowth, Class::Small, Class::LargeWithoutGrowth, Class::Large];

    pub fn is_large(self) -> bool {
        matches!(self, Class::Large | Class::LargeWithoutGrowth)
    }

    pub fn of(command: &[u8], rules: Rules) -> Class {
        match (command.len() >= WINDOW_BYTES_MIN.get(), (rules.space)(command)) {
            (false, Space::Frees | Space::Keeps) => Class::SmallWithoutGrowth,
            (false, Space::Takes) => Class::Small,
            (true, Space::Frees | Space::Keeps) => Class::LargeWithoutGrowth,
            (true, Space::Takes) => Class::Large,
        }
    }
}

/// Latency estimates for the replication path. They are measured separately, because the timing of
/// acknowledgements includes queueing delay.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PathEstimate {
    pub round_trip: Duration,
    /// The high-latency disks that must store a write: the leader's disk, and a follower's disk.
    /// Each member measures its own disk, because acknowledgements come too late for that.
    pub high_latency_disks: [Option<HighLatencyDisk>; 2],
}

/// The batches that this member has appended or forwarded, and that are not acknowledged yet.
pub struct Window {
    /// The maximum window size, which bounds the memory that each class uses.
    bytes_max: usize,
    queue_delay: Duration,
    path: PathEstimate,
    /// The time that a write should take while the window is full.
    target_latency: Duration,
    /// Whether a write is waiting because the window is full.
    is_limited: bool,
    /// The latency of the last finished batch, from sending to finishing.
    latency: Duration,
    /// The batch latency in each of the last two *rounds*, newest first.
    ///
    /// A round ends when a batch finishes that was sent after the previous round ended. All batches
    /// that one stall delays thus count as a single round.
    round_times: [Duration; 2],
    round_began_at: Instant,
    /// When the path last had a standing queue.
    queued_at: Option<Instant>,
    /// The batches in flight, in the order in which they were sent.
    batches: VecDeque<SentBatch>,
    in_flight_bytes: [usize; Class::ALL.len()],
    /// The total bytes that have arrived, and the time of the last arrival.
    delivered: Progress,
    /// The size and the start time of the last *burst*: a group of batches that were sent together.
    burst: Progress,
    bytes_per_second: f64,
    measured_at: Instant,
    /// Whether the path is congested: the last batch finished late or while writes were waiting, or
    /// the leader has rejected a batch as busy.
    is_congested: bool,
}

struct SentBatch {
    /// The index of its last entry, or the number of a forwarded batch.
    number: u64,
    class: Class,
    bytes: usize,
    sent_at: Instant,
    /// `delivered` and `burst` at send time.
    delivered: Progress,
    burst: Progress,
    has_arrived: bool,
}

#[derive(Clone, Copy)]
struct Progress {
    bytes: usize,
    at: Instant,
}

impl Window {
    /// Creates the window for a path that has not been measured yet. All classes together stay
    /// within `memory_bytes`, plus one write per class.
    pub fn new(memory_bytes: usize, request_timeout: Duration) -> Self {
        let start = Progress { bytes: 0, at: Instant::now() };
        let queue_delay = QUEUE_DELAY.min(request_timeout / 10);
        Window {
            bytes_max: memory_bytes / Class::ALL.len(),
            queue_delay,
            path: PathEstimate::default(),
            target_latency: queue_delay,
            is_limited: false,
            latency: Duration::ZERO,
            round_times: [Duration::ZERO; 2],
            round_began_at: start.at,
            queued_at: None,
            batches: VecDeque::new(),
            in_flight_bytes: [0; _],
            delivered: start,
            burst: start,
            bytes_per_second: 0.0,
            measured_at: start.at,
            is_congested: false,
        }
    }

    pub fn set_path(&mut self, path: PathEstimate) {
        if path == self.path {
            return;
        }
        // While a disk has high latency, `bytes_per_second` is measured from arrivals, and so
        // describes only the link. When the disk recovers, cap the estimate at the last known disk
        // bandwidth, because the disk may be slower than the link.
        let mut disks = self.path.high_latency_disks.iter().zip(path.high_latency_disks);
        if disks.any(|(old, new)| old.is_some() && new.is_none()) {
            self.bytes_per_second = self.bandwidth();
        }
        let fsync_millis = path.high_latency_disks.iter().flatten().map(|disk| disk.fixed_millis).max();
        self.target_latency = path.round_trip + 2 * Duration::from_millis(fsync_millis.unwrap_or(0)) + self.queue_delay;
        self.path = path;
    }

    /// Returns the bytes that each class may have in flight.
    pub fn size_bytes(&self) -> usize {
        let bytes_min = if self.is_congested { WINDOW_BYTES_MIN } else { INITIAL_BYTES }.get();
        let bytes = (self.bandwidth() * self.target_latency.as_secs_f64()) as usize;
        bytes.min(self.bytes_max).max(bytes_min)
    }

    /// Returns the bytes that a class may still send. Unless this is 0, a write of any size fits.
    pub fn room(&self, class: Class) -> usize {
        self.size_bytes().saturating_sub(self.in_flight_bytes[class as usize])
    }

    /// Records whether a write waits because its class has no room.
    pub fn set_limited(&mut self, is_limited: bool) {
        self.is_limited = is_limited;
    }

    pub fn is_limited(&self) -> bool {
        self.is_limited
    }

    /// Returns how long a batch takes from a follower to the leader on a full link.
    pub fn forwarding_time(&self) -> Duration {
        self.path.round_trip + self.queue_delay
    }

    /// Returns the longest time that the next batch is expected to take.
    ///
    /// The estimate is 1.5 times the latency of the last batch. That latency is first capped at
    /// three times the latency of the previous round, because a single slow round may have been a
    /// stall, which says nothing about the next batch.
    pub fn commit_time_max(&self) -> Duration {
        self.latency.min(3 * self.round_times[1]) * 3 / 2
    }

    /// Returns whether the path has a *standing queue*: in two consecutive rounds, a batch was
    /// queued for more than half of the target queueing delay.
    pub fn has_standing_queue(&self) -> bool {
        self.latency.min(self.round_times[1]) > self.path_latency() + self.queue_delay / 2
    }

    /// Returns the expected latency of a write without queueing delay.
    fn path_latency(&self) -> Duration {
        self.target_latency - self.queue_delay
    }

    /// Returns the bottleneck bandwidth of the path, in bytes per second.
    pub fn bandwidth(&self) -> f64 {
        let disks = self.path.high_latency_disks.iter().flatten().map(|disk| disk.bytes_per_second as f64);
        disks.fold(self.bytes_per_second, f64::min)
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Discards the measurements after an idle period, because the path may have changed meanwhile.
    pub fn tick(&mut self) {
        if self.is_empty() && self.delivered.at.elapsed() > self.target_latency {
            self.round_times = [self.path_latency(); 2];
            self.queued_at = None;
            self.bytes_per_second = 0.0;
            self.is_congested = false;
        }
    }

    pub fn send(&mut self, number: u64, class: Class, bytes: usize) {
        let now = Instant::now();
        if self.is_empty() {
            self.delivered.at = now;
        }
        if self.is_empty() || now - self.burst.at >= JITTER {
            self.burst = Progress { bytes: 0, at: now };
        }
        self.burst.bytes += bytes;
        self.in_flight_bytes[class as usize] += bytes;
        let Window { delivered, burst, .. } = *self;
        self.batches.push_back(SentBatch { number, class, bytes, sent_at: now, delivered, burst, has_arrived: false });
    }

    /// Records that batches have crossed the link, and updates the bandwidth estimate.
    ///
    /// Each batch gives two lower bounds on the link's bandwidth: the delivery rate since the batch
    /// was sent, and the rate of its burst.
    pub fn on_arrived(&mut self, numbers: impl RangeBounds<u64>) {
        let is_new = |batch: &SentBatch| !batch.has_arrived && numbers.contains(&batch.number);
        let Some(first) = self.batches.iter().position(is_new) else { return };
        let now = Instant::now();
        // On a recently busy link, the measured round trip includes the router's queue. If that
        // queue has since drained, subtracting the round trip leaves almost no transfer time, which
        // overstates the bandwidth. So the burst time has a higher minimum on such a link.
        let was_busy = self.queued_at.is_some_and(|at| now - at < ROUND_TRIP_MEMORY);
        let burst_time_min = if was_busy { self.queue_delay / 2 } else { JITTER };
        let rate = |bytes: usize, time: Duration| bytes as f64 / time.max(JITTER).as_secs_f64();
        for batch in self.batches.range_mut(first..).filter(|batch| is_new(batch)) {
            batch.has_arrived = true;
            self.delivered = Progress { bytes: self.delivered.bytes + batch.bytes, at: now };
            // The delivery rate is accurate on a busy link, and the burst rate on an idle link.
            let delivery_rate = rate(self.delivered.bytes - batch.delivered.bytes, now - batch.delivered.at);
            let burst_time = (now - batch.burst.at).saturating_sub(self.path.round_trip).max(burst_time_min);
            let bytes_per_second = delivery_rate.max(rate(batch.burst.bytes, burst_time));
            if bytes_per_second >= self.bytes_per_second || now - self.measured_at > self.target_latency {
                self.bytes_per_second = bytes_per_second;
                self.measured_at = now;
            }
        }
    }

    /// Removes batches that are committed, or to which the leader has responded.
    pub fn on_finished(&mut self, numbers: impl RangeBounds<u64> + Clone) {
        let Some(oldest) = self.batches.iter().find(|batch| numbers.contains(&batch.number)) else { return };
        let now = Instant::now();
        self.latency = now - oldest.sent_at;
        if oldest.sent_at >= self.round_began_at {
            self.round_times = [self.latency.max(self.path_latency()), self.round_times[0]];
            self.round_began_at = now;
        }
        if self.has_standing_queue() {
            self.queued_at = Some(now);
        }
        self.is_congested = self.is_limited || self.latency > self.target_latency;
        self.on_arrived(numbers.clone());
        self.forget(numbers);
    }

    /// Shrinks the window to its minimum, because the leader has rejected a batch as busy.
    pub fn back_off(&mut self) {
        self.bytes_per_second = 0.0;
        self.is_congested = true;
    }

    /// Removes batches without updating the latency or the bandwidth estimate.
    pub fn forget(&mut self, numbers: impl RangeBounds<u64>) {
        self.batches.retain(|batch| {
            let is_removed = numbers.contains(&batch.number);
            if is_removed {
                self.in_flight_bytes[batch.class as usize] -= batch.bytes;
            }
            !is_removed
        });
    }

    /// Panics if the bytes in flight are miscounted.
    pub fn check_invariants(&self) {
        let mut bytes = [0; Class::ALL.len()];
        self.batches.iter().for_each(|batch| bytes[batch.class as usize] += batch.bytes);
        assert_eq!(self.in_flight_bytes, bytes, "the bytes in flight of each class");
    }
}

#[cfg(test)]
mod tests;
