//! Runs many seeds in parallel for `scripts/test simulation`, and prints their totals.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::reached::{Counts, add_counts, unreached};
use crate::run::RunResult;
use crate::world::Millis;

/// Which seeds to run, and when to stop.
pub struct Batch {
    /// The simulation, with the parameters of [`crate::run::run_busy`].
    pub run: fn(u64, Millis, bool) -> RunResult,
    /// The situations that the batch must reach, each with a count of 0.
    pub required: Counts,
    /// A batch with less time with faults may miss some of them.
    pub required_millis_min: Millis,
    pub first_seed: u64,
    pub seeds_max: u64,
    /// After the deadline, no new seeds start once `seeds_min` have started.
    pub deadline: Option<Instant>,
    pub seeds_min: u64,
    /// Stop after this many failed seeds.
    pub failures_max: u64,
    pub threads: u64,
    pub fault_millis: Millis,
    /// Print the digest of each seed.
    pub print_digests: bool,
}

impl Batch {
    /// Runs a seed on a new thread. Thresholds and other settings of a run are thread-local, and a
    /// run that inherited them from the previous seed could not be reproduced alone.
    fn run_seed(&self, seed: u64, keep_events: bool) -> RunResult {
        let Batch { run, fault_millis, .. } = *self;
        let thread = std::thread::spawn(move || run(seed, fault_millis, keep_events));
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Returns whether no further seed may start, after `started` seeds of which `failed` failed.
    fn is_over(&self, started: u64, failed: u64) -> bool {
        let is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        (is_late && started >= self.seeds_min) || started >= self.seeds_max || failed >= self.failures_max
    }
}

/// Runs a batch of seeds and prints the progress. Finally reruns the first failed seed and panics
/// with its report. A large batch also fails if one of its counts is 0.
pub fn run_batch(batch: &Batch) {
    let began = Instant::now();
    let next_seed = AtomicU64::new(batch.first_seed);
    let totals = Mutex::new(Totals { counts: batch.required.clone(), ..Totals::default() });
    std::thread::scope(|scope| {
        for _ in 0..batch.threads {
            scope.spawn(|| run_seeds(batch, &next_seed, &totals, began));
        }
    });
    let totals = totals.into_inner().expect("no panic");
    totals.print(batch, began);

    if let Some(&seed) = totals.failed_seeds.first() {
        let outcome = batch.run_seed(seed, true);
        panic!("\n{}", outcome.report(seed, batch.fault_millis));
    }
    if totals.seeds * batch.fault_millis >= batch.required_millis_min {
        let unreached = unreached(&totals.counts);
        assert!(unreached.is_empty(), "no seed has reached {unreached:?}");
    }
}

/// Runs one seed after another until the batch is over.
fn run_seeds(batch: &Batch, next_seed: &AtomicU64, totals: &Mutex<Totals>, began: Instant) {
    loop {
        let seed = next_seed.fetch_add(1, Ordering::Relaxed);
        let failed = totals.lock().expect("no panic").failed_seeds.len() as u64;
        if batch.is_over(seed - batch.first_seed, failed) {
            return;
        }

        let outcome = batch.run_seed(seed, false);
        if batch.print_digests {
            println!("seed {seed} digest {:016x}", outcome.digest);
        }
        if let Some(failure) = &outcome.failure {
            println!("seed {seed} FAILED: {failure}");
        }

        let mut totals = totals.lock().expect("no panic");
        totals.add(seed, outcome);
        if totals.seeds.is_multiple_of(1000) {
            println!("{} seeds after {:.0} s", totals.seeds, began.elapsed().as_secs_f64());
        }
    }
}

/// The sum of the finished runs.
#[derive(Default)]
struct Totals {
    seeds: u64,
    failed_seeds: Vec<u64>,
    simulated_millis: Millis,
    operations: usize,
    counts: Counts,
    /// The first seed that has reached each situation.
    examples: BTreeMap<&'static str, u64>,
    /// The longest time from a fault to each step of its repair.
    worst_times: BTreeMap<String, WorstTime>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct WorstTime {
    millis: Millis,
    seed: u64,
}

impl Totals {
    fn add(&mut self, seed: u64, outcome: RunResult) {
        self.seeds += 1;
        if outcome.failure.is_some() {
            self.failed_seeds.push(seed);
        }
        self.simulated_millis += outcome.simulated_millis;
        self.operations += outcome.operations;

        add_counts(&mut self.counts, &outcome.counts);
        for name in outcome.counts.keys() {
            self.examples.entry(name).or_insert(seed);
        }
        for (step, millis) in outcome.worst_millis {
            let worst = self.worst_times.entry(step).or_default();
            *worst = WorstTime { millis, seed }.max(*worst);
        }
    }

    fn print(&self, batch: &Batch, began: Instant) {
        for (name, count) in &self.counts {
            let example = self.examples.get(name).map(|seed| format!(" (seed {seed})"));
            println!("{count:>8} {name}{}", example.unwrap_or_default());
        }
        for (step, WorstTime { millis, seed }) in &self.worst_times {
            println!("{millis:>8} ms at most until {step} (seed {seed})");
        }

        let Batch { first_seed, threads, .. } = *batch;
        let Totals { seeds, operations, .. } = *self;
        let elapsed = began.elapsed().as_secs_f64();
        let simulated_seconds = self.simulated_millis as f64 / 1000.0;
        let hours = simulated_seconds / 3600.0;
        let speed = simulated_seconds / elapsed / threads as f64;
        let failed = self.failed_seeds.len();
        println!(
            "{seeds} seeds from {first_seed}: {hours:.1} simulated hours, {operations} operations, in {elapsed:.1} s \
             on {threads} threads, each {speed:.0} times as fast as real time; {failed} failed"
        );
    }
}
