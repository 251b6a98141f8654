//! Which key an operation uses: a random one, uniform or Zipf-distributed, or the next in sequence.
//! A key is a number here; `template` formats it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The skew of YCSB's workloads.
const THETA: f64 = 0.99;
/// Up to this rank, `zeta` adds the weights one by one.
const ZETA_EXACT_MAX: u64 = 1_000_000;

/// How keys are chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Distribution {
    Uniform,
    /// A few keys get most of the load. Key 0 gets the most.
    Zipf,
    /// All connections share one sequence, which starts again after the last key.
    Sequential,
}

/// Chooses keys from 0 to `keys - 1`. Clones share the position in the sequence.
#[derive(Debug, Clone)]
pub enum KeyChooser {
    Uniform { keys: u64 },
    Zipf(Zipf),
    Sequential { keys: u64, next: Arc<AtomicU64> },
}

impl KeyChooser {
    pub fn new(distribution: Distribution, keys: u64) -> Self {
        assert!(keys > 0, "a run needs at least one key");
        match distribution {
            Distribution::Uniform => KeyChooser::Uniform { keys },
            Distribution::Zipf => KeyChooser::Zipf(Zipf::new(keys)),
            Distribution::Sequential => KeyChooser::Sequential { keys, next: Arc::default() },
        }
    }

    pub fn choose(&self, random: &mut fastrand::Rng) -> u64 {
        match self {
            KeyChooser::Uniform { keys } => random.u64(..keys),
            KeyChooser::Zipf(zipf) => zipf.rank(random.f64()),
            KeyChooser::Sequential { keys, next } => next.fetch_add(1, Ordering::Relaxed) % keys,
        }
    }
}

/// Draws from a Zipf distribution in constant time, as YCSB does. See Gray et al., "Quickly
/// Generating Billion-Record Synthetic Databases" (1994), §3.2.
#[derive(Debug, Clone, Copy)]
pub struct Zipf {
    keys: u64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    fn new(keys: u64) -> Self {
        let zeta = zeta(keys);
        let eta = (1.0 - (2.0 / keys as f64).powf(1.0 - THETA)) / (1.0 - weight_of_first_two() / zeta);
        Zipf { keys, zeta, eta }
    }

    /// Converts a uniform random number from 0 to 1 to a rank, which starts at 0.
    fn rank(&self, random: f64) -> u64 {
        let scaled = random * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        // With only two keys, `eta` is NaN, but this condition then always holds.
        if scaled < weight_of_first_two() {
            return 1;
        }
        let rank = self.keys as f64 * (self.eta * random - self.eta + 1.0).powf(1.0 / (1.0 - THETA));
        (rank as u64).min(self.keys - 1)
    }
}

/// Returns the sum of the weights of all ranks. Beyond `ZETA_EXACT_MAX` it uses the Euler–Maclaurin
/// formula, so that the time does not grow with the number of keys. The formula's error is smaller
/// than the rounding error of the sum.
fn zeta(keys: u64) -> f64 {
    let weight = |rank: f64| rank.powf(-THETA);
    let exact = keys.min(ZETA_EXACT_MAX);
    let sum: f64 = (1..=exact).map(|rank| weight(rank as f64)).sum();
    let from = exact as f64;
    let to = keys as f64;
    let integral = (to.powf(1.0 - THETA) - from.powf(1.0 - THETA)) / (1.0 - THETA);
    let slope = |rank: f64| -THETA * rank.powf(-THETA - 1.0);
    sum + integral + (weight(to) - weight(from)) / 2.0 + (slope(to) - slope(from)) / 12.0
}

fn weight_of_first_two() -> f64 {
    1.0 + 0.5_f64.powf(THETA)
}

#[cfg(test)]
mod tests {
    use super::super::KEYS_MAX;
    use super::*;

    /// Returns how often each key is chosen.
    fn counts(distribution: Distribution, keys: u64, draws: u64) -> Vec<u64> {
        let chooser = KeyChooser::new(distribution, keys);
        let mut random = fastrand::Rng::with_seed(7);
        let mut counts = vec![0; keys as usize];
        for _ in 0..draws {
            counts[chooser.choose(&mut random) as usize] += 1;
        }
        counts
    }

    #[test]
    fn uniform_keys_are_equally_frequent() {
        let counts = counts(Distribution::Uniform, 10, 100_000);
        assert!(counts.iter().all(|count| (9_500..10_500).contains(count)), "{counts:?}");
    }

    #[test]
    fn zipf_keys_have_the_frequency_of_their_rank() {
        let counts = counts(Distribution::Zipf, 1000, 1_000_000);
        let zeta: f64 = (1..=1000).map(|rank| f64::from(rank).powf(-THETA)).sum();
        let share = |rank: usize| counts[rank - 1] as f64 / 1e6 * zeta * (rank as f64).powf(THETA);
        assert!((0.98..1.02).contains(&share(1)) && (0.98..1.02).contains(&share(2)), "{:?}", &counts[..4]);
        // The method is exact for the first two ranks only, so this checks the rest as a whole.
        let tail: u64 = counts[100..].iter().sum();
        let weight: f64 = (101..=1000).map(|rank| f64::from(rank).powf(-THETA)).sum();
        assert!((0.9..1.1).contains(&(tail as f64 / 1e6 / (weight / zeta))), "{tail}");
    }

    #[test]
    fn zeta_of_many_keys_is_exact_and_fast() {
        for keys in [1, 2, ZETA_EXACT_MAX, ZETA_EXACT_MAX + 1, 3 * ZETA_EXACT_MAX] {
            let exact: f64 = (1..=keys).map(|rank| (rank as f64).powf(-THETA)).sum();
            assert!((zeta(keys) / exact - 1.0).abs() < 1e-10, "{keys}: {} and {exact}", zeta(keys));
        }
        // Adding these weights one by one would take an hour.
        let chooser = KeyChooser::new(Distribution::Zipf, KEYS_MAX);
        assert!(chooser.choose(&mut fastrand::Rng::with_seed(7)) < KEYS_MAX);
    }

    #[test]
    fn zipf_with_few_keys_stays_in_range() {
        for keys in 1..5 {
            assert_eq!(counts(Distribution::Zipf, keys, 1000).iter().sum::<u64>(), 1000);
        }
    }

    #[test]
    fn sequential_clones_share_one_sequence() {
        let chooser = KeyChooser::new(Distribution::Sequential, 3);
        let mut random = fastrand::Rng::with_seed(7);
        let clone = chooser.clone();
        let chosen = [&chooser, &clone, &chooser, &clone].map(|chooser| chooser.choose(&mut random));
        assert_eq!(chosen, [0, 1, 2, 0]);
    }
}
