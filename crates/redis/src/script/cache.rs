//! This member's cache of compiled scripts, and its idle interpreters.

use std::sync::Arc;

use parking_lot::Mutex;
use raftkv_lua::{Interpreter, Script};
use raftkv_memory_budget::{Budget, Cache};

/// Interpreters that are kept for later scripts.
const IDLE_INTERPRETERS_MAX: usize = 4;

/// The state that the scripts of all connections share.
pub struct Scripts {
    /// `--redis-scripts`.
    pub is_enabled: bool,
    /// Keyed by user and SHA-1, so that users cannot discover each other's scripts. Clients get
    /// `NOSCRIPT` for a script that the cache has dropped.
    cache: Mutex<Cache<(String, Vec<u8>), Script>>,
    idle: Mutex<Vec<Interpreter>>,
}

impl Scripts {
    pub fn new(is_enabled: bool, budget: Arc<Budget>) -> Self {
        Scripts { is_enabled, cache: Mutex::new(Cache::new(budget)), idle: Mutex::default() }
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

    pub fn insert(&self, user: &str, script: &Script) {
        // The cache holds copies of the SHA-1 in addition to the one in the script.
        let heap_bytes = 2 * script.sha1().len() + script.size_bytes();
        self.cache.lock().insert(user, key(user, script.sha1().as_bytes()), script.clone(), heap_bytes);
    }

    /// Removes the scripts that `user` has loaded.
    pub fn flush(&self, user: &str) {
        self.cache.lock().remove_all_of(user);
    }

    pub fn find(&self, user: &str, sha1: &[u8]) -> Option<Script> {
        self.cache.lock().get(&key(user, sha1)).cloned()
    }
}

fn key(user: &str, sha1: &[u8]) -> (String, Vec<u8>) {
    (user.to_owned(), sha1.to_ascii_lowercase())
}
