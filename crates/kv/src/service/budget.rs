//! Limits the memory of connections, requests, responses and watchers.
//!
//! Each connection has an [`Account`], and everything that the member holds for it has a [`Charge`].
//! Four rules keep the total within the [`Budget`]:
//!
//! 1. A large allocation waits while it would take the total above three quarters of the budget. A
//!    small one never waits, so the last quarter serves small requests and probes.
//! 2. If one has waited for a second, the largest connections that have held their memory for that
//!    long are evicted.
//! 3. If the total exceeds the budget anyway, the largest connections are evicted immediately. Small
//!    ones go in the order of their size times their idle time.
//! 4. When memory is short, connections that have not authenticated are evicted first and without a
//!    wait, until they hold only a quarter of the budget.
//!
//! Redis evicts clients in a similar way, with `maxmemory-clients`.

use std::cmp::Reverse;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use raftkv_log::Rejection;
use raftkv_net::LogThrottle;
use raftkv_net::blocking;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{Entry, Error};

/// An allocation or a connection up to this size is small.
pub const SMALL_BYTES_MAX: usize = 128 << 10;

/// How long a request may wait for memory, or for a permit for long work.
pub(super) const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long connections may hold memory that another one waits for.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Eviction runs each time the total passes a multiple of this fraction of the budget. Evicted
/// connections need a moment to free their memory, so it cannot run for every allocation.
const EVICTION_STEPS: usize = 16;

/// When memory is short, unauthenticated connections may keep the budget divided by this.
const UNAUTHENTICATED_DIVISOR: usize = 4;

/// The memory limit that all client connections share.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    used: AtomicUsize,
    accounts: Mutex<Vec<Weak<Usage>>>,
    /// Counts the opened accounts. It orders them by their last use.
    opened: AtomicU64,
    evictions: AtomicU64,
    created: Instant,
    log_throttle: LogThrottle,
    /// Allocations wait here in order. Only the first one listens to `released`.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

