//! A cache whose memory counts toward the budget, and that users share fairly.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use super::Budget;

/// A cache may use the budget divided by this, up to [`BYTES_MAX`].
const BUDGET_DIVISOR: usize = 16;
const BYTES_MAX: usize = 16 << 20;

/// The overhead of an entry, excluding the heap memory of its key and its value.
const ENTRY_BYTES: usize = 256;

/// A cache for values that outlive the connection that added them.
///
/// A full cache removes the oldest entry of the user that holds the most bytes. The newest entry
/// always stays.
#[derive(Debug)]
pub struct Cache<K, V> {
    budget: Arc<Budget>,
    entries: HashMap<K, CacheEntry<V>>,
    /// By user name.
    shares: BTreeMap<String, Share<K>>,
    /// Entries are numbered in the order of their insertion.
    last_number: u64,
    bytes: usize,
}

#[derive(Debug)]
struct CacheEntry<V> {
    value: V,
    user: String,
    number: u64,
    bytes: usize,
}

/// The entries of one user.
#[derive(Debug)]
struct Share<K> {
    /// By the number of the entry, so the oldest is first.
    keys: BTreeMap<u64, K>,
    bytes: usize,
}

impl<K: Hash + Eq + Clone, V> Cache<K, V> {
    /// Returns an empty cache.
    pub fn new(budget: Arc<Budget>) -> Self {
        Cache { budget, entries: HashMap::new(), shares: BTreeMap::new(), last_number: 0, bytes: 0 }
    }

    /// Returns a value, whichever user has added it.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// Adds or replaces a value for `user`. `heap_bytes` is the heap memory that
    /// the key and the value own.
    pub fn insert(&mut self, user: &str, key: K, value: V, heap_bytes: usize) {
        self.remove(&key);
        let user = user.to_owned();
        let bytes = ENTRY_BYTES + heap_bytes;
        let bytes_max = BYTES_MAX.min(self.budget.bytes_max / BUDGET_DIVISOR);
        while self.bytes + bytes > bytes_max
            && let Some(heaviest) = self.shares.values().max_by_key(|share| share.bytes)
        {
            let oldest = heaviest.keys.values().next().expect("a share has an entry").clone();
            self.remove(&oldest);
        }
        self.last_number += 1;
        let share = self.shares.entry(user.clone()).or_insert(Share { keys: BTreeMap::new(), bytes: 0 });
        share.keys.insert(self.last_number, key.clone());
        share.bytes += bytes;
        self.bytes += bytes;
        self.budget.cache_bytes.fetch_add(bytes, SeqCst);
        self.budget.charged.fetch_add(bytes, SeqCst);
        self.entries.insert(key, CacheEntry { value, user, number: self.last_number, bytes });
    }

    /// Removes an entry, if it exists.
    pub fn remove(&mut self, key: &K) {
        let Some(CacheEntry { user, number, bytes, .. }) = self.entries.remove(key) else { return };
        let share = self.shares.get_mut(&user).expect("each entry is in a share");
        share.keys.remove(&number);
        share.bytes -= bytes;
        if share.keys.is_empty() {
            self.shares.remove(&user);
        }
        self.bytes -= bytes;
        self.budget.cache_bytes.fetch_sub(bytes, SeqCst);
        self.budget.release(bytes);
    }

    /// Removes the entries that `user` has added.
    pub fn remove_all_of(&mut self, user: &str) {
        while let Some(share) = self.shares.get(user) {
            let key = share.keys.values().next().expect("a share has an entry").clone();
            self.remove(&key);
        }
    }
}

impl<K, V> Drop for Cache<K, V> {
    fn drop(&mut self) {
        self.budget.cache_bytes.fetch_sub(self.bytes, SeqCst);
        self.budget.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_one_user_removes_only_its_own_entries() {
        let budget = Budget::new(BUDGET_DIVISOR * 10 * ENTRY_BYTES);
        let mut cache = Cache::new(budget.clone());
        cache.insert("quiet", 0, (), 0);
        (1..100).for_each(|key| cache.insert("busy", key, (), 0));
        let cached = Vec::from_iter((0..100).filter(|key| cache.get(key).is_some()));
        assert_eq!(cached, [0, 91, 92, 93, 94, 95, 96, 97, 98, 99]);
        assert_eq!(budget.used_bytes(), 10 * ENTRY_BYTES);
        cache.remove_all_of("busy");
        assert_eq!((cache.get(&0), budget.used_bytes()), (Some(&()), ENTRY_BYTES));
    }
}
