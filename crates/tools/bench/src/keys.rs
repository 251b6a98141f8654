//! Which key an operation uses: a random one, or the next in sequence.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftkv_cli::load_generator::KEYS_MAX;

use super::Distribution;

/// All keys of a load start with this.
pub const KEY_PREFIX: &str = "_bench/";

const KEY_BYTES: usize = KEY_PREFIX.len() + KEYS_MAX.ilog10() as usize;

/// Chooses keys from 0 to `keys - 1`. Clones share the position in the sequence.
#[derive(Debug, Clone)]
pub enum KeyChooser {
    Uniform { keys: u64 },
    Sequential { keys: u64, next: Arc<AtomicU64> },
}

impl KeyChooser {
    pub fn new(distribution: Distribution, keys: u64) -> Self {
        assert!(keys > 0, "a run needs at least one key");
        match distribution {
            Distribution::Uniform => KeyChooser::Uniform { keys },
            Distribution::Sequential => KeyChooser::Sequential { keys, next: Arc::default() },
        }
    }

    pub fn choose(&self, random: &mut fastrand::Rng) -> u64 {
        match self {
            KeyChooser::Uniform { keys } => random.u64(..keys),
            KeyChooser::Sequential { keys, next } => next.fetch_add(1, Ordering::Relaxed) % keys,
        }
    }
}

/// Returns the name of a key: 42 becomes `_bench/00000000042`.
pub fn key_name(mut number: u64) -> [u8; KEY_BYTES] {
    let mut name = [0; KEY_BYTES];
    let (prefix, digits) = name.split_at_mut(KEY_PREFIX.len());
    prefix.copy_from_slice(KEY_PREFIX.as_bytes());
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    name
}

#[cfg(test)]
mod tests {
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
    fn sequential_clones_share_one_sequence() {
        let chooser = KeyChooser::new(Distribution::Sequential, 3);
        let mut random = fastrand::Rng::with_seed(7);
        let clone = chooser.clone();
        let chosen = [&chooser, &clone, &chooser, &clone].map(|chooser| chooser.choose(&mut random));
        assert_eq!(chosen, [0, 1, 2, 0]);
    }
}
