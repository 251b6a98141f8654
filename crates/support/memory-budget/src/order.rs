//! The order in which connections are evicted, whatever has made memory short:
//!
//! 1. Unauthenticated connections, except for a small reserve for probes and logins.
//! 2. Large connections whose client transfers less than the minimum rate.
//! 3. The connections of the user that holds the most memory.
//!
//! Within each of these groups, the IP address that holds the most memory loses the next
//! connection. [`Rank`] orders the connections of one address. An established watcher is evicted
//! last.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use tracing::warn;

use super::{Account, Budget, SMALL_BYTES_MAX};

/// Unauthenticated connections are evicted first only while they together hold more than this.
/// Otherwise idle users could lock out all new clients.
pub(super) const LOGIN_RESERVE_BYTES: usize = 1 << 20;

/// Why a connection is evicted next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EvictionReason {
    Unauthenticated,
    Slow,
    HeaviestUser,
}

/// The connections that are not evicted yet.
pub(super) struct EvictionOrder {
    /// The connections of each user. The key `None` stands for the unauthenticated connections.
    groups: BTreeMap<Option<String>, CandidateGroup>,
}

#[derive(Default)]
struct CandidateGroup {
    /// Sorted so that the last connection is evicted first.
    connections: Vec<EvictionCandidate>,
    bytes: usize,
}

struct EvictionCandidate {
    account: Account,
    bytes: usize,
    is_slow: bool,
}

/// Orders the connections of one address. The fields are compared from top to bottom, and the
/// connection with the highest rank is evicted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_slow: bool,
    /// The client is not reading its responses.
    is_write_blocked: bool,
    /// All small connections count as the same size.
    bytes: usize,
    activity: Activity,
}

/// Idle connections are evicted before active ones. Each variant holds the account's ID.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    /// The newest is evicted first.
    Active(u64),
    /// The oldest is evicted first.
    Idle(Reverse<u64>),
}

impl EvictionOrder {
    /// Sorts the connections. `size` measures a connection, with or without its socket buffers.
    pub fn new(budget: &Budget, size: fn(&Account) -> usize) -> Self {
        let mut groups = BTreeMap::<_, CandidateGroup>::new();
        for account in budget.accounts() {
            let bytes = size(&account);
            if bytes > 0 && !account.is_evicted() {
                let is_slow = bytes > SMALL_BYTES_MAX && account.is_slow();
                let group = groups.entry(account.user().map(str::to_owned)).or_default();
                group.connections.push(EvictionCandidate { account, bytes, is_slow });
                group.bytes += bytes;
            }
        }
        for group in groups.values_mut() {
            group.connections.sort_by_cached_key(EvictionCandidate::rank);
            group.interleave_addresses();
        }
        EvictionOrder { groups }
    }

    /// Returns the total after the evicted connections have closed.
    pub fn bytes(&self) -> usize {
        self.groups.values().map(|group| group.bytes).sum()
    }

    pub fn bytes_of(&self, user: Option<&str>) -> usize {
        self.groups.get(&user.map(str::to_owned)).map_or(0, |group| group.bytes)
    }

    pub fn has_slow(&self) -> bool {
        self.groups.values().any(CandidateGroup::has_slow)
    }

    /// Returns whether `user` will free memory when its transfers end.
    pub fn has_large_transfer(&self, user: Option<&str>) -> bool {
        let is_large =
            |connection: &EvictionCandidate| connection.bytes > SMALL_BYTES_MAX && connection.account.is_in_transfer();
        self.groups.get(&user.map(str::to_owned)).is_some_and(|group| group.connections.iter().any(is_large))
    }

    /// Evicts connections in order while `should_evict` returns true. Its arguments are the
    /// remaining connections, and the user and the reason of the next eviction.
    pub fn evict_while(&mut self, should_evict: impl Fn(&Self, Option<&str>, EvictionReason) -> bool) {
        while let Some((user, reason)) = self.first()
            && should_evict(self, user.as_deref(), reason)
        {
            let group = self.groups.get_mut(&user).expect("the user has a group");
            let connection = group.connections.pop().expect("a group with bytes has a connection");
            group.bytes -= connection.bytes;
            connection.evict(reason);
        }
    }

    /// Returns the user that loses the next connection.
    fn first(&self) -> Option<(Option<String>, EvictionReason)> {
        if self.bytes_of(None) > LOGIN_RESERVE_BYTES {
            return Some((None, EvictionReason::Unauthenticated));
        }
        let groups = self.groups.iter().filter(|(_, group)| group.bytes > 0);
        let (user, group) = groups.max_by_key(|(_, group)| (group.has_slow(), group.bytes))?;
        Some((user.clone(), if group.has_slow() { EvictionReason::Slow } else { EvictionReason::HeaviestUser }))
    }
}

impl CandidateGroup {
    /// Reorders the connections so that the IP address with the most memory always loses the next
    /// one. Otherwise one machine with many small connections would displace the clients of all
    /// others.
    fn interleave_addresses(&mut self) {
        // Each connection is ranked by the running total of its address. With equal sizes, three
        // connections from A get 1, 2 and 3, and one from B gets 1. So A loses two before B loses
        // any. Slow connections are still evicted first.
        let mut address_bytes = BTreeMap::new();
        let mut ranked = Vec::new();
        for connection in self.connections.drain(..) {
            let ip = connection.account.address().map(|address| address.ip());
            let total_bytes = address_bytes.entry(ip).or_insert(0);
            *total_bytes += connection.bytes;
            ranked.push((*total_bytes, connection));
        }
        ranked.sort_by_key(|(total_bytes, connection)| (connection.is_slow, *total_bytes));
        self.connections.extend(ranked.into_iter().map(|(_, connection)| connection));
    }

    fn has_slow(&self) -> bool {
        self.connections.last().is_some_and(|connection| connection.is_slow)
    }
}

impl EvictionCandidate {
    fn rank(&self) -> Rank {
        let id = self.account.id();
        Rank {
            is_slow: self.is_slow,
            is_write_blocked: self.account.0.is_write_blocked.load(Relaxed),
            bytes: self.account.used_bytes().max(SMALL_BYTES_MAX),
            activity: if self.account.is_idle() { Activity::Idle(Reverse(id)) } else { Activity::Active(id) },
        }
    }

    fn evict(self, reason: EvictionReason) {
        let budget = self.account.budget();
        let user = self.account.user();
        budget.evicted_users.lock().insert(user.map(str::to_owned));
        budget.evictions.fetch_add(1, Relaxed);
        // The warning is throttled, because an unauthenticated client can cause any number of
        // evictions.
        if budget.log_throttle.is_due() {
            let why = match reason {
                EvictionReason::Unauthenticated => "has not authenticated",
                EvictionReason::Slow => "sends or reads too slowly",
                EvictionReason::HeaviestUser => "belongs to the user and address that use the most memory",
            };
            let bytes = self.bytes;
            let budget_bytes = budget.bytes_max;
            let address = self.account.address().map(tracing::field::display);
            warn!(
                user,
                address,
                bytes,
                budget_bytes,
                "clients use too much memory: closing a connection that {why}; see --client-memory-bytes"
            );
        }
        self.account.evict();
    }
}
