//! Charges, which count memory toward the budget, and the queues in which large charges wait. A
//! charge is *small* up to `SMALL_BYTES_MAX`, and *large* above it.
//!
//! Requests and responses have one queue each. A queue grants memory while the budget's total stays
//! below the queue's threshold. Each user has a separate line in the queue, so an allocation that
//! does not fit delays no other user.
//!
//! **Overdrafts prevent deadlock.** Suppose that the threshold is 8 MiB, and that two requests each
//! hold 4 MiB and need 1 MiB more. They would wait for each other forever. So one charge per queue
//! may *overdraw*: it grows beyond the threshold until its request has finished. If that request
//! takes too long, the next charge may overdraw, too.
//!
//! **Reservations.** A *reservation* charges memory before the work begins. A reservation above
//! `UNRESERVED_BYTES_MAX` may wait even if it counts as small, because hundreds of connections can
//! reserve at once. Up to a fixed total, reservations *bypass* the queue, so that a short request
//! does not wait behind slow downloads.

use std::collections::BTreeMap;
use std::mem;
use std::pin::pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_base::{Preemptible, blocking};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::fair_semaphore::Turns;
use super::{Account, SMALL_BYTES_MAX};

/// How long an open overdraft blocks further overdrafts by the same user. An overdraft can last
/// indefinitely, for example in an open Redis `MULTI`. Slow clients are evicted before this
/// timeout.
pub(super) const OVERDRAFT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an open overdraft blocks overdrafts by other users.
pub(super) const OTHER_USER_TIMEOUT: Duration = Duration::from_millis(250);

/// Together, the reservations that bypass a queue may use 1/16 of the budget.
const BYPASS_DIVISOR: usize = 16;

/// A reservation up to this size never waits. This is less than the overhead of a connection, and
/// enough for one key and its value, as in a Kubernetes transaction.
pub const UNRESERVED_BYTES_MAX: usize = 6 << 10;

/// An allocation can never be granted, because the budget is too small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverBudget {
    /// The size of the largest allocation, in bytes.
    pub max: usize,
}

/// The large allocations that wait for memory.
#[derive(Debug, Default)]
pub(super) struct AllocationQueue {
    /// The queue grants memory without an overdraft while the budget's total stays within this
    /// threshold.
    pub used_bytes_max: usize,
    /// Lets only the first allocation of each user try to get memory.
    turns: Turns,
    /// The number of waiting allocations.
    len: Preemptible<AtomicUsize>,
    /// The total of the reservations that have bypassed the queue.
    bypass_bytes: AtomicUsize,
    overdrafts: Preemptible<Mutex<Overdrafts>>,
    released: Preemptible<Notify>,
}

#[derive(Debug, Default)]
struct Overdrafts {
    last_number: u64,
    /// The overdrafts in use, by number. Numbers start at 1.
    open: BTreeMap<u64, Overdraft>,
}

#[derive(Debug)]
struct Overdraft {
    user: Option<String>,
    began: Instant,
}

impl Overdrafts {
    /// Returns the time until which the open overdrafts keep `user` from beginning another
    /// overdraft.
    fn blocked_until(&self, user: Option<&str>) -> Option<Instant> {
        let deadline = |overdraft: &Overdraft| {
            let is_own = overdraft.user.as_deref() == user;
            overdraft.began + if is_own { OVERDRAFT_TIMEOUT } else { OTHER_USER_TIMEOUT }
        };
        let latest = self.open.values().map(deadline).max()?;
        (latest > Instant::now()).then_some(latest)
    }

    /// Begins an overdraft and returns its number.
    fn begin(&mut self, user: Option<&str>) -> u64 {
        self.last_number += 1;
        self.open.insert(self.last_number, Overdraft { user: user.map(str::to_owned), began: Instant::now() });
        self.last_number
    }
}

/// The outcome of an attempt to get memory from a queue.
enum AllocationAttempt {
    Granted,
    /// Even an overdraft would not fit into the budget.
    NoMemory,
    /// The allocation needs an overdraft, and another one blocks it until this time.
    BlockedUntil(Instant),
}

impl AllocationQueue {
    pub fn new(used_bytes_max: usize) -> Self {
        AllocationQueue { used_bytes_max, ..AllocationQueue::default() }
    }

    pub fn wake(&self) {
        if self.len.load(SeqCst) > 0 {
            self.released.notify_waiters();
        }
    }
}

