//! Decides when connections are evicted, and how many. `order.rs` decides which.
//!
//! To *evict* a connection is to close it in order to free its memory. There are three triggers:
//!
//! - A charge takes the total above the budget ([`Account::add`]).
//! - A measurement shows that the sockets or the process use too much ([`Budget::enforce`]).
//! - An allocation has waited too long in its queue ([`Account::evict_for`]).
//!
//! The limits, for a budget of 64 MiB:
//!
//! - `bytes_max`, 64 MiB: eviction starts when the charges exceed it.
//! - `eviction_target`, 60 MiB: eviction brings the charges down to it.
//! - `connections_target`: the same 60 MiB minus the caches, which no eviction frees.
//! - `with_sockets_bytes_max`, 128 MiB: the limit for charges and kernel socket buffers together.
//! - The thresholds of the queues, 16 MiB for requests and 48 MiB for responses. They cause no
//!   eviction. Above a threshold, large allocations take turns to exceed it. Each such turn is an
//!   *overdraft* (see `charge.rs`).

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::order::{EvictionOrder, EvictionReason};
use super::{Account, Budget, SMALL_BYTES_MAX};

/// Defines the minimum transfer rate. A client is slow if it takes longer than [`SLOW_TIME`] to
/// send or read this many bytes.
const RATE_BYTES: usize = 64 << 10;
const SLOW_TIME: Duration = Duration::from_secs(1);

/// How long the first allocation in a queue waits before the user with the most memory loses a
/// connection. It is longer than an election, during which requests keep their memory.
pub(super) const STUCK_TIME: Duration = Duration::from_secs(10);

/// How often the first allocation in a queue looks for connections to evict.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Eviction runs each time the charges exceed the budget by another 1/16 of it. Evicted connections
/// need a moment to free their memory, so eviction cannot run for every allocation.
const EVICTION_STEPS: usize = 16;

/// The sockets are measured once they may have grown by 1/8 of the budget.
const UNMEASURED_DIVISOR: usize = 8;

/// Charges and sockets together may take this multiple of the budget.
const WITH_SOCKETS_FACTOR: usize = 2;

impl Budget {
    /// Returns the total after an eviction. The rest of the budget is left for small allocations.
    pub(super) fn eviction_target(&self) -> usize {
        self.bytes_max - self.bytes_max / EVICTION_STEPS
    }

    /// Returns the part of the eviction target that the caches leave to the connections.
    fn connections_target(&self) -> usize {
        self.eviction_target().saturating_sub(self.cache_bytes.load(Relaxed))
    }

    /// Measures the sockets and enforces the budget. Call it regularly. If memory is short,
    /// `allowed_bytes` is what the connections may keep, including their sockets.
    pub fn enforce(&self, allowed_bytes: Option<usize>) {
        self.enforced_millis.store(self.now_millis(), Relaxed);
        let are_sockets_filling = self.socket_bytes() > self.bytes_max / 2;
        if allowed_bytes.is_some()
            || are_sockets_filling
            || self.now_millis() >= self.next_measurement_millis.load(Relaxed)
        {
            self.measure_sockets();
        }
        let used_bytes_max = self.with_sockets_bytes_max().min(allowed_bytes.unwrap_or(usize::MAX));
        self.limit_with_sockets(used_bytes_max);
        if self.charged_bytes() > self.bytes_max {
            self.evict_to(self.connections_target(), Account::bytes);
        }

        // While the charges exceed `pause_bytes`, the server does not read from the users that have
        // lost a connection (`Account::is_paused`). Once the charges fall below half of
        // `pause_bytes`, the list of these users is cleared.
        let pause_bytes = used_bytes_max.saturating_add(self.cache_bytes.load(Relaxed)).min(self.bytes_max);
        self.pause_bytes.store(pause_bytes, Relaxed);
        if self.charged_bytes() < pause_bytes / 2 {
            self.evicted_users.lock().clear();
        }
    }

    /// Records bytes that may still occupy a socket buffer, and measures the sockets early once
    /// enough have accumulated. The periodic measurement alone is too slow: in one interval, the
    /// server can send an event to a thousand stalled watchers, or accept a thousand sockets whose
    /// buffers are already full.
    pub fn record_unmeasured(&self, bytes: usize) {
        if self.unmeasured_bytes.fetch_add(bytes, Relaxed) + bytes > self.bytes_max / UNMEASURED_DIVISOR {
            self.measure_sockets();
            self.limit_with_sockets(self.with_sockets_bytes_max());
        }
    }

    /// Returns by how many eviction steps `total_bytes` exceeds the budget, rounded up.
    fn excess_steps(&self, total_bytes: usize) -> usize {
        let step_bytes = self.bytes_max.div_ceil(EVICTION_STEPS);
        total_bytes.saturating_sub(self.bytes_max).div_ceil(step_bytes)
    }

    fn with_sockets_bytes_max(&self) -> usize {
        self.bytes_max.saturating_mul(WITH_SOCKETS_FACTOR)
    }

    fn limit_with_sockets(&self, used_bytes_max: usize) {
        if self.used_bytes() > used_bytes_max {
            self.evict_to(used_bytes_max, Account::used_bytes);
        }
    }

