//! Tracks the connections of a port, to choose the one that gives way at the connection limit.
//!
//! This is the budget's order of eviction, with all connections the same size. It has its own index,
//! because a flood must not make each accept sort all connections.

use std::collections::BTreeMap;

use raftkv_budget::Account;

/// Unauthenticated connections may keep this fraction of a full port. New clients would otherwise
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

    /// Closes a connection for a new client, whose user is not known yet. Returns `false` if all
    /// belong to clients that need no authentication.
    pub fn close_one(&mut self) -> bool {
        let oldest = self.oldest_unauthenticated();
        let mut unauthenticated =
            self.accounts.range(self.first_unauthenticated..).filter(|(_, account)| account.user().is_none());
        let are_many = unauthenticated.nth(self.accounts.len() / UNAUTHENTICATED_DIVISOR).is_some();
        let id = if are_many { oldest } else { self.newest_of_heaviest_user().or(oldest) };
        id.and_then(|id| self.accounts.remove(&id)).inspect(Account::evict).is_some()
    }

    fn oldest_unauthenticated(&mut self) -> Option<u64> {
        self.accounts.range(self.first_unauthenticated..).find_map(|(id, account)| {
            self.first_unauthenticated = *id;
            account.user().is_none().then_some(*id)
        })
    }

    /// The newest goes, so that a user with too many clients keeps its established connections.
    fn newest_of_heaviest_user(&self) -> Option<u64> {
        let mut users = BTreeMap::new();
        for (id, account) in
            self.accounts.iter().filter(|(_, account)| account.user().is_some_and(|user| !user.is_empty()))
        {
            let (count, newest) = users.entry(account.user()).or_insert((0, 0));
            (*count, *newest) = (*count + 1, *id);
        }
        users.into_values().max().map(|(_, newest)| newest)
    }
}

#[cfg(test)]
mod tests {
    use raftkv_budget::Budget;

    use super::*;

    #[test]
    fn unauthenticated_goes_first_then_heaviest_user() {
        let (budget, mut open) = (Budget::unlimited(), OpenConnections::default());
        let accounts = [Some("a"), None, Some("a"), None, Some("a"), Some("b")].map(|user| {
            let account = budget.open();
            user.inspect(|user| account.set_user(user));
            open.insert(account.clone());
            account
        });
        for closed in [1, 3, 4, 2] {
            assert!(!accounts[closed].is_evicted() && open.close_one() && accounts[closed].is_evicted(), "{closed}");
        }
    }

    #[test]
    fn few_newcomers_do_not_replace_each_other() {
        let (budget, mut open) = (Budget::unlimited(), OpenConnections::default());
        let accounts = Vec::from_iter((0..100).map(|_| budget.open()));
        accounts[..97].iter().for_each(|account| account.set_user("heavy"));
        accounts.iter().for_each(|account| open.insert(account.clone()));
        assert!(open.close_one() && accounts[96].is_evicted());
    }
}
