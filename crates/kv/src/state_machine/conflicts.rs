//! Remembers the keys on which transactions have lost a race, so that the winner can yield.
//!
//! This is a hint, and not part of the replicated state. Keys share a fixed number of flags.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use xxhash_rust::xxh3::xxh3_64;

const FLAGS: usize = 4096;

#[derive(Debug)]
pub struct Conflicts([AtomicBool; FLAGS]);

impl Conflicts {
    /// Records that a condition on the revision of `key` has failed.
    pub(super) fn record(&self, key: &[u8]) {
        self.flag(key).store(true, Relaxed);
    }

    /// Returns whether `key` has had a conflict since the last call.
    pub fn take(&self, key: &[u8]) -> bool {
        self.flag(key).swap(false, Relaxed)
    }

    fn flag(&self, key: &[u8]) -> &AtomicBool {
        &self.0[xxh3_64(key) as usize % FLAGS]
    }
}

impl Default for Conflicts {
    fn default() -> Self {
        Conflicts([const { AtomicBool::new(false) }; FLAGS])
    }
}
