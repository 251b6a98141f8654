//! Chooses the connections to close when memory is short, in this order:
//!
//! 1. Unauthenticated connections, except for a small reserve for probes and logins.
//! 2. Large connections whose client transfers less than the minimum rate.
//! 3. The connections of the user that holds the most memory.
//!
//! In each group, the largest goes first. Small ones go in the order of their size times their idle
//! time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{Account, Budget, SMALL_BYTES_MAX};

/// A client is slow if it takes longer than [`SLOW_TIME`] for this many bytes.
const RATE_BYTES: usize = 64 << 10;
const SLOW_TIME: Duration = Duration::from_secs(1);

/// How long the first allocation in a queue waits before the heaviest user gives way. It is longer
/// than an election, during which requests keep their memory.
pub(super) const STUCK_TIME: Duration = Duration::from_secs(10);

/// How often the first allocation in a queue looks for connections to evict.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Eviction runs each time the total passes a multiple of this fraction of the budget. Evicted
/// connections need a moment to free their memory, so it cannot run for every allocation.
const EVICTION_STEPS: usize = 16;

/// While allocations only wait, unauthenticated connections may keep the budget divided by this.
const UNAUTHENTICATED_DIVISOR: usize = 4;

/// They keep this much even if a user must go. Otherwise idle users could lock out all new clients.
pub(super) const LOGIN_RESERVE_BYTES: usize = 1 << 20;

impl Budget {
    /// Returns the total after an eviction. The rest of the budget is left for small allocations.
    pub(super) fn eviction_target(&self) -> usize {
        self.bytes_max - self.bytes_max / EVICTION_STEPS
    }

    /// Enforces the budget. Call it regularly. If the process is near its memory limit,
    /// `allowed_bytes` is what clients may keep instead.
    pub fn enforce(&self, allowed_bytes: Option<usize>) {
        if allowed_bytes.is_some() || self.now_millis() >= self.next_measurement_millis.load(Relaxed) {
            self.measure_sockets();
        }
        let used_bytes_max = self.bytes_max.saturating_mul(2);
        if self.used_bytes() > used_bytes_max {
            Eviction::new(self, Account::used_bytes).heaviest_users(used_bytes_max, used_bytes_max);
        }
        let pause_bytes = allowed_bytes.unwrap_or(usize::MAX).min(self.bytes_max);
        self.pause_bytes.store(pause_bytes, Relaxed);
        if self.charged_bytes() > self.bytes_max {
            self.evict_excess();
        }
        match allowed_bytes {
            Some(allowed_bytes) => self.shed(allowed_bytes),
            None if self.charged_bytes() < self.bytes_max / 2 => self.evicted_users.lock().clear(),
            None => {}
        }
    }

    fn evict_excess(&self) {
        let (mut eviction, target) = (Eviction::new(self, Account::bytes), self.eviction_target());
        eviction.slow(target);
        eviction.heaviest_users(target, target);
    }

    /// Closes the heaviest connections until their total weight falls by a quarter, or to
    /// `allowed_bytes`. It waits for earlier evictions, which may already free enough.
    ///
    /// A connection weighs the most that it was ever charged, because buffers and tables in the
    /// protocol libraries keep their largest size.
    fn shed(&self, allowed_bytes: usize) {
        let mut eviction = Eviction::new(self, |account| account.0.peak_bytes.load(Relaxed).max(account.used_bytes()));
        if self.charged_bytes() <= eviction.left_bytes + allowed_bytes {
            let target_bytes = allowed_bytes.max(eviction.left_bytes / 4 * 3);
            eviction.heaviest_users(target_bytes, target_bytes);
        }
    }
}

