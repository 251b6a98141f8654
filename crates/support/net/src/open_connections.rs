//! Tracks the connections of a port, to choose the one to evict at the connection limit.
//!
//! If more than 1/16 of the connections are unauthenticated, the oldest of those is evicted.
//! Otherwise, the user with the most connections loses one: the newest from the IP address where
//! that user has the most connections. This module has its own index, so that an accept during a
//! flood need not sort all connections.

use std::collections::BTreeMap;
use std::net::IpAddr;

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
    pub fn count(&self) -> usize {
        self.accounts.len()
    }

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
        self.evict(id);
        true
    }

    /// Evicts the oldest connection of the IP address with the most connections, whatever its user.
    pub fn evict_oldest_of_heaviest_address(&mut self) {
        if let Some(id) = heaviest_group(self.accounts.values(), ip).first().map(|account| account.id()) {
            self.evict(id);
        }
    }

    pub fn evict_all(&mut self) {
        std::mem::take(&mut self.accounts).values().for_each(Account::evict);
    }

    fn evict(&mut self, id: u64) {
        self.accounts.remove(&id).expect("the victim is an open connection").evict();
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

    /// Returns a connection of the user with the most connections.
    ///
    /// It comes from the IP address where that user has the most connections. It is the newest one
    /// there, so that established connections survive.
    fn newest_of_heaviest_user(&self) -> Option<u64> {
        // The empty name stands for clients that need no authentication.
        let named = self.accounts.values().filter(|account| account.user().is_some_and(|user| !user.is_empty()));
        let of_user = heaviest_group(named, Account::user);
        heaviest_group(of_user, ip).last().map(|account| account.id())
    }
}

fn ip(account: &Account) -> Option<IpAddr> {
    account.address().map(|address| address.ip())
}

/// Returns the largest group of accounts with the same key, in their order. Of equally large
/// groups, it returns the one with the newest account.
fn heaviest_group<'a, K: Ord>(
    accounts: impl IntoIterator<Item = &'a Account>,
    key: impl Fn(&'a Account) -> K,
) -> Vec<&'a Account> {
    let mut groups = BTreeMap::<K, Vec<&Account>>::new();
    for account in accounts {
        groups.entry(key(account)).or_default().push(account);
    }
    groups.into_values().max_by_key(|group| (group.len(), group.last().map(|account| account.id()))).unwrap_or_default()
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

    #[test]
    fn heaviest_address_of_a_user_loses() {
        let budget = Budget::unlimited();
        let mut open = OpenConnections::default();
        let accounts = [1, 2, 2, 2, 2, 1].map(|host| {
            let account = budget.open();
            account.set_user("root");
            account.set_address(([10, 0, 0, host], 4000).into());
            open.insert(account.clone());
            account
        });
        assert!(open.evict_one());
        open.evict_oldest_of_heaviest_address();
        assert_eq!(accounts.map(|account| account.is_evicted()), [false, true, false, false, true, false]);
    }
}
