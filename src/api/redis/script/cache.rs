//! This member's cache of compiled scripts, and its idle interpreters.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_lua::{Interpreter, Script};

/// The size of the cache. Above it, the oldest scripts are evicted, and clients get `NOSCRIPT`.
const CACHE_BYTES_MAX: usize = 16 << 20;

/// Memory for a cached script besides its source and its code.
const ENTRY_BYTES: usize = 512;

/// Interpreters that are kept for later scripts.
const IDLE_INTERPRETERS_MAX: usize = 4;

/// The state that the scripts of all connections share.
pub struct Scripts {
    /// `--redis-scripts`.
    pub is_enabled: bool,
    cache: Mutex<Cache>,
    idle: Mutex<Vec<Interpreter>>,
}

#[derive(Default)]
struct Cache {
    by_source: HashMap<Bytes, Script>,
    by_sha1: HashMap<Vec<u8>, Script>,
    /// The sources, oldest first.
    order: VecDeque<Bytes>,
    bytes: usize,
}

impl Scripts {
    pub fn new(is_enabled: bool) -> Self {
        Scripts { is_enabled, cache: Mutex::default(), idle: Mutex::default() }
    }

    /// Runs `work` with an interpreter that no other script uses.
    pub fn with_interpreter<T>(&self, work: impl FnOnce(&mut Interpreter) -> T) -> T {
        let idle = self.idle.lock().pop();
        let mut interpreter = idle.unwrap_or_default();
        let result = work(&mut interpreter);
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_INTERPRETERS_MAX {
            idle.push(interpreter);
        }
        result
    }

    pub fn insert(&self, source: &[u8], script: &Script) {
        self.cache.lock().insert(source, script);
    }

    pub fn flush(&self) {
        *self.cache.lock() = Cache::default();
    }

    pub fn find_source(&self, source: &[u8]) -> Option<Script> {
        self.cache.lock().by_source.get(source).cloned()
    }

    pub fn find(&self, sha1: &[u8]) -> Option<Script> {
        self.cache.lock().by_sha1.get(&sha1.to_ascii_lowercase()).cloned()
    }
}

impl Cache {
    fn insert(&mut self, source: &[u8], script: &Script) {
        let size_bytes = |source: &[u8], script: &Script| ENTRY_BYTES + source.len() + script.size_bytes();
        if self.by_sha1.contains_key(script.sha1().as_bytes()) {
            return;
        }
        self.bytes += size_bytes(source, script);
        while self.bytes > CACHE_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            let evicted = self.by_source.remove(&oldest).expect("each source has a script");
            self.by_sha1.remove(evicted.sha1().as_bytes());
            self.bytes -= size_bytes(&oldest, &evicted);
        }
        // A slice would keep the whole read buffer in memory.
        let source = Bytes::copy_from_slice(source);
        self.by_sha1.insert(script.sha1().into(), script.clone());
        self.by_source.insert(source.clone(), script.clone());
        self.order.push_back(source);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_the_oldest_script() {
        let scripts = Scripts::new(true);
        let load = |number: usize| {
            let source = format!("return {number} --{}", "x".repeat(CACHE_BYTES_MAX / 32));
            let script = Script::compile(source.as_bytes()).unwrap();
            scripts.insert(source.as_bytes(), &script);
            script
        };
        let loaded = Vec::from_iter((0..32).map(load));
        let is_cached = |script: &Script| scripts.find(script.sha1().as_bytes()).is_some();
        assert!(!is_cached(&loaded[0]) && loaded[1..].iter().all(is_cached));
    }
}
