//! Limits the memory of connections, requests, responses and watchers.
//!
//! Each connection has an [`Account`], and everything that the server holds for it has a
//! [`Charge`]. The total stays within the [`Budget`] by backpressure first, and by eviction last:
//!
//! - Backpressure: the server stops reading an unauthenticated connection once it holds 1 MiB.
//!   While the budget is exceeded, the server also stops reading from each user whose connections
//!   were evicted.
//! - `charge.rs`: a large allocation or a reservation waits in a queue until it fits.
//! - `eviction.rs`: the server closes connections if a queue is stuck or the budget is exceeded.
//! - `order.rs`: the order in which connections are evicted.
//!
//! The accounts also count requests and bytes, which `clients.rs` adds up for each client.
//!
//! Charges are estimates. So [`Budget::enforce`] also evicts connections if measurements show that
//! memory is short.
//!
//! `docs/design/limits.md` explains the rules.

// Skip this crate on Windows. Its compile errors would bury the explanation from the
// `compile_error!` in crates/support/tls/src/lib.rs.
#![cfg(unix)]

mod cache;
mod charge;
mod clients;
mod eviction;
mod fair_semaphore;
mod order;
pub mod socket_buffers;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use raftkv_base::{LogThrottle, Preemptible};
use tokio::time::Instant;

pub use self::cache::Cache;
use self::charge::AllocationQueue;
pub use self::charge::{Charge, OverBudget, UNRESERVED_BYTES_MAX};
pub use self::clients::{ClientActivity, ClientId};
use self::clients::{ClientTable, ConnectionCounters};
pub use self::fair_semaphore::FairSemaphore;
use self::socket_buffers::SocketBuffers;

/// An allocation or a connection up to this size is *small*. A small allocation waits only if it is
/// a reservation (see `charge.rs`).
pub const SMALL_BYTES_MAX: usize = 128 << 10;

/// The memory limit of a connection before login. It fits the 100 concurrent streams that RFC 9113
/// §6.5.2 recommends, so a client can send its first requests while it logs in.
const UNAUTHENTICATED_SHARE_BYTES: usize = 1 << 20;

/// A connection without a watcher is idle this long after its last request.
const IDLE_MILLIS: u64 = 10_000;

/// How many sockets are measured per millisecond, on average. Each takes a system call. The limit
/// does not apply while the socket buffers exceed half of the budget, or while memory is short.
const SOCKETS_PER_MILLI: u64 = 20;

/// The memory limit that the connections of one or more ports share.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    /// The sum of all charges, which `charged_bytes` returns. `used_bytes` adds the sockets to it.
    charged: Preemptible<AtomicUsize>,
    /// The part of `charged` that is in caches, which no eviction frees.
    cache_bytes: AtomicUsize,
    /// The memory of all sockets at the last measurement.
    socket_bytes: AtomicUsize,
    /// The bytes written to sockets, or found in newly accepted ones, since the last measurement.
    unmeasured_bytes: AtomicUsize,
    next_measurement_millis: AtomicU64,
    /// The time of the last [`Budget::enforce`]. A request uses this as the current time, to avoid
    /// reading the clock.
    enforced_millis: AtomicU64,
    /// While `charged` is above this, the server stops reading from the connections of
    /// `evicted_users`. An evicted connection frees its memory only after all its tasks have run,
    /// and a flood of requests would allocate faster than that.
    pause_bytes: AtomicUsize,
    /// The users that have had a connection evicted. `None` stands for all unauthenticated clients.
    evicted_users: Mutex<BTreeSet<Option<String>>>,
    /// A request may wait for the memory of its response, so the two have separate queues.
    requests: AllocationQueue,
    responses: AllocationQueue,
    accounts: Mutex<Vec<Weak<AccountUsage>>>,
    clients: Mutex<ClientTable>,
    /// Counts the opened accounts.
    opened: AtomicU64,
    evictions: AtomicU64,
    created: Instant,
    log_throttle: LogThrottle,
}