impl Budget {
    /// Returns a budget of `bytes_max` for all clients together.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Budget {
            bytes_max,
            used: AtomicUsize::new(0),
            accounts: Mutex::default(),
            opened: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            created: Instant::now(),
            log_throttle: LogThrottle::default(),
            queue: tokio::sync::Mutex::default(),
            released: Notify::new(),
        })
    }

    /// Opens the account of a client that needs no authentication.
    pub fn open(self: &Arc<Self>) -> Account {
        self.open_with(Arc::new(true.into()))
    }

    /// Opens the account of a connection. The first authorized request sets `is_authenticated`.
    pub fn open_with(self: &Arc<Self>, is_authenticated: Arc<AtomicBool>) -> Account {
        let usage = Arc::new(Usage {
            budget: self.clone(),
            bytes: AtomicUsize::new(0),
            last_used: AtomicU64::new(self.opened.fetch_add(1, Relaxed) + 1),
            large_since_millis: AtomicU64::new(0),
            is_authenticated,
            is_evicted: AtomicBool::new(false),
            connection: AtomicWaker::new(),
            long_work_lock: tokio::sync::Mutex::default(),
        });
        let mut accounts = self.accounts.lock();
        if accounts.len() == accounts.capacity() {
            accounts.retain(|account| account.strong_count() > 0);
            let len = accounts.len();
            accounts.reserve(len);
        }
        accounts.push(Arc::downgrade(&usage));
        Account(usage)
    }

    /// Returns the size of the budget.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns the sum of all charges.
    pub fn used_bytes(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the number of connections that were evicted so far.
    pub fn evictions(&self) -> u64 {
        self.evictions.load(Relaxed)
    }

    /// Returns the total up to which large allocations are granted.
    pub fn large_bytes_max(&self) -> usize {
        self.bytes_max / 4 * 3
    }

    fn now_millis(&self) -> u64 {
        self.created.elapsed().as_millis() as u64
    }

    /// Evicts connections until the total will be at most `target_bytes`. Those that became large
    /// within `grace` are expected to free their memory by themselves.
    ///
    /// Stalled large ones are evicted down to half of the budget, because more allocations may follow.
    fn evict(&self, target_bytes: usize, grace: Duration) {
        self.evict_unauthenticated(target_bytes);
        let now_millis = self.now_millis();
        let is_recent = |usage: &Usage| {
            usage.bytes.load(Relaxed) > SMALL_BYTES_MAX
                && usage.large_since_millis.load(Relaxed) + grace.as_millis() as u64 > now_millis
                && !grace.is_zero()
        };
        self.evict_while(
            |usage| !is_recent(usage),
            |bytes, left| {
                left > target_bytes || bytes > SMALL_BYTES_MAX && !grace.is_zero() && left > self.bytes_max / 2
            },
        );
    }

    /// Like [`Budget::evict`], for the unauthenticated connections above their share.
    fn evict_unauthenticated(&self, target_bytes: usize) {
        let mut excess = self.used_bytes().saturating_sub(target_bytes);
        self.evict_while(
            |usage| !usage.is_authenticated.load(Relaxed),
            |bytes, left| {
                let is_needed = excess > 0;
                excess = excess.saturating_sub(bytes);
                is_needed && left > self.bytes_max / UNAUTHENTICATED_DIVISOR
            },
        );
    }

    /// Evicts candidates in the order of rule 3. `continues` gets the size of the next one, and the total
    /// of all that are left.
    fn evict_while(&self, is_candidate: impl Fn(&Usage) -> bool, mut continues: impl FnMut(usize, usize) -> bool) {
        let accounts = self.accounts.lock();
        let staying = accounts.iter().filter_map(Weak::upgrade);
        let staying = staying.filter(|usage| !usage.is_evicted.load(Relaxed) && is_candidate(usage));
        let mut staying: Vec<_> =
            staying.map(|usage| (usage.bytes.load(Relaxed), usage.last_used.load(Relaxed), usage)).collect();
        let opened = self.opened.load(Relaxed);
        staying.sort_by_key(|(bytes, last_used, _)| {
            let idle = opened.saturating_sub(*last_used) + 1;
            Reverse((*bytes.max(&SMALL_BYTES_MAX), *bytes as u64 * idle))
        });
        let (mut left, mut connections) = (staying.iter().map(|(bytes, ..)| bytes).sum::<usize>(), 0);
        for (bytes, _, usage) in &staying {
            if !continues(*bytes, left) {
                break;
            }
            usage.is_evicted.store(true, Release);
            usage.connection.wake();
            (left, connections) = (left - bytes, connections + 1);
        }
        self.evictions.fetch_add(connections, Relaxed);
        // One warning per second, because an unauthenticated client can cause evictions at any
        // rate.
        if connections > 0 && self.log_throttle.is_due() {
            let (largest_bytes, budget_bytes) = (staying[0].0, self.bytes_max);
            warn!(
                connections,
                largest_bytes, budget_bytes, "clients use too much memory: closing the largest connections"
            );
        }
    }
}

/// The memory of one connection. Clones share it.
#[derive(Debug, Clone)]
pub struct Account(Arc<Usage>);

#[derive(Debug)]
struct Usage {
    budget: Arc<Budget>,
    bytes: AtomicUsize,
    /// [`Budget::opened`] at the last request.
    last_used: AtomicU64,
    /// When `bytes` last rose above [`SMALL_BYTES_MAX`].
    large_since_millis: AtomicU64,
    is_authenticated: Arc<AtomicBool>,
    is_evicted: AtomicBool,
    connection: AtomicWaker,
    /// Held during long work, so that a connection has only one place in the queue for it.
    long_work_lock: tokio::sync::Mutex<()>,
}

impl Account {
    /// Returns the budget that this account draws from.
    pub fn budget(&self) -> &Budget {
        &self.0.budget
    }

    /// Returns the sum of this account's charges.
    pub fn bytes(&self) -> usize {
        self.0.bytes.load(Relaxed)
    }

