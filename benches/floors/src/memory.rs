//! The floor of a lookup in a large store: a read of a random address that no CPU cache holds.

use std::hint::black_box;
use std::time::Instant;

use anyhow::Context;

const READS: u64 = 5_000_000;

/// Prints the nanoseconds of one read as JSON. In `dependent` each read gives the address of the
/// next, as in a search tree. In `independent` the processor can wait for several reads at the same
/// time.
pub fn measure(megabytes: &str) -> anyhow::Result<()> {
    let megabytes: usize = megabytes.parse().with_context(|| format!("MEGABYTES {megabytes:?} is not a number"))?;
    let memory: Vec<u64> =
        std::iter::repeat_with(|| fastrand::u64(..)).take(megabytes.max(1) * 1_000_000 / 8).collect();
    let read = |random: u64| memory[((u128::from(random) * memory.len() as u128) >> 64) as usize];
    // The read's number is mixed in, or the addresses could repeat in a short cycle.
    let dependent = nanoseconds_per_read(|last, n| read(last ^ scatter(n)));
    let independent = nanoseconds_per_read(|last, n| last ^ read(scatter(n)));
    println!("{}", serde_json::json!({ "dependent": dependent, "independent": independent }));
    Ok(())
}

/// Calls `read` with the result of the call before it and its own number.
fn nanoseconds_per_read(read: impl Fn(u64, u64) -> u64) -> f64 {
    let begin = Instant::now();
    black_box((0..READS).fold(0, read));
    begin.elapsed().as_nanos() as f64 / READS as f64
}

/// Spreads consecutive numbers over the whole range: multiples of the golden ratio are far from
/// each other.
fn scatter(n: u64) -> u64 {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
