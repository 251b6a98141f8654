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
//! takes 600 ms, the first write takes less than 25 ms more than that. This proves 4 MB/s, so 44
//! writes follow at once, and the rest one round trip later.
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

/// What is known about the way of a write, apart from its acknowledgements.
#[derive(Debug, Clone, Copy, Default)]
pub struct Path {
    pub round_trip: Duration,
    /// The high-latency disks that must store the write: the leader's, and a follower's.
    /// Acknowledgements come too late to measure these, so they measure themselves.
    pub high_latency_disks: [Option<HighLatencyDisk>; 2],
    /// A follower that shares a full link with the quorum cannot catch up. So the queue shrinks to a
    /// quarter, and the link is sometimes free for that follower.
    pub is_follower_catching_up: bool,
}

/// The batches that this member has appended or forwarded, and that are not acknowledged yet.
pub struct Window {
    /// Bounds the memory of each class.
    bytes_max: usize,
    queue_delay: Duration,
    path: Path,
    /// Whether the window holds back a write.
    pub is_limiting: bool,
    /// The time that the last finished batch has taken.
    pub latency: Duration,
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
    /// The window's fields of these names when the batch was sent.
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
        Window {
            bytes_max: memory_bytes / Class::ALL.len(),
            queue_delay: QUEUE_DELAY.min(request_timeout / 10),
            path: Path::default(),
            is_limiting: false,
            latency: Duration::ZERO,
            batches: VecDeque::new(),
            in_flight_bytes: [0; _],
            delivered: start,
            burst: start,
            bytes_per_second: 0.0,
            measured_at: start.at,
            is_congested: false,
        }
    }

    pub fn set_path(&mut self, path: Path) {
        // The arrivals at a high-latency disk have measured only the link.
        let mut disks = self.path.high_latency_disks.iter().zip(path.high_latency_disks);
        if disks.any(|(old, new)| old.is_some() && new.is_none()) {
            self.bytes_per_second = self.bandwidth();
        }
        self.path = path;
    }

    /// Returns the bytes that a class may still send. Unless this is 0, a write of any size fits.
    pub fn room(&self, class: Class) -> usize {
        let bytes_min = if self.is_congested { WINDOW_BYTES_MIN } else { INITIAL_BYTES }.get();
        let spared = if self.path.is_follower_catching_up { self.queue_delay * 3 / 4 } else { Duration::ZERO };
        let bytes = (self.bandwidth() * (self.target_latency() - spared).as_secs_f64()) as usize;
        bytes.min(self.bytes_max).max(bytes_min).saturating_sub(self.in_flight_bytes[class as usize])
    }

    /// Returns the bytes per second of the narrowest part of the path.
    fn bandwidth(&self) -> f64 {
        let disks = self.path.high_latency_disks.iter().flatten().map(|disk| disk.bytes_per_second as f64);
        disks.fold(self.bytes_per_second, f64::min)
    }

    /// Returns the time that a write should take while the window is full.
    pub fn target_latency(&self) -> Duration {
        let fsync_millis = self.path.high_latency_disks.iter().flatten().map(|disk| disk.fixed_millis).max();
        self.path.round_trip + 2 * Duration::from_millis(fsync_millis.unwrap_or(0)) + self.queue_delay
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Forgets the measurements after a pause, in which the path may have changed.
    pub fn tick(&mut self) {
        if self.is_empty() && self.delivered.at.elapsed() > self.target_latency() {
            self.reset();
        }
    }

    /// Forgets the batches in flight and the measurements.
    pub fn reset(&mut self) {
        self.forget(..);
        self.latency = Duration::ZERO;
        self.bytes_per_second = 0.0;
        self.is_congested = false;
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
        let (now, target_latency) = (Instant::now(), self.target_latency());
        let rate = |bytes: usize, time: Duration| bytes as f64 / time.max(JITTER).as_secs_f64();
        for batch in self.batches.iter_mut().filter(|batch| !batch.has_arrived && numbers.contains(&batch.number)) {
            batch.has_arrived = true;
            self.delivered = Progress { bytes: self.delivered.bytes + batch.bytes, at: now };
            // The first is exact on a busy link, and the second on an idle one.
            let delivery_rate = rate(self.delivered.bytes - batch.delivered.bytes, now - batch.delivered.at);
            let burst_rate = rate(batch.burst.bytes, (now - batch.burst.at).saturating_sub(self.path.round_trip));
            let bytes_per_second = delivery_rate.max(burst_rate);
            if bytes_per_second >= self.bytes_per_second || now - self.measured_at > target_latency {
                self.bytes_per_second = bytes_per_second;
                self.measured_at = now;
            }
        }
    }

    /// Removes batches that are committed, or to which the leader has responded.
    pub fn on_finished(&mut self, numbers: impl RangeBounds<u64> + Clone) {
        let Some(oldest) = self.batches.iter().find(|batch| numbers.contains(&batch.number)) else { return };
        self.latency = oldest.sent_at.elapsed();
        self.is_congested = self.is_limiting || self.latency > self.target_latency();
        self.on_arrived(numbers.clone());
        self.forget(numbers);
    }

    /// Shrinks the window to its minimum, because the leader is too busy even to queue a batch.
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
}

#[cfg(test)]
mod tests;
