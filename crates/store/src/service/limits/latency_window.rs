//! Lets the window of large writes grow if commits are slow at any size.
//!
//! A write of 100 kB takes 600 ms both on a narrow link and on a fast disk with a slow fsync. Only
//! the disk could take more at no cost. To tell them apart, the member lets its window drain, and
//! times an empty write, the *probe*. That is the log's *latency*. The rest of a write's time is
//! its *transfer time*, which gives a lower bound on the bandwidth.
//!
//! For example, the probe takes 600 ms, and the 100 kB took 650 ms. So the log transfers at least
//! 2 MB/s, and a window of 2 MB delays a small write by at most a second. On the narrow link, the
//! probe takes 1 ms, and this window stays below the minimum.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Times that differ by less count as equal.
const JITTER: Duration = Duration::from_millis(25);

/// A probe is valid for this many commits, so that probes leave most of the time to writes.
const VALID_COMMITS: u32 = 10;

/// A probe that commits together with more bytes has measured their transfer time, too.
const OTHER_BYTES_MAX: u64 = 64 << 10;

/// The largest window that one fast write opens. The WAL writes this much with one fsync.
const STEP_BYTES_MAX: usize = 4 << 20;

/// A large write that was admitted to the log.
#[derive(Clone, Copy)]
pub struct Sent {
    pub bytes: usize,
    /// This member's bytes in flight, up to and including this write.
    in_flight_bytes: usize,
    /// The part of them in its *burst*: the writes that were admitted together.
    burst_bytes: usize,
    burst_began: Instant,
}

impl Sent {
    /// Returns the write that follows `previous`.
    pub fn after(previous: Option<Sent>, bytes: usize, in_flight_bytes: usize, now: Instant) -> Self {
        match previous.filter(|previous| now - previous.burst_began < JITTER) {
            Some(burst) => Sent { bytes, in_flight_bytes, burst_bytes: burst.burst_bytes + bytes, ..burst },
            None => Sent { bytes, in_flight_bytes, burst_bytes: bytes, burst_began: now },
        }
    }
}

/// An empty write that was committed.
#[derive(Clone, Copy)]
pub struct Probe {
    pub elapsed: Duration,
    /// What the store has applied in that time, from all members.
    pub other_bytes: u64,
}

impl Probe {
    /// Returns the log's latency, unless the probe has waited for other writes.
    fn latency(self) -> Option<Duration> {
        (self.other_bytes <= OTHER_BYTES_MAX).then_some(self.elapsed)
    }
}

/// The bytes that the log can transfer in twice its latency, or in `drain_time` if that is shorter.
#[derive(Default)]
pub struct LatencyWindow {
    drain_time: Duration,
    bytes: usize,
    /// Up to this size, one fast write opens the window. Beyond it, the window at most doubles.
    step_bytes: usize,
    /// Zero if it is unknown.
    latency: Duration,
    probed_at: Option<Instant>,
    /// The time that waiting writes must allow for the window to grow.
    pub growth_time: Duration,
}

impl LatencyWindow {
    pub fn new(drain_time: Duration) -> Self {
        LatencyWindow { drain_time, ..Self::default() }
    }

    /// Returns the size of the window, which is 0 without a valid probe.
    pub fn bytes(&self, now: Instant) -> usize {
        if self.is_valid(now) { self.bytes } else { 0 }
    }

    /// Whether a probe is due after this write. Fast commits open the window without one.
    pub fn needs_probe(&self, applied: Sent, now: Instant) -> bool {
        now - applied.burst_began > self.drain_time / 4 && !self.is_valid(now)
    }

    /// Whether to repeat a probe, because it may have met a short stall. The first one of a load is
    /// repeated if that is cheap, or if it has met the last writes of members that now probe, too.
    pub fn doubts(&self, probe: Probe) -> bool {
        match self.probed_at {
            None => probe.latency().is_none_or(|latency| latency < self.drain_time / 2),
            Some(_) => probe.latency().is_some_and(|latency| latency > 2 * self.latency + JITTER),
        }
    }

    /// Sizes the window from a probe, and from the writes that were applied before it. `probe` is
    /// `None` if it has failed.
    pub fn on_probed(&mut self, probe: Option<Probe>, applied: &VecDeque<(Instant, Sent)>, now: Instant) {
        let is_first = self.probed_at.replace(now).is_none();
        let Some(probe) = probe else { return self.on_failed() };
        // No write is faster than the latency, so a faster one corrects a delayed probe.
        let write_times = applied.iter().map(|(at, sent)| *at - sent.burst_began);
        self.latency = write_times.fold(probe.latency().unwrap_or(self.latency), Duration::min);
        self.growth_time = VALID_COMMITS * if is_first { probe.elapsed } else { self.latency };
        self.step_bytes = STEP_BYTES_MAX;
        for &(applied_at, sent) in applied {
            self.on_applied(sent, applied_at);
        }
        // A member that joins the load of others starts with a share of it.
        self.bytes = self.bytes.max(probe.other_bytes as usize / 4);
    }

    /// Keeps the window within the bounds that a write gives for the bandwidth.
    pub fn on_applied(&mut self, sent: Sent, applied_at: Instant) {
        let target = self.drain_time.min(2 * self.latency);
        let scale = |bytes: usize, transfer: Duration| (bytes as f64 * target.div_duration_f64(transfer)) as usize;
        let longest_transfer = (applied_at - sent.burst_began).saturating_sub(self.latency);
        let lower_bound = scale(sent.burst_bytes, longest_transfer.max(JITTER));
        self.bytes = self.bytes.max(lower_bound.min(self.step_bytes.max(2 * sent.burst_bytes)));

        // The write may also have waited for the fsync of the previous one.
        let shortest_transfer = longest_transfer.saturating_sub(self.latency);
        if shortest_transfer > JITTER {
            let upper_bound = scale(sent.in_flight_bytes, shortest_transfer);
            self.bytes = self.bytes.min(upper_bound);
            self.step_bytes = STEP_BYTES_MAX.min(upper_bound);
        }
    }

    pub fn on_failed(&mut self) {
        self.bytes = 0;
    }

    /// Forgets the measurements after a pause, in which the network or the leader may have changed.
    pub fn on_idle(&mut self, now: Instant) {
        if self.probed_at.is_some_and(|at| now - at > self.drain_time) {
            *self = LatencyWindow::new(self.drain_time);
        }
    }

    fn is_valid(&self, now: Instant) -> bool {
        self.probed_at.is_some_and(|at| now - at < (VALID_COMMITS * self.latency).max(2 * self.drain_time))
    }
}
