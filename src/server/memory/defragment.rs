//! Decides when to defragment the store, and paces the work.
//!
//! The *fragmentation ratio* is the measured memory divided by the estimated memory.
//! Defragmentation starts when the ratio has risen by 25%, or by 5% if memory is short. A ratio
//! that stays high without rising may only mean that the estimate is too low, so retries back off
//! exponentially.
//!
//! A *pass* moves the store's data into new allocations, so that sparse pages become empty. A
//! *copy* is a copy-on-write view of the store, held by a snapshot or a long read. A pass cannot
//! move the data that a copy shares, so it alternates with the long reads. Each *turn* pauses them,
//! works briefly, and lets them continue.

use std::sync::Arc;
use std::time::Duration;

use raftkv_base::Backoff;
use raftkv_front_end::metrics::Metrics;
use raftkv_store::state::Defragmentation;
use raftkv_store::{DataMemory, Service};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::allocator;
use super::measurement::Measurement;

/// The memory of a member without data or clients, including buffers left over from recent load.
const BASE_BYTES: u64 = 16 << 20;

/// The delay between passes doubles within these bounds while the ratio stays high.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// The pause between two turns of a pass. Tokio's timer rounds it up to the next millisecond.
const PAUSE: Duration = Duration::from_micros(100);
/// The longest time that a pass runs before it yields its thread to client requests.
const SLICE_MAX: Duration = Duration::from_millis(5);

/// How eagerly a member defragments.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Effort {
    /// The factor by which the ratio must rise.
    threshold: f64,
    /// The shortest time between two passes.
    interval: Duration,
    /// The length of a turn, as a fraction of the pause before it.
    work_share: f64,
    /// How long a pass waits for a copy of the store to be released. After that, the pass skips the
    /// data that the copy shares.
    copy_timeout: Duration,
}

const NORMAL: Effort =
    Effort { threshold: 1.25, interval: RETRY_DELAY_MIN, work_share: 0.2, copy_timeout: Duration::from_secs(10) };
const URGENT: Effort = Effort {
    threshold: 1.05,
    interval: Duration::from_millis(100),
    work_share: 1.0,
    copy_timeout: Duration::from_millis(100),
};

impl Effort {
    fn new(measurement: &Measurement) -> Self {
        if is_urgent(measurement) { URGENT } else { NORMAL }
    }
}

/// Returns whether the member uses over two thirds of the memory that it can get.
pub fn is_urgent(measurement: &Measurement) -> bool {
    let usage = measurement.tightest();
    usage.free_bytes() < usage.own_bytes / 2
}

/// Decides when the next pass is due.
#[derive(Debug)]
struct DefragmentSchedule {
    /// The lowest ratio since the last pass began.
    lowest_ratio: f64,
    /// The time from the last pass to the next, if the ratio stays high without rising.
    retry_delay: Duration,
    backoff: Backoff,
    /// Whether the last pass had to skip values. If so, its result does not show how low the ratio
    /// can get.
    is_incomplete: bool,
}

impl DefragmentSchedule {
    fn new() -> Self {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        DefragmentSchedule { lowest_ratio: 1.0, retry_delay: backoff.next_delay(), backoff, is_incomplete: false }
    }

    /// Records a measured ratio, and returns whether to start a pass. `idle` is the time since the
    /// last pass.
    fn record(&mut self, ratio: f64, idle: Duration, effort: Effort) -> bool {
        // A ratio of 1.0 means no fragmentation. A lower one only shows that the estimate is high.
        self.lowest_ratio = if self.is_incomplete { 1.0 } else { self.lowest_ratio.min(ratio).max(1.0) };
        let has_risen = ratio > self.lowest_ratio * effort.threshold && idle >= effort.interval;
        let is_retry_due = ratio > effort.threshold && idle >= self.retry_delay;
        if !has_risen && !is_retry_due {
            return false;
        }

        if has_risen {
            self.backoff.reset();
        }
        self.retry_delay = self.backoff.next_delay();
        self.lowest_ratio = ratio;
        true
    }
}