impl Account {
    /// Adds to the account and the total, and evicts connections if that exceeds the budget.
    pub(super) fn add(&self, bytes: usize) {
        let (budget, own) = (self.budget(), self.0.bytes.fetch_add(bytes, Relaxed));
        if own + bytes > self.0.peak_bytes.load(Relaxed) {
            self.0.peak_bytes.fetch_max(own + bytes, Relaxed);
        }
        if own <= SMALL_BYTES_MAX && own + bytes > SMALL_BYTES_MAX {
            self.record_progress();
        }
        let used = budget.used.fetch_add(bytes, SeqCst);
        let steps =
            |used: usize| used.saturating_sub(budget.bytes_max).div_ceil(budget.bytes_max.div_ceil(EVICTION_STEPS));
        if used + bytes > budget.bytes_max && steps(used + bytes) > steps(used) {
            budget.evict_excess();
        }
    }

    /// Evicts connections while an allocation of `bytes` is the first of its user in a queue.
    ///
    /// Completes once its evictions will free enough memory. The allocation must not wait until
    /// these connections close, because a flood would take their memory first.
    pub(super) async fn evict_for(&self, bytes: usize, used_bytes_max: usize) {
        let (budget, mut since) = (self.budget(), Instant::now());
        loop {
            let checked = Instant::now();
            sleep(CHECK_INTERVAL).await;
            // The server itself has stalled, so its clients could not transfer anything.
            if checked.elapsed() > 2 * CHECK_INTERVAL {
                since = Instant::now();
            }
            let (mut eviction, target) = (Eviction::new(budget, Account::bytes), used_bytes_max.saturating_sub(bytes));
            let has_fitted = budget.charged_bytes() + bytes <= budget.eviction_target();
            let open_bytes = eviction.left_bytes;
            eviction.unauthenticated(target);
            if self.user().is_none() {
                continue;
            }
            if since.elapsed() >= SLOW_TIME {
                // All go at once, or each would delay the queue by a second.
                eviction.slow(0);
                eviction.heavier_user(self.user(), bytes);
            }
            if since.elapsed() >= STUCK_TIME && !eviction.is_behind_own_transfers(self.user()) {
                eviction.heaviest_users(target, budget.eviction_target() - bytes);
            }
            if !has_fitted && eviction.left_bytes < open_bytes && eviction.has_room_for(bytes) {
                return;
            }
        }
    }

    /// Records bytes that the connection's socket has sent or received.
    #[inline]
    pub(crate) fn record_transfer(&self, bytes: usize) {
        // Only the connection's task writes this.
        let before = self.0.transferred_bytes.load(Relaxed) % RATE_BYTES;
        self.0.transferred_bytes.store(before + bytes, Relaxed);
        if before + bytes >= RATE_BYTES {
            self.record_progress();
        }
    }

    pub(super) fn begin_transfer(&self) {
        if self.0.transfers.fetch_add(1, Relaxed) == 0 && self.bytes() > SMALL_BYTES_MAX {
            self.record_progress();
        }
    }

    pub(super) fn end_transfer(&self) {
        self.0.transfers.fetch_sub(1, Relaxed);
    }

    fn record_progress(&self) {
        self.0.progress_millis.store(self.budget().now_millis(), Relaxed);
    }

    fn has_large_transfer(&self) -> bool {
        self.bytes() > SMALL_BYTES_MAX && self.0.transfers.load(Relaxed) > 0
    }
}

/// The connections of one user that are still open, the first to evict at the front.
#[derive(Default)]
struct Group {
    accounts: VecDeque<(usize, Account)>,
    bytes: usize,
}

/// One round of evictions.
struct Eviction<'a> {
    budget: &'a Budget,
    /// By user. `None` has the unauthenticated connections.
    groups: BTreeMap<Option<String>, Group>,
    /// The total after the evicted connections have closed.
    left_bytes: usize,
}

impl<'a> Eviction<'a> {
    fn new(budget: &'a Budget, weight: fn(&Account) -> usize) -> Self {
        let open = budget.accounts().into_iter().filter(|account| !account.is_evicted());
        let mut open = Vec::from_iter(open.map(|account| (weight(&account), account)));
        let opened = budget.opened.load(Relaxed);
        open.sort_by_cached_key(|(bytes, account)| {
            let idle = opened.saturating_sub(account.0.last_used.load(Relaxed)) + 1;
            Reverse((*bytes.max(&SMALL_BYTES_MAX), *bytes as u64 * idle))
        });
        let mut eviction = Eviction { budget, groups: BTreeMap::new(), left_bytes: 0 };
        for (bytes, account) in open {
            let group = eviction.groups.entry(account.user().map(str::to_owned)).or_default();
            group.accounts.push_back((bytes, account));
            group.bytes += bytes;
            eviction.left_bytes += bytes;
        }
        eviction
    }