    /// Records memory without waiting. This may evict any connection, including this one.
    #[inline]
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), bytes: 0 };
        charge.resize(bytes);
        charge
    }

    /// Waits until `bytes` may be allocated. It fails like [`Charge::grow`].
    pub async fn reserve(&self, bytes: usize) -> Result<Charge, Error> {
        let mut charge = self.charge(0);
        charge.grow(bytes).await.map(|()| charge)
    }

    /// Returns whether `bytes` may be allocated without waiting.
    pub fn has_space(&self, bytes: usize) -> bool {
        bytes <= SMALL_BYTES_MAX || self.budget().used_bytes() + bytes <= self.budget().large_bytes_max()
    }

    /// Returns whether the connection must close, because the budget is short.
    pub fn is_evicted(&self) -> bool {
        self.0.is_evicted.load(Acquire)
    }

    /// Runs the connection's task. Returns `None` on eviction, and the caller must then close the
    /// connection. Only one task per account may call this.
    pub async fn until_evicted<F: Future>(&self, mut connection: Pin<&mut F>) -> Option<F::Output> {
        poll_fn(|cx| {
            self.0.connection.register(cx.waker());
            if self.is_evicted() { Poll::Ready(None) } else { connection.as_mut().poll(cx).map(Some) }
        })
        .await
    }

    /// Charges `bytes` once the total is at most `used_bytes_max`.
    async fn wait_in_queue(self, bytes: usize, used_bytes_max: usize) -> Charge {
        let budget = self.budget();
        let _first = budget.queue.lock().await;
        budget.evict_unauthenticated(used_bytes_max);
        let mut stalled_at = Instant::now() + STALL_TIMEOUT;
        while budget.used_bytes() > used_bytes_max {
            if timeout_at(stalled_at, budget.released.notified()).await.is_err() {
                budget.evict(used_bytes_max, STALL_TIMEOUT);
                stalled_at += STALL_TIMEOUT;
            }
        }
        self.charge(bytes)
    }

    /// Records that the connection's client may make requests.
    pub(super) fn set_authenticated(&self) {
        self.0.is_authenticated.store(true, Relaxed);
    }

    /// Records a request.
    pub(super) fn touch(&self) {
        self.0.last_used.store(self.budget().opened.load(Relaxed), Relaxed);
    }

    /// Waits until this connection's earlier long work has ended.
    pub(super) async fn lock_long_work(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.long_work_lock.lock().await
    }
}

/// Memory that counts toward an account until the charge is dropped.
#[derive(Debug)]
#[must_use = "dropping a charge releases it"]
pub struct Charge {
    account: Account,
    bytes: usize,
}