impl Budget {
    /// Returns a budget of `bytes_max` for all clients together.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Budget {
            bytes_max,
            charged: Preemptible::default(),
            cache_bytes: AtomicUsize::new(0),
            socket_bytes: AtomicUsize::new(0),
            unmeasured_bytes: AtomicUsize::new(0),
            enforced_millis: AtomicU64::new(0),
            next_measurement_millis: AtomicU64::new(0),
            pause_bytes: AtomicUsize::new(usize::MAX),
            evicted_users: Mutex::default(),
            // Large requests wait once a quarter of the budget is in use, and large responses at
            // three quarters. So the requests leave memory for their responses.
            requests: AllocationQueue::new(bytes_max / 4),
            responses: AllocationQueue::new(bytes_max / 4 * 3),
            accounts: Mutex::default(),
            clients: Mutex::new(ClientTable::new()),
            opened: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            created: Instant::now(),
            log_throttle: LogThrottle::default(),
        })
    }

    /// Returns a budget that only counts, for connections that have other limits.
    pub fn unlimited() -> Arc<Self> {
        Budget::new(usize::MAX)
    }

    /// Opens the account of a connection whose client has not authenticated yet.
    pub fn open(self: &Arc<Self>) -> Account {
        let id = self.opened.fetch_add(1, Relaxed) + 1;
        let usage = Arc::new(AccountUsage {
            budget: self.clone(),
            id,
            user: OnceLock::new(),
            address: OnceLock::new(),
            counters: ConnectionCounters::default(),
            bytes: AtomicUsize::new(0),
            socket_buffers: SocketBuffers::default(),
            socket_bytes: AtomicUsize::new(0),
            touch_millis: AtomicU64::new(self.now_millis()),
            is_watcher: AtomicBool::new(false),
            transfers: AtomicUsize::new(0),
            transferred_bytes: AtomicUsize::new(0),
            progress_millis: AtomicU64::new(0),
            is_write_blocked: AtomicBool::new(false),
            is_evicted: Preemptible::default(),
            connection: Preemptible::default(),
        });
        let mut accounts = self.accounts.lock();
        // Remove closed accounts only when the list is full, which takes amortized constant time.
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

    /// Returns the memory of all clients: their charges, and the buffers of their sockets.
    pub fn used_bytes(&self) -> usize {
        self.charged_bytes() + self.socket_bytes()
    }

    /// Returns the part of [`Budget::used_bytes`] that is in the kernel.
    pub fn socket_bytes(&self) -> usize {
        self.socket_bytes.load(Relaxed)
    }

    fn charged_bytes(&self) -> usize {
        self.charged.load(Relaxed)
    }

    /// Returns the number of connections that were evicted so far.
    pub fn evictions(&self) -> u64 {
        self.evictions.load(Relaxed)
    }

    /// Returns the size of the largest allocation that a queue can grant.
    pub fn large_bytes_max(&self) -> usize {
        self.responses.used_bytes_max
    }

    /// Subtracts from the total, and wakes the allocations that wait.
    fn release(&self, bytes: usize) {
        self.charged.fetch_sub(bytes, SeqCst);
        self.requests.wake();
        self.responses.wake();
    }

    fn accounts(&self) -> Vec<Account> {
        self.accounts.lock().iter().filter_map(Weak::upgrade).map(Account).collect()
    }

    fn measure_sockets(&self) {
        self.unmeasured_bytes.store(0, Relaxed);
        let accounts = self.accounts();
        let mut total_bytes = 0;
        for Account(usage) in &accounts {
            let sizes = usage.socket_buffers.sizes();
            let bytes = sizes.receive_bytes + sizes.send_bytes;
            usage.socket_bytes.store(bytes, Relaxed);
            total_bytes += bytes;
        }
        self.socket_bytes.store(total_bytes, Relaxed);
        self.next_measurement_millis.store(self.now_millis() + accounts.len() as u64 / SOCKETS_PER_MILLI, Relaxed);
    }

    fn now_millis(&self) -> u64 {
        self.created.elapsed().as_millis() as u64
    }
}

/// The memory of one connection. Clones share it.
#[derive(Debug, Clone)]
pub struct Account(Arc<AccountUsage>);

