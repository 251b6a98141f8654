//! A semaphore that is fair between users, and between the connections of each user.
//!
//! A request passes three FIFO queues: its connection's, its user's, and the semaphore's. Only the
//! head of a queue enters the next. So each user has at most one request waiting at the semaphore.

use std::sync::Arc;

use raftkv_base::KeyedLocks;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

use super::Account;

/// Grants permits in round-robin order, however many requests each client has sent.
#[derive(Debug)]
pub struct FairSemaphore {
    permits: Arc<Semaphore>,
    turns: Turns,
}

/// Lets one request of each user proceed at a time. The connections of a user take turns.
#[derive(Debug, Default)]
pub(super) struct Turns(KeyedLocks<Waiter>);

#[derive(Debug, PartialEq, Eq, Hash)]
enum Waiter {
    Connection(u64),
    User(Option<String>),
}

impl FairSemaphore {
    /// Returns a semaphore with this number of permits.
    pub fn new(permits: usize) -> Self {
        FairSemaphore { permits: Arc::new(Semaphore::new(permits)), turns: Turns::default() }
    }

    /// Waits for a permit for a request on the connection of `account`.
    pub async fn acquire(&self, account: &Account) -> OwnedSemaphorePermit {
        let _turn = self.turns.wait(account).await;
        self.permits.clone().acquire_owned().await.expect("the semaphore is never closed")
    }
}

impl Turns {
    /// Waits for a turn, which lasts until the result is dropped.
    pub async fn wait(&self, account: &Account) -> [OwnedMutexGuard<()>; 2] {
        let connection = self.0.of(Waiter::Connection(account.id())).lock_owned().await;
        let user = self.0.of(Waiter::User(account.user().map(str::to_owned))).lock_owned().await;
        [user, connection]
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use parking_lot::Mutex;
    use tokio::task::yield_now;

    use super::*;
    use crate::Budget;

    /// The user `a` has two connections, and `b` sends its request last.
    #[tokio::test]
    async fn users_and_connections_take_turns() {
        let budget = Budget::unlimited();
        let semaphore = FairSemaphore::new(1);
        let order = Mutex::new(String::new());
        let accounts = ["a", "a", "b"].map(|user| (budget.open(), user));
        accounts.iter().for_each(|(account, user)| account.set_user(user));
        let request = async |connection: usize| {
            let _permit = semaphore.acquire(&accounts[connection].0).await;
            *order.lock() += &connection.to_string();
            yield_now().await;
        };
        join_all([0, 0, 0, 0, 0, 1, 2].map(request)).await;
        assert_eq!(*order.lock(), "0021000");
    }
}