impl Account {
    /// Records memory without waiting. This may evict any connection, including this one.
    ///
    /// If `grow` has to wait for this charge later, it uses the response queue.
    #[inline]
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge::new(self.clone(), false);
        charge.resize(bytes);
        charge
    }

    /// Returns an empty charge for a request. Use the same charge for its decoded form.
    #[inline]
    pub fn charge_request(&self) -> Charge {
        Charge::new(self.clone(), true)
    }

    /// Like [`Account::charge`], for bytes that wait until the client reads them.
    #[inline]
    pub fn charge_unsent(&self, bytes: usize) -> Charge {
        let mut charge = self.charge(bytes);
        charge.set_in_transfer(true);
        charge
    }

    /// Returns whether a response of `bytes` may be allocated without waiting.
    pub fn has_space(&self, bytes: usize) -> bool {
        bytes <= SMALL_BYTES_MAX || self.is_granted_now(&self.budget().responses, bytes)
    }

    fn is_granted_now(&self, queue: &AllocationQueue, bytes: usize) -> bool {
        queue.len.load(Relaxed) == 0 && self.budget().charged_bytes() + bytes <= queue.used_bytes_max
    }
}

/// Memory that counts toward an account until the charge is dropped.
#[derive(Debug)]
#[must_use = "dropping a charge releases it"]
pub struct Charge {
    account: Account,
    bytes: usize,
    /// Whether the charge waits in the request queue or in the response queue.
    is_request: bool,
    /// The number of this charge's overdraft, or 0.
    overdraft: u64,
    /// This charge's part of [`AllocationQueue::bypass_bytes`].
    bypass_bytes: usize,
    is_in_transfer: bool,
}

impl Charge {
    #[inline]
    fn new(account: Account, is_request: bool) -> Self {
        Charge { account, bytes: 0, is_request, overdraft: 0, bypass_bytes: 0, is_in_transfer: false }
    }

    /// Returns the account that is charged.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the current size of the charge.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the size without waiting. This may evict any connection, including this one.
    #[inline]
    pub fn resize(&mut self, bytes: usize) {
        if bytes < self.bytes {
            self.shrink(bytes);
        } else if bytes > self.bytes {
            let more = bytes - self.bytes;
            self.bytes = bytes;
            self.account.add(more);
        }
    }

    fn shrink(&mut self, bytes: usize) {
        let less = self.bytes - bytes;
        self.bytes = bytes;
        self.account.0.bytes.fetch_sub(less, Relaxed);
        if bytes <= SMALL_BYTES_MAX && self.overdraft != 0 {
            self.queue().overdrafts.lock().open.remove(&self.overdraft);
            self.overdraft = 0;
        }
        self.end_bypass();
        self.account.budget().release(less);
    }

    fn end_bypass(&mut self) {
        if self.bypass_bytes > 0 {
            self.queue().bypass_bytes.fetch_sub(self.bypass_bytes, Relaxed);
            self.bypass_bytes = 0;
        }
    }