    /// Evicts connections until the rest fit into `target_bytes`, as measured by `size`.
    fn evict_to(&self, target_bytes: usize, size: fn(&Account) -> usize) {
        EvictionOrder::new(self, size).evict_while(|remaining, _, _| remaining.bytes() > target_bytes);
    }
}

impl Account {
    /// Adds to the account and the total, and evicts connections if that exceeds the budget.
    pub(super) fn add(&self, bytes: usize) {
        let own_before = self.0.bytes.fetch_add(bytes, Relaxed);
        let becomes_large = own_before <= SMALL_BYTES_MAX && own_before + bytes > SMALL_BYTES_MAX;
        if becomes_large {
            // The minimum transfer rate applies from now on.
            self.record_progress();
        }

        let budget = self.budget();
        let before = budget.charged.fetch_add(bytes, SeqCst);
        let after = before + bytes;
        if after > budget.bytes_max && budget.excess_steps(after) > budget.excess_steps(before) {
            budget.evict_to(budget.connections_target(), Account::bytes);
        }
    }

    /// Makes room for an allocation of `bytes` that is at the head of its user's queue. The longer
    /// the allocation waits, the more connections may be evicted for it.
    ///
    /// Completes once its evictions will free enough memory. The allocation must not wait until
    /// these connections close, because a flood would take their memory first.
    pub(super) async fn evict_for(&self, bytes: usize) {
        let budget = self.budget();
        let mut since = Instant::now();
        loop {
            let checked = Instant::now();
            sleep(CHECK_INTERVAL).await;
            // If the sleep took far too long, the server itself has stalled. Its clients could not
            // transfer anything meanwhile, so the wait starts over.
            if checked.elapsed() > 2 * CHECK_INTERVAL {
                since = Instant::now();
            }
            let waited = since.elapsed();
            let fits = |remaining: &EvictionOrder| remaining.bytes() + bytes <= budget.connections_target();
            let mut order = EvictionOrder::new(budget, Account::bytes);
            let fitted_before = fits(&order);
            // Evict all slow clients at once, or each would block the queue until its overdraft
            // times out. Only the allocation of an authenticated client may trigger these
            // evictions.
            let evicts_slow = waited >= SLOW_TIME && self.user().is_some();
            order.evict_while(|remaining, user, reason| {
                (evicts_slow && remaining.has_slow())
                    || (!fits(remaining) && waited >= self.eviction_delay(bytes, remaining, user, reason))
            });
            // If the allocation already fit without evictions, it is only waiting for its turn to
            // overdraw.
            if !fitted_before && fits(&order) {
                return;
            }
        }
    }

    /// Returns how long an allocation of `bytes` waits before it evicts a connection of `user`.
    fn eviction_delay(
        &self,
        bytes: usize,
        remaining: &EvictionOrder,
        user: Option<&str>,
        reason: EvictionReason,
    ) -> Duration {
        match reason {
            EvictionReason::Unauthenticated => CHECK_INTERVAL,
            // An unauthenticated client never evicts a user.
            EvictionReason::Slow | EvictionReason::HeaviestUser if self.user().is_none() => Duration::MAX,
            EvictionReason::Slow => SLOW_TIME,
            // The other user would hold more memory even after this allocation.
            EvictionReason::HeaviestUser if remaining.bytes_of(user) > remaining.bytes_of(self.user()) + bytes => {
                SLOW_TIME
            }
            // The user's own transfer is making progress, and will free the memory.
            EvictionReason::HeaviestUser if user == self.user() && remaining.has_large_transfer(user) => Duration::MAX,
            EvictionReason::HeaviestUser => STUCK_TIME,
        }
    }

    /// Records bytes that the connection's socket has sent or received.
    #[inline]
    pub fn record_transfer(&self, bytes: usize) {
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

    /// Returns whether the server waits for the client to send or to read.
    pub(super) fn is_in_transfer(&self) -> bool {
        self.0.transfers.load(Relaxed) > 0 || self.0.socket_buffers.sizes().send_bytes > RATE_BYTES
    }

    /// Returns whether the client sends or reads at less than the minimum rate.
    pub(super) fn is_slow(&self) -> bool {
        let deadline_millis = self.0.progress_millis.load(Relaxed) + SLOW_TIME.as_millis() as u64;
        deadline_millis <= self.budget().now_millis() && self.is_in_transfer() && !self.waits_for_server()
    }

    /// Returns whether the server is the one that delays the transfer: the client has read
    /// everything, and the server has a write or a read pending.
    fn waits_for_server(&self) -> bool {
        let buffers = &self.0.socket_buffers;
        let has_work = self.0.is_write_blocked.load(Relaxed) || buffers.sizes().receive_bytes > 0;
        // Only Linux reports the buffers.
        cfg!(target_os = "linux") && has_work && !buffers.has_unsent()
    }

    /// Records whether a write is waiting for space in the socket's send buffer.
    pub fn set_write_blocked(&self, is_blocked: bool) {
        self.0.is_write_blocked.store(is_blocked, Relaxed);
    }
}