/// Runs a pass whenever one is due, until the measurements end.
pub async fn run(service: Service, mut measurements: watch::Receiver<Measurement>, metrics: Arc<Metrics>) {
    let mut schedule = DefragmentSchedule::new();
    let mut idle_since = Instant::now();
    let mut copies = Copies::default();
    while measurements.changed().await.is_ok() {
        let measurement = *measurements.borrow_and_update();
        let data = service.data_memory();
        let ratio = ratio(&measurement, &data);
        let effort = Effort::new(&measurement);

        // A copy raises the ratio while it lasts, which is no reason for a pass.
        copies.observe(&data);
        if copies.are_worth_waiting_for(effort) {
            continue;
        }
        let is_due = schedule.record(ratio, idle_since.elapsed(), effort);
        if !is_due {
            continue;
        }

        let started = Instant::now();
        let is_complete = run_pass(&service, &measurements, copies).await;
        schedule.is_incomplete = !is_complete;
        allocator::release_empty_pages().await;
        debug!(ratio, schedule.is_incomplete, "defragmented the store in {:.1?}", started.elapsed());
        metrics.defragmentations.inc();

        copies = Copies::default();
        idle_since = Instant::now();
        measurements.mark_unchanged();
    }
}

/// Tracks how long the store has had copies without a break.
#[derive(Default)]
struct Copies {
    /// `None` while the store has no copy.
    since: Option<Instant>,
}

impl Copies {
    fn observe(&mut self, data: &DataMemory) {
        if !data.has_copies {
            self.since = None;
        } else if self.since.is_none() {
            self.since = Some(Instant::now());
        }
    }

    /// Returns whether there are copies that may still end within the timeout.
    fn are_worth_waiting_for(&self, effort: Effort) -> bool {
        self.since.is_some_and(|since| since.elapsed() < effort.copy_timeout)
    }
}

fn ratio(measurement: &Measurement, data: &DataMemory) -> f64 {
    let estimated_bytes = BASE_BYTES + data.total_bytes() + measurement.clients_bytes;
    measurement.heap_bytes as f64 / estimated_bytes as f64
}

/// Runs a pass, and returns false if it had to skip what a copy shares.
///
/// Each turn is proportional to the wait before it. A busy member or a slow read makes that wait
/// longer, and the pass must still keep up with the writes.
async fn run_pass(service: &Service, measurements: &watch::Receiver<Measurement>, mut copies: Copies) -> bool {
    let mut pass = Defragmentation::default();
    let mut is_complete = true;
    loop {
        let waiting_since = Instant::now();
        sleep(PAUSE).await;
        let effort = Effort::new(&measurements.borrow());
        // Long reads need not pause while the pass waits for a snapshot.
        if copies.are_worth_waiting_for(effort) && !service.snapshot_copies().is_empty() {
            continue;
        }
        let _paused = service.pause_long_reads().await;
        let turn_end = Instant::now() + waiting_since.elapsed().mul_f64(effort.work_share);

        let mut slice_start = Instant::now();
        while Instant::now() < turn_end {
            let data = service.data_memory();
            copies.observe(&data);
            if copies.are_worth_waiting_for(effort) {
                break;
            }
            if data.has_copies {
                is_complete = false;
            }
            let has_ended = service.defragment(&mut pass);
            if has_ended {
                return is_complete;
            }
            if slice_start.elapsed() >= SLICE_MAX {
                yield_now().await;
                slice_start = Instant::now();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which passes begin, given the ratio at each second.
    fn passes(effort: Effort, ratio_at: fn(u64) -> f64) -> Vec<u64> {
        let mut schedule = DefragmentSchedule::new();
        let mut passes = Vec::new();
        for now in 1..=100 {
            let idle = Duration::from_secs(now - passes.last().unwrap_or(&0));
            if schedule.record(ratio_at(now), idle, effort) {
                passes.push(now);
            }
        }
        passes
    }

    #[test]
    fn slight_rise_matters_only_near_the_limit() {
        let ratio_at = |now| if now == 50 { 1.2 } else { 0.6 };
        assert_eq!([NORMAL, URGENT].map(|effort| passes(effort, ratio_at)), [vec![], vec![50]]);
    }

    #[test]
    fn incomplete_pass_is_repeated_without_backoff() {
        let mut schedule = DefragmentSchedule { is_incomplete: true, ..DefragmentSchedule::new() };
        assert!((0..10).all(|_| schedule.record(1.5, NORMAL.interval, NORMAL)));
    }

    #[test]
    fn futile_passes_back_off_until_the_ratio_rises() {
        let ratio_at = |now| if now < 95 { 1.5 } else { 2.0 };
        assert_eq!(passes(NORMAL, ratio_at), [1, 2, 4, 8, 16, 32, 64, 95, 96, 98]);
    }
}
