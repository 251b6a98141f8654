//! The table of clients: what the connections of each IP address and user have done recently.
//!
//! A request only increments the counters of its own connection. The counts move into the table
//! when the table is read, when a new period begins, and when the connection closes. The last case
//! ensures that short-lived connections are counted, too. The table keeps the current period and
//! the previous period.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Account, AccountUsage, Budget};

/// When a period has twice this many clients, it is trimmed to this many, keeping the busiest.
pub(super) const KEPT_CLIENTS: usize = 1024;

/// A client keeps at most this many different requests as samples.
const SAMPLES_MAX: usize = 8;

/// An IP address and a user. The user is empty without a login.
pub type ClientId = (IpAddr, String);

/// The open connections of a client, and its recent traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientActivity {
    pub connections: u64,
    pub watchers: u64,
    pub memory_bytes: u64,
    pub requests: u64,
    pub new_leases: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// Sample requests from the client's connections, sorted by `sample_order`. Each has a weight,
    /// which is the load that the sample represents.
    samples: Vec<(Arc<str>, u64)>,
}

impl ClientActivity {
    /// Returns the weighted median of the samples. If one key or prefix causes most of the load,
    /// the median is a request for it, however many connections share that load.
    pub fn recent_request(&self) -> Option<&str> {
        let total: u64 = self.samples.iter().map(|(_, weight)| weight).sum();
        let mut passed = 0;
        for (request, weight) in &self.samples {
            passed += weight;
            if 2 * passed >= total {
                return Some(request);
            }
        }
        None
    }

    /// Adds a sample. If there are too many samples, merges the two neighbors with the lowest
    /// combined weight.
    fn add_sample(&mut self, request: Arc<str>, weight: u64) {
        let samples = &mut self.samples;
        match samples.binary_search_by(|(other, _)| sample_order(other).cmp(&sample_order(&request))) {
            Ok(index) => samples[index].1 += weight,
            Err(index) => samples.insert(index, (request, weight)),
        }
        if samples.len() > SAMPLES_MAX
            && let Some(left) = (0..SAMPLES_MAX).min_by_key(|left| samples[*left].1 + samples[left + 1].1)
        {
            let lighter = if samples[left].1 < samples[left + 1].1 { left } else { left + 1 };
            let (_, weight) = samples.remove(lighter);
            samples[left].1 += weight;
        }
    }

    /// Adds the request in a connection's `slot` as a sample, unless the slot is empty or `weight`
    /// is 0.
    fn sample_from(&mut self, slot: &Mutex<Option<Arc<str>>>, weight: u64) {
        if weight > 0
            && let Some(request) = slot.lock().clone()
        {
            self.add_sample(request, weight);
        }
    }

    fn weight(&self) -> u64 {
        self.requests + (self.received_bytes + self.sent_bytes) / 1024
    }

    fn add(&mut self, other: ClientActivity) {
        self.connections += other.connections;
        self.watchers += other.watchers;
        self.memory_bytes += other.memory_bytes;
        self.requests += other.requests;
        self.new_leases += other.new_leases;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
        for (request, weight) in other.samples {
            self.add_sample(request, weight);
        }
    }
}

/// Orders requests by key first, so that the reads and the writes of one key are neighbors.
fn sample_order(request: &str) -> (&str, &str) {
    let (operation, key) = request.split_once('"').unwrap_or((request, ""));
    (key, operation)
}

/// What one connection has done since its counts last moved into the table.
#[derive(Debug, Default)]
pub(super) struct ConnectionCounters {
    requests: AtomicU64,
    new_leases: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    /// When the socket last returned bytes.
    received_at: Mutex<Option<Instant>>,
    /// Whether `recent_request` was sampled since the counts last moved into the table.
    has_sample: AtomicBool,
    recent_request: Mutex<Option<Arc<str>>>,
    /// The newest watch request, which represents all open watchers in the samples.
    recent_watch: Mutex<Option<Arc<str>>>,
    /// The number of open watchers. Unlike the other counts, it is never reset.
    watchers: AtomicU64,
    /// Whether a second user has logged in, as on a proxy's connection.
    pub has_several_users: AtomicBool,
}

#[derive(Debug)]
pub(super) struct ClientTable {
    previous: Period,
    current: Period,
}

#[derive(Debug)]
struct Period {
    began: Instant,
    clients: BTreeMap<ClientId, ClientActivity>,
}

impl ClientTable {
    pub fn new() -> Self {
        ClientTable { previous: Period::begin(), current: Period::begin() }
    }
}

impl Period {
    fn begin() -> Self {
        Period { began: Instant::now(), clients: BTreeMap::new() }
    }

    fn add(&mut self, id: ClientId, activity: ClientActivity) {
        self.clients.entry(id).or_default().add(activity);
        if self.clients.len() >= 2 * KEPT_CLIENTS {
            let mut clients = Vec::from_iter(mem::take(&mut self.clients));
            clients.sort_by_key(|(_, activity)| Reverse(activity.weight()));
            self.clients.extend(clients.into_iter().take(KEPT_CLIENTS));
        }
    }
}

impl Budget {
    /// Begins a new period in the table of clients, and forgets the oldest. Call it regularly.
    pub fn begin_period(&self) {
        for Account(usage) in self.accounts() {
            usage.move_counts();
        }
        let mut table = self.clients.lock();
        table.previous = mem::replace(&mut table.current, Period::begin());
    }

