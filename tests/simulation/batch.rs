//! Runs many seeds in parallel for `scripts/simulate`, and prints their totals.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::reached::{Counts, add_counts, unreached};
use crate::run::RunResult;
use crate::world::Millis;

/// Which seeds to run, and when to stop.
pub struct Batch {
    /// The simulation, with the parameters of [`crate::run::run`].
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

/// Runs a batch of seeds and prints the progress. Finally reruns the first failed seed and panics
/// with its report. A large batch also fails if one of its counts is 0.
pub fn run_batch(batch: &Batch) {
    let Batch { run, first_seed, threads, fault_millis, .. } = *batch;
    let (next, done, simulated, operations) =
        (AtomicU64::new(first_seed), AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let began = Instant::now();
    let (failures, counts) = (std::sync::Mutex::new(Vec::new()), std::sync::Mutex::new(batch.required.clone()));
    // The first seed that has reached each situation.
    let examples = std::sync::Mutex::new(Counts::new());
    let worst_times = std::sync::Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let late = batch.deadline.is_some_and(|deadline| Instant::now() >= deadline);
                    let failed = failures.lock().expect("no panic").len() as u64;
                    let nth = seed - first_seed;
                    if (late && nth >= batch.seeds_min) || nth >= batch.seeds_max || failed >= batch.failures_max {
                        return;
                    }
                    let outcome = run(seed, fault_millis, false);
                    simulated.fetch_add(outcome.simulated_millis, Ordering::Relaxed);
                    operations.fetch_add(outcome.operations as u64, Ordering::Relaxed);
                    add_counts(&mut counts.lock().expect("no panic"), &outcome.counts);
                    for (name, _) in outcome.counts.iter().filter(|(_, count)| **count > 0) {
                        examples.lock().expect("no panic").entry(name).or_insert(seed);
                    }
                    for (step, millis) in outcome.worst_millis {
                        let mut worst_times = worst_times.lock().expect("no panic");
                        let worst = worst_times.entry(step).or_default();
                        *worst = (millis, seed).max(*worst);
                    }
                    if batch.print_digests {
                        println!("seed {seed} digest {:016x}", outcome.digest);
                    }
                    if let Some(failure) = &outcome.failure {
                        println!("seed {seed} FAILED: {failure}");
                        failures.lock().expect("no panic").push(seed);
                    }
                    let count = done.fetch_add(1, Ordering::Relaxed) + 1;
                    if count.is_multiple_of(1000) {
                        println!("{count} seeds after {:.0} s", began.elapsed().as_secs_f64());
                    }
                }
            });
        }
    });
    let (failures, counts) = (failures.into_inner().expect("no panic"), counts.into_inner().expect("no panic"));
    for (name, count) in &counts {
        let example = examples.lock().expect("no panic").get(name).map(|seed| format!(" (seed {seed})"));
        println!("{count:>8} {name}{}", example.unwrap_or_default());
    }
    for (step, (millis, seed)) in worst_times.into_inner().expect("no panic") {
        println!("{millis:>8} ms at most until {step} (seed {seed})");
    }
    let done = done.into_inner();
    let (seconds, elapsed) = (simulated.into_inner() as f64 / 1000.0, began.elapsed().as_secs_f64());
    println!(
        "{done} seeds from {first_seed}: {:.1} simulated hours, {} operations, in {elapsed:.1} s on {threads} \
         threads, each {:.0} times as fast as real time; {} failed",
        seconds / 3600.0,
        operations.into_inner(),
        seconds / elapsed / threads as f64,
        failures.len()
    );
    if let Some(seed) = failures.first() {
        let outcome = run(*seed, fault_millis, true);
        panic!("\n{}", outcome.report(*seed, fault_millis));
    }
    let unreached = unreached(&counts);
    assert!(
        done * fault_millis < batch.required_millis_min || unreached.is_empty(),
        "no seed has reached {unreached:?}"
    );
}
