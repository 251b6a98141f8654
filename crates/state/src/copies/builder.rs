//! Builds a state from the contents of another store, for a migration from etcd. `versions.rs` has
//! the other direction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::State;
use crate::auth::User;
use crate::auth::role::{Permissions, Role};
use crate::command::PasswordHash;
use crate::history::Author;
use crate::leases::Lease;
use crate::map::value::{KeyValue, Value};

/// Builds a state whose keys keep the revisions that another store gave them.
///
/// The caller checks the limits, and that the lease of each current key exists.
pub struct StateBuilder {
    state: State,
    /// The first revision that enters the history, or 0 if the other store was never compacted.
    compacted: u64,
}

impl StateBuilder {
    /// Starts a state at the log index `applied`. All its changes get the time `unix_millis`.
    /// `compacted` is the revision of the other store's last compaction, or 0.
    pub fn new(applied: u64, compacted: u64, unix_millis: u64) -> Self {
        let mut state = State::bootstrapped(applied);
        state.log_time.unix_millis = unix_millis;
        state.history_start_millis = unix_millis;
        StateBuilder { state, compacted }
    }

    /// Adds the changes of a revision in their order. `None` deletes a key. Revisions must ascend.
    pub fn add_revision(&mut self, revision: u64, changes: &[(Bytes, Option<KeyValue>)]) {
        let state = &mut self.state;
        assert!(revision > state.revision, "revision {revision} does not follow {}", state.revision);
        // If the revisions have a gap, treat everything before this revision as compacted.
        // Otherwise a watcher would silently skip the missing changes.
        if revision > state.revision + 1 && revision > self.compacted {
            self.compacted = revision;
        }
        if revision <= self.compacted {
            state.forget_history();
        }
        state.revision = revision;

        // The history holds one change per key and revision, so only a key's last change counts.
        let mut last_positions = BTreeMap::new();
        for (position, (key, _)) in changes.iter().enumerate() {
            last_positions.insert(key, position);
        }
        // `positions` lists each change's index in `changes`, sorted by key. `order` is the
        // inverse: it lists each change's rank in key order, in the original order of the changes.
        // For example, changes of the keys `c, a, b` give the positions `[1, 2, 0]` and the order
        // `[2, 0, 1]`.
        let positions = Vec::from_iter(last_positions.into_values());
        let mut order = Vec::from_iter(0..positions.len());
        order.sort_unstable_by_key(|rank| positions[*rank]);
        for rank in &order {
            let (key, after) = &changes[positions[*rank]];
            let after = after.as_ref().map(|after| Value::new(&after.value, after.revisions));
            let before = state.keys.replace(key, after.clone());
            state.record_change(&key[..].into(), before.as_ref(), after.as_ref());
        }
        if !order.is_empty() {
            state.history.set_key_order(&order);
            state.history.record_origin(revision, state.log_time.unix_millis, Author::Client(""));
            state.shorten_history(usize::MAX, &());
        }
    }

    /// Adds a lease with its full TTL.
    pub fn add_lease(&mut self, id: u64, ttl_millis: u64) {
        self.state.leases.add(id, Lease::renewable(ttl_millis, self.state.clock, 0));
    }

    /// Adds a user.
    pub fn add_user(&mut self, name: &str, password: Option<PasswordHash>, roles: BTreeSet<String>) {
        self.state.auth.add_user(name, User { password, roles, logins_since: 0 });
    }

    /// Adds a role.
    pub fn add_role(&mut self, name: &str, permissions: Permissions) {
        self.state.auth.roles.insert(name.as_bytes().into(), Arc::new(Role::new(permissions)));
    }

    /// Sets whether authentication is on, and the number of changes of users and roles.
    pub fn set_auth(&mut self, is_enabled: bool, version: u64) {
        self.state.auth.is_enabled = is_enabled;
        self.state.auth.version = version;
    }

    /// Returns the state.
    pub fn finish(mut self) -> State {
        // If the other store's last revision only deleted keys, its compaction has removed those
        // changes. A watch from that revision must fail instead of missing them. So an empty
        // revision follows, at which the history begins.
        if self.state.revision < self.compacted {
            self.add_revision(self.compacted + 1, &[]);
        }
        if self.compacted > 0 {
            self.state.compact(self.compacted, &()).expect("the revision exists, and only earlier ones are compacted");
        }
        self.state
    }
}