impl Charge {
    /// Returns the current size of the charge.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the size without waiting. This may evict any connection, including this one.
    #[inline]
    pub fn resize(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.change_size(bytes);
        }
    }

    fn change_size(&mut self, bytes: usize) {
        let (usage, old) = (&*self.account.0, std::mem::replace(&mut self.bytes, bytes));
        let budget = &*usage.budget;
        if bytes < old {
            usage.bytes.fetch_sub(old - bytes, Relaxed);
            budget.used.fetch_sub(old - bytes, Relaxed);
            if old > SMALL_BYTES_MAX || budget.used_bytes() > budget.bytes_max / 2 {
                budget.released.notify_one();
            }
        } else {
            let (more, step) = (bytes - old, budget.bytes_max.div_ceil(EVICTION_STEPS));
            let own = usage.bytes.fetch_add(more, Relaxed);
            if own <= SMALL_BYTES_MAX && own + more > SMALL_BYTES_MAX {
                usage.large_since_millis.store(budget.now_millis(), Relaxed);
            }
            let used = budget.used.fetch_add(more, Relaxed);
            let steps = |bytes: usize| bytes.saturating_sub(budget.bytes_max).div_ceil(step);
            if used + more > budget.bytes_max && steps(used + more) > steps(used) {
                budget.evict(budget.bytes_max - step, Duration::ZERO);
            }
        }
    }

    /// Waits until the size may be raised to `bytes`.
    ///
    /// Fails with [`Error::OverBudget`] if the budget is too small for it, and with
    /// [`Rejection::Busy`] after 10 s.
    pub async fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        if !self.try_grow(bytes) {
            // Boxed, so that this rare branch does not enlarge every request's future.
            let waited = Box::pin(timeout(QUEUE_TIMEOUT, self.grow_without_timeout(bytes))).await;
            return waited.unwrap_or(Err(Error::NotApplied(Rejection::Busy)));
        }
        Ok(())
    }

    /// Like [`Charge::grow`] without a timeout, for streams.
    pub async fn grow_without_timeout(&mut self, bytes: usize) -> Result<(), Error> {
        if self.try_grow(bytes) {
            return Ok(());
        }
        let max = self.account.budget().large_bytes_max();
        let others_bytes_max = max.checked_sub(bytes).ok_or(Error::OverBudget { max })?;
        // A response stream is not polled while its client does not read. Without a task, it could
        // block the queue.
        let waiting = self.account.clone().wait_in_queue(bytes - self.bytes, others_bytes_max + self.bytes);
        let mut more = blocking::finished(AbortOnDropHandle::new(tokio::spawn(waiting))).await;
        self.bytes += std::mem::take(&mut more.bytes);
        Ok(())
    }

    /// Raises the size to at least `bytes` if that needs no wait.
    #[inline]
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let budget = self.account.budget();
        let fits = bytes <= self.bytes.max(SMALL_BYTES_MAX)
            || budget.used_bytes() + (bytes - self.bytes) <= budget.large_bytes_max();
        if fits {
            self.resize(bytes.max(self.bytes));
        }
        fits
    }

    /// Keeps the charge until the last clone of `bytes` is dropped, typically by the socket writer.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Charged { bytes, _charge: self })
    }

    /// Keeps a large charge until a front end has encoded and dropped the result that `entry` is part of.
    pub(super) fn attach_to_result(self, entry: Option<&mut Entry>) {
        if let Some(entry) = entry.filter(|_| self.bytes > SMALL_BYTES_MAX) {
            entry.key = self.attach(std::mem::take(&mut entry.key));
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Holds memory like a connection whose client does not read.
    fn stalled(budget: &Arc<Budget>, bytes: usize) -> Account {
        stall(budget.open(), bytes)
    }

    fn stall(account: Account, bytes: usize) -> Account {
        let charge = account.charge(bytes);
        tokio::spawn(async move { charge.account.until_evicted(pin!(pending::<()>())).await.map(|()| charge.bytes()) });
        account
    }

    #[tokio::test(start_paused = true)]
    async fn large_request_waits_and_small_one_does_not() {
        let budget = Budget::new(16 * MIB);
        let (upload, other) = (budget.open().reserve(12 * MIB).await.unwrap(), budget.open());
        let mut large = pin!(other.reserve(MIB));
        assert!(timeout(STALL_TIMEOUT / 2, &mut large).await.is_err());
        assert!(other.charge(0).try_grow(SMALL_BYTES_MAX));
        drop(upload);
        assert_eq!((large.await.unwrap().bytes(), budget.evictions()), (MIB, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_connections_are_evicted_largest_first() {
        let budget = Budget::new(16 * MIB);
        let accounts = [2, 7, 3].map(|size| stalled(&budget, size * MIB));
        let began = Instant::now();
        let _charge = budget.open().reserve(MIB).await.unwrap();
        assert_eq!(
            (accounts.map(|account| account.is_evicted()), began.elapsed()),
            ([false, true, false], STALL_TIMEOUT)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn large_request_evicts_no_more_idle_connections_than_it_needs() {
        let budget = Budget::new(16 * MIB);
        let _idle = [(); 192].map(|()| stalled(&budget, 64 << 10));
        let _charge = budget.open().reserve(MIB).await.unwrap();
        assert_eq!(budget.evictions(), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn many_small_charges_evict_their_owner() {
        let budget = Budget::new(16 * MIB);
        let (innocent, hostile) = (stalled(&budget, MIB), budget.open());
        let _charges: Vec<_> = std::iter::from_fn(|| (!hostile.is_evicted()).then(|| hostile.charge(1000))).collect();
        assert!(!innocent.is_evicted() && budget.used_bytes() <= 16 * MIB + 1000, "{}", budget.used_bytes());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_make_way_for_active_ones() {
        let budget = Budget::new(16 * MIB);
        let (active, idle) = (stalled(&budget, 32 << 10), stalled(&budget, 16 << 10));
        for _ in 0..5000 {
            stalled(&budget, 16 << 10);
            active.touch();
            tokio::task::yield_now().await;
        }
        assert!(idle.is_evicted() && !active.is_evicted() && budget.used_bytes() <= 17 * MIB);
    }

    /// The watcher is larger than each handshake, and has been idle for longer.
    #[tokio::test(start_paused = true)]
    async fn flood_of_handshakes_disturbs_no_user() {
        let (budget, began) = (Budget::new(16 * MIB), Instant::now());
        let watcher = stalled(&budget, 100 << 10);
        for _ in 0..5000 {
            stall(budget.open_with(Arc::default()), 48 << 10);
            tokio::task::yield_now().await;
        }
        let _upload = budget.open().reserve(4 * MIB).await.unwrap();
        assert_eq!((watcher.is_evicted(), began.elapsed()), (false, Duration::ZERO));
    }

    #[tokio::test]
    async fn request_larger_than_the_budget_is_rejected() {
        let rejected = Budget::new(16 * MIB).open().reserve(13 * MIB).await;
        assert_eq!(rejected.unwrap_err(), Error::OverBudget { max: 12 * MIB });
    }
}