#[derive(Debug)]
struct AccountUsage {
    budget: Arc<Budget>,
    id: u64,
    user: OnceLock<Box<str>>,
    address: OnceLock<SocketAddr>,
    counters: ConnectionCounters,
    bytes: AtomicUsize,
    socket_buffers: SocketBuffers,
    /// The size of the socket buffers at the last measurement.
    socket_bytes: AtomicUsize,
    /// [`Budget::enforced_millis`] at the last request.
    touch_millis: AtomicU64,
    is_watcher: AtomicBool,
    /// The number of charges that wait for the client to send or to read.
    transfers: AtomicUsize,
    /// The bytes transferred toward the next update of `progress_millis`. The count wraps around
    /// after each update.
    transferred_bytes: AtomicUsize,
    /// When the client last kept up with the minimum rate, or began to be measured.
    progress_millis: AtomicU64,
    is_write_blocked: AtomicBool,
    is_evicted: Preemptible<AtomicBool>,
    /// Wakes the connection's task when it is evicted.
    connection: Preemptible<AtomicWaker>,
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

    /// Returns the charges plus the buffers of the socket.
    fn used_bytes(&self) -> usize {
        self.bytes() + self.0.socket_bytes.load(Relaxed)
    }

    /// Returns the kernel buffers of the connection's socket.
    pub fn socket_buffers(&self) -> &SocketBuffers {
        &self.0.socket_buffers
    }

    /// Returns the user that the connection counts toward, or `None` before it has authenticated.
    pub fn user(&self) -> Option<&str> {
        self.0.user.get().map(|user| &**user)
    }

    /// Records that the client has authenticated. A later login does not change the user. The
    /// name is empty for a client that needs no authentication.
    #[inline]
    pub fn set_user(&self, user: &str) {
        if **self.0.user.get_or_init(|| user.into()) != *user {
            self.0.counters.has_several_users.store(true, Relaxed);
        }
    }

    /// Returns how much memory a burst of requests may take. It is 0 before login, so that an
    /// unauthenticated flood cannot put many tasks ahead of the requests of users.
    pub fn room_bytes(&self) -> usize {
        self.user().map_or(0, |_| self.budget().bytes_max.saturating_sub(self.budget().charged_bytes()))
    }

    /// Returns whether the connection must not be read at the moment.
    pub fn is_paused(&self) -> bool {
        let is_exceeded = self.budget().charged_bytes() > self.budget().pause_bytes.load(Relaxed);
        let is_flooding = is_exceeded && self.budget().evicted_users.lock().contains(&self.user().map(str::to_owned));
        let exceeds_share = self.user().is_none() && self.bytes() >= UNAUTHENTICATED_SHARE_BYTES;
        is_flooding || exceeds_share
    }

    /// Records a request, so that the connection does not count as idle.
    #[inline]
    pub fn touch(&self) {
        self.0.touch_millis.store(self.budget().enforced_millis.load(Relaxed), Relaxed);
    }

    /// Returns whether the client has not logged in, or is silent and has no watcher.
    fn is_idle(&self) -> bool {
        let is_silent = self.0.touch_millis.load(Relaxed) + IDLE_MILLIS <= self.budget().enforced_millis.load(Relaxed);
        self.user().is_none() || (is_silent && !self.0.is_watcher.load(Relaxed))
    }

    /// Returns whether the connection must close, because memory or connections are short.
    pub fn is_evicted(&self) -> bool {
        self.0.is_evicted.load(Acquire)
    }

    /// Returns the account's ID. IDs increase in the order of arrival.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Closes the connection with a TCP reset. A client could mistake EOF for the end of a
    /// response.
    pub fn evict(&self) {
        self.0.socket_buffers.discard();
        self.0.is_evicted.store(true, Release);
        self.0.connection.wake();
    }

    /// Runs the connection's task until it ends or is evicted. Only one task may call this.
    pub async fn until_evicted(&self, mut connection: Pin<&mut impl Future<Output = ()>>) {
        poll_fn(|cx| {
            self.0.connection.register(cx.waker());
            if self.is_evicted() { Poll::Ready(()) } else { connection.as_mut().poll(cx) }
        })
        .await;
    }
}
