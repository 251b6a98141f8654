//! Key counts for monitoring. Counting takes linear time, so large counts are cached.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::session::Guarded;
use super::{KeyRange, Result, Session};
use crate::store::{KeyCount, Requirement, WorkLimit};

/// Smaller counts are always current.
const CACHED_KEYS_MIN: usize = 1000;

/// How long a count is cached, for each of its keys: 10 s for a million keys.
const CACHE_TIME_PER_KEY: Duration = Duration::from_micros(10);

/// The last count of each prefix, and until when it is valid. The prefixes are constants, which
/// bounds the map.
#[derive(Debug, Default)]
pub(super) struct Counts(Mutex<BTreeMap<&'static str, (KeyCount, Instant)>>);

impl Session<'_> {
    /// Returns a recent count of the keys with a prefix on this member. It needs no quorum.
    pub async fn count_stale(&self, prefix: &'static str) -> Result<KeyCount> {
        let keys = KeyRange::Prefix(prefix.as_bytes().into());
        self.read_local(|state| state.require(Requirement::Read(&keys)).map(drop))?;
        let cached = self.service.counts.0.lock().get(prefix).copied();
        if let Some((count, _)) = cached.filter(|(_, until)| Instant::now() < *until) {
            return Ok(self.now(count));
        }
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            state.require(Requirement::Read(&keys))?.count(&keys, work_limit)
        };
        let count = self.read(read).await?;
        // The count of all keys takes constant time.
        if count.value.keys >= CACHED_KEYS_MIN && !prefix.is_empty() {
            let until = Instant::now() + CACHE_TIME_PER_KEY.mul_f64(count.value.keys as f64);
            self.service.counts.0.lock().insert(prefix, (count.value, until));
        }
        Ok(count)
    }
}
