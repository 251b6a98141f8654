//! Tracks the connections of a port, to choose the one to evict at the connection limit.
//!
//! If more than 1/16 of the connections are unauthenticated, the oldest of those is evicted.
//! Otherwise, the user with the most connections loses its newest one. This module has its own
//! index, so that an accept during a flood need not sort all connections.

use std::collections::BTreeMap;

use raftkv_memory_budget::Account;

/// Unauthenticated connections may keep 1/16 of a full port. New clients would otherwise
/// replace each other before they can log in.
const UNAUTHENTICATED_DIVISOR: usize = 16;

/// The accounts of the open connections, by ID, which is the order of their arrival.
#[derive(Default)]
pub struct OpenConnections {
    accounts: BTreeMap<u64, Account>,
    /// All connections with a lower ID have authenticated.
    first_unauthenticated: u64,
}

impl OpenConnections {
    pub fn insert(&mut self, account: Account) {
        self.accounts.insert(account.id(), account);
    }

    pub fn remove(&mut self, id: u64) {
        self.accounts.remove(&id);
    }

    /// Evicts a connection to make room for a new client. Returns `false` if all connections
    /// belong to clients that need no authentication.
    pub fn evict_one(&mut self) -> bool {
        let oldest = self.oldest_unauthenticated();
        let victim = if self.has_many_unauthenticated() { oldest } else { self.newest_of_heaviest_user().or(oldest) };
        let Some(id) = victim else { return false };
        let account = self.accounts.remove(&id).expect("the victim is an open connection");
        account.evict();
        true
    }

    /// Returns whether the unauthenticated connections exceed their share of the port.
    fn has_many_unauthenticated(&self) -> bool {
        let share = self.accounts.len() / UNAUTHENTICATED_DIVISOR;
        let candidates = self.accounts.range(self.first_unauthenticated..);
        candidates.filter(|(_, account)| account.user().is_none()).nth(share).is_some()
    }

    /// Returns the oldest unauthenticated connection, and advances `first_unauthenticated` to it.
    fn oldest_unauthenticated(&mut self) -> Option<u64> {
        for (&id, account) in self.accounts.range(self.first_unauthenticated..) {
            self.first_unauthenticated = id;
            if account.user().is_none() {
                return Some(id);
            }
        }
        None
    }

    /// Returns the newest connection of the user that has the most, so that its established
    /// connections survive.
    fn newest_of_heaviest_user(&self) -> Option<u64> {
        let mut users = BTreeMap::<&str, UserConnections>::new();
        for (&id, account) in &self.accounts {
            // The empty name stands for clients that need no authentication.
            if let Some(user) = account.user()
                && !user.is_empty()
            {
                let connections = users.entry(user).or_default();
                connections.count += 1;
                connections.newest_id = id;
            }
        }
        users.into_values().max().map(|heaviest| heaviest.newest_id)
    }
}

/// The connections of one user. Users are compared by `count` first.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct UserConnections {
    count: usize,
    newest_id: u64,
}

#[cfg(test)]
mod tests {
    use raftkv_memory_budget::Budget;

    use super::*;

    #[test]
    fn unauthenticated_goes_first_then_heaviest_user() {
        let budget = Budget::unlimited();
        let mut open = OpenConnections::default();
        let accounts = [Some("a"), None, Some("a"), None, Some("a"), Some("b")].map(|user| {
            let account = budget.open();
            user.inspect(|user| account.set_user(user));
            open.insert(account.clone());
            account
        });
        for closed in [1, 3, 4, 2] {
            assert!(!accounts[closed].is_evicted() && open.evict_one() && accounts[closed].is_evicted(), "{closed}");
        }
    }

    #[test]
    fn few_newcomers_do_not_replace_each_other() {
        let budget = Budget::unlimited();
        let mut open = OpenConnections::default();
        let accounts = Vec::from_iter((0..100).map(|_| budget.open()));
        accounts[..97].iter().for_each(|account| account.set_user("heavy"));
        accounts.iter().for_each(|account| open.insert(account.clone()));
        assert!(open.evict_one() && accounts[96].is_evicted());
    }
}