    /// Returns the clients that are connected or were recently active, and the time that their
    /// counts cover.
    pub fn clients(&self) -> (BTreeMap<ClientId, ClientActivity>, Duration) {
        // Each open watcher has the same weight as one request per second.
        let seconds = self.clients.lock().previous.began.elapsed().as_secs().max(1);
        let mut clients = BTreeMap::<ClientId, ClientActivity>::new();
        let mut last_requests = BTreeMap::<ClientId, ClientActivity>::new();
        for account in self.accounts() {
            let Account(usage) = &account;
            usage.move_counts();
            let Some(id) = usage.client_id() else { continue };
            let mut activity = ClientActivity {
                connections: 1,
                watchers: usage.counters.watchers.load(Relaxed),
                memory_bytes: account.used_bytes() as u64,
                ..ClientActivity::default()
            };
            last_requests.entry(id.clone()).or_default().sample_from(&usage.counters.recent_request, 1);
            activity.sample_from(&usage.counters.recent_watch, seconds * activity.watchers);
            clients.entry(id).or_default().add(activity);
        }
        let table = self.clients.lock();
        for (id, activity) in table.previous.clients.iter().chain(&table.current.clients) {
            clients.entry(id.clone()).or_default().add(activity.clone());
        }
        // The last request of an open connection may be old. So it is used as a sample only if the
        // client has no recent load.
        for (id, idle) in last_requests {
            let client = clients.entry(id).or_default();
            if client.samples.is_empty() && client.requests == 0 {
                client.samples = idle.samples;
            }
        }
        (clients, table.previous.began.elapsed())
    }
}

impl AccountUsage {
    fn client_id(&self) -> Option<ClientId> {
        Some((self.address.get()?.ip(), self.shown_user().to_owned()))
    }

    fn shown_user(&self) -> &str {
        let is_shared = self.counters.has_several_users.load(Relaxed);
        if is_shared { "(several)" } else { self.user.get().map_or("", |user| &**user) }
    }

    /// Moves the connection's counts into the table.
    fn move_counts(&self) {
        let counters = &self.counters;
        let mut activity = ClientActivity {
            requests: counters.requests.swap(0, Relaxed),
            new_leases: counters.new_leases.swap(0, Relaxed),
            received_bytes: counters.received_bytes.swap(0, Relaxed),
            sent_bytes: counters.sent_bytes.swap(0, Relaxed),
            ..ClientActivity::default()
        };
        // Some requests are never sampled, such as those for the status. An earlier sample must not
        // represent them, or a console that polls would seem to repeat its last download.
        let has_new_sample = counters.has_sample.swap(false, Relaxed);
        if activity.requests > 0 && !has_new_sample {
            *counters.recent_request.lock() = None;
        }
        if activity != ClientActivity::default()
            && let Some(id) = self.client_id()
        {
            activity.sample_from(&counters.recent_request, activity.weight());
            self.budget.clients.lock().current.add(id, activity);
        }
    }
}

impl Drop for AccountUsage {
    fn drop(&mut self) {
        self.move_counts();
    }
}

impl Account {
    /// Returns the client's address, or `None` for an outgoing connection.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address.get().copied()
    }

    /// Returns the connection's user for an operator: its name, `(several)`, or an empty string.
    pub fn shown_user(&self) -> &str {
        self.0.shown_user()
    }

    /// Records the client's address. Only an account with an address appears in the table.
    pub fn set_address(&self, address: SocketAddr) {
        self.0.address.get_or_init(|| SocketAddr::new(address.ip().to_canonical(), address.port()));
    }

    #[inline]
    pub fn count_request(&self) {
        self.0.counters.requests.fetch_add(1, Relaxed);
    }

    pub fn count_new_lease(&self) {
        self.0.counters.new_leases.fetch_add(1, Relaxed);
    }

    /// Counts bytes that the socket has returned at the time `now`.
    #[inline]
    pub fn count_received(&self, bytes: usize, now: Instant) {
        self.0.counters.received_bytes.fetch_add(bytes as u64, Relaxed);
        *self.0.counters.received_at.lock() = Some(now);
    }

    /// Returns when the socket last returned bytes, even if TLS cannot decrypt them yet.
    pub fn received_at(&self) -> Option<Instant> {
        *self.0.counters.received_at.lock()
    }

    #[inline]
    pub fn count_sent(&self, bytes: usize) {
        self.0.counters.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Records a new watcher of `keys`. From now on, the connection does not count as idle when the
    /// client sends nothing.
    pub fn add_watcher(&self, keys: &[u8]) {
        self.sample_request("watch", keys);
        *self.0.counters.recent_watch.lock() = self.0.counters.recent_request.lock().clone();
        self.0.is_watcher.store(true, Relaxed);
        self.0.counters.watchers.fetch_add(1, Relaxed);
    }

    pub fn remove_watcher(&self) {
        self.0.counters.watchers.fetch_sub(1, Relaxed);
    }

    /// Returns whether this connection still needs a sample request for the current period.
    #[inline]
    pub fn needs_sample(&self) -> bool {
        !self.0.counters.has_sample.load(Relaxed)
    }

    /// Records a request as the connection's sample. `keys` is the request's key or prefix, or
    /// empty. The table keeps the first 64 bytes of `keys`.
    pub fn sample_request(&self, name: &str, keys: &[u8]) {
        let request = match keys.len() {
            0 => name.to_owned(),
            1..=64 => format!("{name} \"{}\"", keys.escape_ascii()),
            _ => format!("{name} \"{}...\"", keys[..64].escape_ascii()),
        };
        *self.0.counters.recent_request.lock() = Some(request.into());
        self.0.counters.has_sample.store(true, Relaxed);
    }
}