    /// Raises the size to at least `bytes` if that needs no wait.
    #[inline]
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let fits =
            bytes <= self.bytes.max(SMALL_BYTES_MAX) || self.account.is_granted_now(self.queue(), bytes - self.bytes);
        if fits {
            self.resize(bytes.max(self.bytes));
        }
        fits
    }

    /// Waits until the size may be raised to at least `bytes`. There is no timeout.
    pub async fn grow(&mut self, bytes: usize) -> Result<(), OverBudget> {
        if self.try_grow(bytes) {
            return Ok(());
        }
        self.grow_in_queue(bytes).await
    }

    /// Waits until `more_bytes` may be added for work that has not begun. Unlike [`Charge::grow`],
    /// it also waits for a small size. The reservation ends when the charge shrinks or is attached.
    pub async fn reserve(&mut self, more_bytes: usize) -> Result<(), OverBudget> {
        let bytes = self.bytes + more_bytes;
        let is_granted = more_bytes <= UNRESERVED_BYTES_MAX || self.account.is_granted_now(self.queue(), more_bytes);
        if is_granted || self.try_bypass(more_bytes) {
            self.resize(bytes);
            return Ok(());
        }
        self.grow_in_queue(bytes).await
    }

    /// Lets a reservation bypass the queue, unless it would exceed the limit for all such
    /// reservations together. Returns whether it may bypass.
    fn try_bypass(&mut self, bytes: usize) -> bool {
        let budget = self.account.budget();
        let fits = bytes <= SMALL_BYTES_MAX || budget.charged_bytes() + bytes <= budget.eviction_target();
        if !fits {
            return false;
        }
        let total_max = budget.bytes_max / BYPASS_DIVISOR;
        let add = |total: usize| (total + bytes <= total_max).then_some(total + bytes);
        if self.queue().bypass_bytes.fetch_update(Relaxed, Relaxed, add).is_err() {
            return false;
        }
        self.bypass_bytes += bytes;
        true
    }

    async fn grow_in_queue(&mut self, bytes: usize) -> Result<(), OverBudget> {
        let max = self.account.budget().large_bytes_max();
        if bytes > max {
            return Err(OverBudget { max });
        }
        let more = Charge::new(self.account.clone(), self.is_request);
        // Wait in a separate task. The caller may be a response stream, which is not polled while
        // its client does not read. Such a caller would keep its turn, and so block the queue.
        let waiting = tokio::spawn(more.wait_in_queue(bytes - self.bytes, self.overdraft != 0));
        let mut more = blocking::finished(AbortOnDropHandle::new(waiting)).await;
        // This charge takes over the bytes and any new overdraft, so dropping `more` frees nothing.
        // At most one of the two overdraft numbers is not 0.
        self.bytes += mem::take(&mut more.bytes);
        self.overdraft = self.overdraft.max(more.overdraft);
        Ok(())
    }

    /// Waits until the queue grants `bytes` to this empty charge.
    ///
    /// `extends_overdraft` is true if the bytes are for a charge that already overdraws. Such an
    /// allocation skips the line, because the other allocations are waiting for it to finish.
    async fn wait_in_queue(mut self, bytes: usize, extends_overdraft: bool) -> Charge {
        let account = self.account.clone();
        let is_request = self.is_request;
        let budget = account.budget();
        let queue = if is_request { &budget.requests } else { &budget.responses };
        queue.len.fetch_add(1, SeqCst);
        scopeguard::defer! { queue.len.fetch_sub(1, SeqCst); }
        let _turn = if extends_overdraft { None } else { Some(queue.turns.wait(&account).await) };
        let mut evicting = pin!(account.evict_for(bytes));
        loop {
            let released = queue.released.notified();
            let retry_at = match self.try_grant(queue, bytes, extends_overdraft) {
                AllocationAttempt::Granted => return self,
                AllocationAttempt::NoMemory => None,
                AllocationAttempt::BlockedUntil(deadline) => Some(deadline),
            };
            tokio::select! {
                biased;
                // Enough connections were evicted. Take their memory before they have closed.
                () = &mut evicting => {
                    self.resize(bytes);
                    return self;
                }
                () = released => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
            }
        }
    }

    /// Takes `bytes` if they fit below the queue's threshold, or as an overdraft.
    fn try_grant(&mut self, queue: &AllocationQueue, bytes: usize, extends_overdraft: bool) -> AllocationAttempt {
        // The lock also keeps two users from taking the same free memory.
        let mut overdrafts = queue.overdrafts.lock();
        let total = self.account.budget().charged.load(SeqCst) + bytes;
        if total > self.account.budget().eviction_target() {
            return AllocationAttempt::NoMemory;
        }
        if total > queue.used_bytes_max && !extends_overdraft {
            let user = self.account.user();
            if let Some(deadline) = overdrafts.blocked_until(user) {
                return AllocationAttempt::BlockedUntil(deadline);
            }
            self.overdraft = overdrafts.begin(user);
        }
        self.resize(bytes);
        AllocationAttempt::Granted
    }

    fn queue(&self) -> &AllocationQueue {
        let budget = self.account.budget();
        if self.is_request { &budget.requests } else { &budget.responses }
    }

    /// Sets whether the server holds this memory while it waits for the client to send or to read.
    /// During that time, a client that transfers too slowly may be evicted.
    #[inline]
    pub fn set_in_transfer(&mut self, is_in_transfer: bool) {
        if is_in_transfer == self.is_in_transfer {
            return;
        }
        self.is_in_transfer = is_in_transfer;
        if is_in_transfer {
            self.account.begin_transfer();
        } else {
            self.account.end_transfer();
        }
    }

    /// Keeps the charge until the last clone of `bytes` is dropped, typically by the socket writer.
    pub fn attach(mut self, bytes: Bytes) -> Bytes {
        self.end_bypass();
        Bytes::from_owner(Charged { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set_in_transfer(false);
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
    use raftkv_interleavings::{block_on, explore, spawn};

    use super::*;
    use crate::Budget;

    const MIB: usize = 1 << 20;

    fn allocate(account: &Account, bytes: usize) -> Charge {
        block_on(account.charge(0).wait_in_queue(bytes, false))
    }

    #[test]
    fn race_with_release_wakes_the_allocation() {
        explore(|| {
            let account = Budget::new(16 * MIB).open();
            let everything = account.charge(16 * MIB);
            spawn(move || drop(everything));
            assert_eq!(allocate(&account, MIB).bytes(), MIB);
        });
    }

    #[test]
    fn race_with_ending_overdraft_begins_the_next() {
        explore(|| {
            let account = Budget::new(16 * MIB).open();
            let _up_to_threshold = account.charge(account.budget().large_bytes_max());
            let first = allocate(&account, MIB);
            spawn(move || drop(first));
            assert_eq!(allocate(&account, MIB).overdraft, 2);
        });
    }
}
