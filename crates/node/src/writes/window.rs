//! The rule that admits writes: a limit on the bytes in flight, sized from their acknowledgements.
//!
//! The log is one queue, so a write commits only after all writes before it. The *window* keeps
//! that queue short. It holds what the *path* to a quorum delivers in its latency plus half a
//! second:
//!
//! ```text
//! window = bandwidth × (round trip + 2 × fixed fsync latency + 500 ms)
//! ```
//!
//! A write waits for up to two fsyncs: the one in progress, and its own. The bandwidth is the best
//! recent delivery rate, as in BBR (Cardwell et al., 2016).
//!
//! For example, 64 clients write values of 100 kB over a link of 600 kB/s. Four writes are in
//! flight, and a small write takes 0.7 s instead of 10 s. If the link is fast, but its round trip
//! takes 600 ms, the first write takes less than 25 ms more than that. That implies at least
//! 4 MB/s, so 44 writes follow at once, and the rest one round trip later.
//!
//! The leader has a window for its log, and a follower one for the writes that it forwards.

use std::collections::VecDeque;
use std::ops::RangeBounds;
use std::time::Duration;

use raftkv_base::rare_paths::Threshold;
use raftkv_channels::Space;
use tokio::time::Instant;

use crate::Rules;
use crate::disk::latency::JITTER;
use crate::formats::forward::HighLatencyDisk;

/// How long a full window delays a write, unless the request timeout is below ten times that.
const QUEUE_DELAY: Duration = Duration::from_millis(500);

/// The round trip of a path is the shortest that was measured within this time.
pub const ROUND_TRIP_MEMORY: Duration = Duration::from_secs(10);

/// The smallest window of a path that has shown no congestion. It lets a burst start.
const INITIAL_BYTES: Threshold = Threshold { normal: 64 << 10, tiny: 500 };

/// The smallest window. A write of this size or more is *large*.
const WINDOW_BYTES_MIN: Threshold = Threshold { normal: 16 << 10, tiny: 100 };

/// A kind of write that has the whole window for itself, so that no other kind can starve it.
///
/// Small writes thus do not wait for a bulk load, and no put holds back a deletion or a lease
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

/// Latency estimates for the replication path, which do not come from its acknowledgements.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PathEstimate {
    pub round_trip: Duration,
    /// The high-latency disks that must store the write: the leader's, and a follower's.
    /// Acknowledgements come too late to measure these, so they measure themselves.
    pub high_latency_disks: [Option<HighLatencyDisk>; 2],
}

/// The batches that this member has appended or forwarded, and that are not acknowledged yet.
pub struct Window {
    /// Bounds the memory of each class.
    bytes_max: usize,
    queue_delay: Duration,
    path: PathEstimate,
    /// The time that a write should take while the window is full.
    target_latency: Duration,
    /// Whether the window holds back a write.
    is_limited: bool,
    /// The time that the last finished batch has taken.
    latency: Duration,
    /// The time that a batch has taken in each of the last two *rounds*. A round ends when a batch
    /// finishes that was sent after the previous round, so all batches of a stall are in one round.
    round_times: [Duration; 2],
    round_began_at: Instant,
    /// When the path last had a standing queue.
    queued_at: Option<Instant>,
    /// In the order of sending.
    batches: VecDeque<SentBatch>,
    in_flight_bytes: [usize; Class::ALL.len()],
    /// The total that has arrived, and when it last grew.
    delivered: Progress,
    /// The total of the last *burst*, the batches that were sent together, and when it began.
    burst: Progress,
    bytes_per_second: f64,
    measured_at: Instant,
    /// Whether the last finished batch was late, or has held back other writes.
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
    /// Returns the window for a path about which nothing is known. All classes together stay within
    /// `memory_bytes`, plus one write each.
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
        // The arrivals at a high-latency disk have measured only the link.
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
    /// The last batch counts with at most three times the previous round. One late round may have
    /// been a stall, which says nothing about the next batch.
    pub fn commit_time_max(&self) -> Duration {
        self.latency.min(3 * self.round_times[1]) * 3 / 2
    }

    /// Returns whether two rounds in a row have waited for at least half of the intended queue delay.
    pub fn has_standing_queue(&self) -> bool {
        self.latency.min(self.round_times[1]) > self.path_latency() + self.queue_delay / 2
    }

    /// Returns the time that a write may take without any queue.
    fn path_latency(&self) -> Duration {
        self.target_latency - self.queue_delay
    }

    /// Returns the bytes per second of the narrowest part of the path.
    pub fn bandwidth(&self) -> f64 {
        let disks = self.path.high_latency_disks.iter().flatten().map(|disk| disk.bytes_per_second as f64);
        disks.fold(self.bytes_per_second, f64::min)
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Forgets the measurements after a pause, in which the path may have changed.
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

    /// Records that batches have crossed the link. Each gives two lower bounds on its bandwidth.
    pub fn on_arrived(&mut self, numbers: impl RangeBounds<u64>) {
        let is_new = |batch: &SentBatch| !batch.has_arrived && numbers.contains(&batch.number);
        let Some(first) = self.batches.iter().position(is_new) else { return };
        let now = Instant::now();
        // The round trip of a recently busy link includes the router's queue. If that has drained,
        // subtracting it would leave almost no time for a burst.
        let was_busy = self.queued_at.is_some_and(|at| now - at < ROUND_TRIP_MEMORY);
        let burst_time_min = if was_busy { self.queue_delay / 2 } else { JITTER };
        let rate = |bytes: usize, time: Duration| bytes as f64 / time.max(JITTER).as_secs_f64();
        for batch in self.batches.range_mut(first..).filter(|batch| is_new(batch)) {
            batch.has_arrived = true;
            self.delivered = Progress { bytes: self.delivered.bytes + batch.bytes, at: now };
            // The first is exact on a busy link, and the second on an idle one.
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

    /// Removes batches without learning from them.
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
