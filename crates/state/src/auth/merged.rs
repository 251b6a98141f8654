//! Caches the merged ranges of each user with many roles, so that a request needs one search.
//!
//! A user's first request merges the ranges. So neither a change of a role nor the loading of a
//! snapshot does any work per user.
//!
//! Every change of users and roles gives the state a new, empty cache. Older copies of the state keep
//! the old cache, and cannot fill the new one. So a revocation takes effect at its position in the
//! log. The cache is not replicated, because a decision is the same with and without it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::role::Ranges;

/// A user with up to this many roles is not cached. Searching them takes a few microseconds.
pub(super) const SEARCHED_ROLES_MAX: usize = 8;

/// A cache of this size accepts no more users, and their requests search each role. Without a limit,
/// a large role would be copied for each of its users.
const BYTES_MAX: usize = 16 << 20;

/// The merged ranges for one version of the users and roles. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct MergedRoles(Arc<Mutex<Cache>>);

#[derive(Debug, Default)]
struct Cache {
    by_user: BTreeMap<String, Arc<Ranges>>,
    bytes: usize,
}

impl MergedRoles {
    /// Returns the merged ranges of a user, or `None` if the cache has no space for them. Only the
    /// first call for a user reads `roles`.
    pub(super) fn of<'r>(&self, user: &str, roles: impl Iterator<Item = &'r Ranges>) -> Option<Arc<Ranges>> {
        let mut cache = self.0.lock();
        if let Some(merged) = cache.by_user.get(user) {
            return Some(merged.clone());
        }
        if cache.bytes >= BYTES_MAX {
            return None;
        }
        let merged = Arc::new(Ranges::merge(&Vec::from_iter(roles)));
        cache.bytes += merged.size_bytes();
        cache.by_user.insert(user.to_owned(), merged.clone());
        Some(merged)
    }
}

/// States are equal regardless of what they have cached.
impl PartialEq for MergedRoles {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests;
