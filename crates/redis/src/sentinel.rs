//! Tracks what clients need for failover: which member to name as the master.
//!
//! Redis clients ask a *Sentinel* for the address of the *master*, under a master name from their
//! configuration. Each member answers as a Sentinel, and accepts any name. It prefers the raft
//! leader, which saves a forwarding step for each write.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_memory_budget::Account;
use raftkv_store::{MemberId, MemberStatus, NodeStatus, Service};
use tokio::sync::watch;
use tokio::time::timeout;

/// The key of the Redis port among the addresses that a member advertises.
pub const PROTOCOL: &str = "redis";

/// The master name for clients that give none.
pub const DEFAULT_NAME: &str = "mymaster";

/// How often to look at addresses and connections. A new leader is noticed immediately.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of master names per user that get `+switch-master` messages. Beyond that, a new
/// name replaces the least recently used one.
const NAMES_MAX: usize = 32;

/// The address of a Redis port. An IPv6 host has no brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The ID of the member.
    pub id: MemberId,
    pub host: String,
    pub port: u16,
}

impl Endpoint {
    /// Parses `HOST:PORT`.
    pub fn parse(id: MemberId, address: &str) -> Option<Self> {
        let (host, port) = address.rsplit_once(':')?;
        Some(Endpoint { id, host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? })
    }

    /// Returns the Redis port that a member advertises.
    pub fn of(member: &MemberStatus) -> Option<Self> {
        Endpoint::parse(member.id, member.profile.addresses.get(PROTOCOL)?)
    }
}

/// This member's view of the master, which all its connections share.
#[derive(Debug)]
pub struct Sentinel {
    own: Endpoint,
    /// The last known master. It stays during an election.
    master: watch::Sender<Option<Endpoint>>,
    /// The master names that clients have asked for, most recent first. They are kept by user, so
    /// that no user sees or replaces the names of another.
    names: Mutex<BTreeMap<String, VecDeque<Bytes>>>,
}

impl Sentinel {
    pub fn new(own: Endpoint) -> Self {
        Sentinel { own, master: watch::Sender::new(None), names: Mutex::default() }
    }

    /// Follows the leadership until the log stops.
    pub async fn run(&self, service: &Service) {
        let mut leadership = service.watch_leadership();
        loop {
            // An overloaded member may reject the request. The next round repeats it.
            if let Ok(status) = service.status().await {
                self.update_master(&status.node);
            }
            if let Ok(Err(_stopped)) = timeout(REFRESH_INTERVAL, leadership.changed()).await {
                return;
            }
        }
    }

    /// Returns the master, and notifies the subscribers if it has changed.
    pub fn update_master(&self, node: &NodeStatus) -> Option<Endpoint> {
        if node.leader.is_some() {
            let new = Some(self.choose_master(node));
            self.master.send_if_modified(|master| {
                let has_changed = *master != new;
                *master = new;
                has_changed
            });
        }
        self.master.borrow().clone()
    }

    /// Returns the leader. If it has no Redis port, returns the first connected voter that has one,
    /// or else this member.
    fn choose_master(&self, node: &NodeStatus) -> Endpoint {
        let leader = node.members.iter().filter(|member| Some(member.id) == node.leader);
        let voters = node.members.iter().filter(|member| member.votes && is_connected(member));
        // Use the local copy of this member's address, which reaches the log only some time after
        // startup.
        let own = || self.own.clone();
        let endpoint = |member: &MemberStatus| if member.id == node.id { Some(own()) } else { Endpoint::of(member) };
        leader.chain(voters).find_map(endpoint).unwrap_or_else(own)
    }

    pub fn watch_master(&self) -> watch::Receiver<Option<Endpoint>> {
        self.master.subscribe()
    }

    /// Records a master name for later `+switch-master` messages, because a client ignores messages
    /// about other names. All connections of a user share the names, because a client may ask on
    /// one connection and subscribe on another.
    pub fn remember(&self, account: &Account, name: &[u8]) {
        let mut users = self.names.lock();
        let names = users.entry(account.user().unwrap_or_default().to_owned()).or_default();
        names.retain(|known| known != name);
        names.truncate(NAMES_MAX - 1);
        names.push_front(Bytes::copy_from_slice(name));
    }

    /// Returns the default master name, and those that the user of `account` has asked for.
    pub fn names(&self, account: &Account) -> Vec<Bytes> {
        let users = self.names.lock();
        let known = users.get(account.user().unwrap_or_default());
        let others = known.into_iter().flatten().filter(|name| *name != DEFAULT_NAME).cloned();
        [Bytes::from(DEFAULT_NAME)].into_iter().chain(others).collect()
    }
}

/// Returns whether a peer's messages reach this member. This member itself has no `connection`.
fn is_connected(member: &MemberStatus) -> bool {
    member.connection.as_ref().is_none_or(|peer| peer.stream_in)
}