    fn unauthenticated(&mut self, target_bytes: usize) {
        let share = self.budget.bytes_max / UNAUTHENTICATED_DIVISOR;
        while self.left_bytes > target_bytes && self.bytes_of(None) > share {
            self.evict(&None, 0, "has not authenticated");
        }
    }

    fn slow(&mut self, target_bytes: usize) {
        let now_millis = self.budget.now_millis();
        let is_slow = |(_, account): &(usize, Account)| {
            account.has_large_transfer()
                && account.0.progress_millis.load(Relaxed) + SLOW_TIME.as_millis() as u64 <= now_millis
        };
        for user in Vec::from_iter(self.groups.keys().cloned()) {
            while self.left_bytes > target_bytes
                && let Some(position) = self.groups[&user].accounts.iter().position(is_slow)
            {
                self.evict(&user, position, "transfers too slowly");
            }
        }
    }

    /// Makes room for `bytes` of `user`, at the expense of a user that has more. Its transfers go first.
    fn heavier_user(&mut self, user: Option<&str>, bytes: usize) {
        while !self.has_room_for(bytes)
            && let Some((heaviest, group)) = self.heaviest()
            && group.bytes > self.bytes_of(user) + bytes
        {
            let position = group.accounts.iter().position(|(_, account)| account.has_large_transfer()).unwrap_or(0);
            self.evict(&heaviest.clone(), position, "delays a user with less memory");
        }
    }

    fn has_room_for(&self, bytes: usize) -> bool {
        self.left_bytes + bytes <= self.budget.eviction_target()
    }

    fn bytes_of(&self, user: Option<&str>) -> usize {
        self.groups.get(&user.map(str::to_owned)).map_or(0, |group| group.bytes)
    }

    /// Evicts large connections down to one total, and small ones down to another.
    fn heaviest_users(&mut self, large_target_bytes: usize, small_target_bytes: usize) {
        while let Some((user, group)) = self.heaviest()
            && let Some(&(bytes, _)) = group.accounts.front()
            && self.left_bytes > if bytes > SMALL_BYTES_MAX { large_target_bytes } else { small_target_bytes }
        {
            self.evict(&user.clone(), 0, "belongs to the user with the most memory");
        }
    }

    fn heaviest(&self) -> Option<(&Option<String>, &Group)> {
        self.groups.iter().max_by_key(|(_, group)| group.bytes)
    }

    /// Returns whether `user` is the heaviest, and will free memory when its transfers end.
    fn is_behind_own_transfers(&self, user: Option<&str>) -> bool {
        self.heaviest().is_some_and(|(heaviest, group)| {
            heaviest.as_deref() == user && group.accounts.iter().any(|(_, account)| account.has_large_transfer())
        })
    }

    /// Evicts a connection of `user`, unless an unauthenticated one can go instead.
    fn evict(&mut self, user: &Option<String>, position: usize, why: &str) {
        if user.is_some() && self.bytes_of(None) > LOGIN_RESERVE_BYTES {
            return self.evict(&None, 0, "has not authenticated");
        }
        let group = self.groups.get_mut(user).expect("the caller has found it");
        let (bytes, account) = group.accounts.remove(position).expect("the caller has found it");
        account.evict();
        self.budget.evicted_users.lock().insert(user.clone());
        group.bytes -= bytes;
        self.left_bytes -= bytes;
        self.budget.evictions.fetch_add(1, Relaxed);
        // An unauthenticated client can cause evictions at any rate.
        if self.budget.log_throttle.is_due() {
            let (user, budget_bytes) = (user.as_deref(), self.budget.bytes_max);
            warn!(user, bytes, budget_bytes, "clients use too much memory: closing a connection that {why}");
        }
    }
}
