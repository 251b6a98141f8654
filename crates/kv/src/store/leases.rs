//! Leases and the keys that they keep alive.

use xxhash_rust::xxh3::xxh3_64;

use super::deadlines::{Deadlines, Ends, prefixed};
use super::key::Key;
use super::tree::Tree;

/// Memory for a lease, and for each of its keys besides the name.
const LEASE_BYTES: u64 = 128;
const ATTACHED_KEY_BYTES: u64 = 48;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    pub ttl_millis: u64,
    /// The lease is the time to live of one key, and ends with the next write of that key.
    pub is_of_key: bool,
    pub ends: Ends,
}

impl Lease {
    pub fn expiry(&self) -> Expiry {
        match self.ends {
            Ends::AfterEntry(_) => Expiry::Pending { ttl_millis: self.ttl_millis },
            Ends::At(deadline_millis) => Expiry::At { deadline_millis },
        }
    }

    /// Returns the remaining time to live at this time of the replicated clock.
    pub fn left_millis(&self, now_millis: u64) -> u64 {
        self.expiry().left_millis(now_millis)
    }
}

/// When a lease and its keys expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// The countdown starts with the next timestamp.
    Pending { ttl_millis: u64 },
    /// At this time of the replicated clock.
    At { deadline_millis: u64 },
}

impl Expiry {
    /// Returns the remaining time to live at this time of the replicated clock.
    pub fn left_millis(self, now_millis: u64) -> u64 {
        match self {
            Expiry::Pending { ttl_millis } => ttl_millis,
            Expiry::At { deadline_millis } => deadline_millis.saturating_sub(now_millis),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Leases {
    /// By ID, in big-endian order.
    leases: Tree<Lease>,
    /// The keys of all leases, each prefixed with its lease ID.
    keys: Tree<()>,
    /// The length of the names in `keys`.
    key_bytes: u64,
    deadlines: Deadlines,
    /// Increases with each generated ID.
    pub chosen: u64,
}

impl Leases {
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> u64 {
        self.leases.len() as u64 * LEASE_BYTES + self.keys.len() as u64 * ATTACHED_KEY_BYTES + self.key_bytes
    }

    pub fn get(&self, id: u64) -> Option<Lease> {
        self.leases.get(&id.to_be_bytes()).copied()
    }

    /// Returns all leases in the order of their IDs.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Lease)> {
        self.leases.iter().map(|(id, lease)| (id_of(id), *lease))
    }

    /// Returns the keys of a lease.
    pub fn keys(&self, id: u64) -> impl Iterator<Item = &[u8]> {
        let keys = self.keys.range(&id.to_be_bytes()).map(|(key, ())| key.split_at(8));
        keys.take_while(move |(owner, _)| id_of(owner) == id).map(|(_, key)| key)
    }

    /// Returns an unused lease ID.
    ///
    /// It is a hash, because clients choose small IDs, which would collide with the unlisted
    /// single-key leases. It has 53 bits, because many JSON parsers cannot represent larger
    /// integers.
    pub fn choose_id(&mut self) -> u64 {
        loop {
            self.chosen += 1;
            let id = xxh3_64(&self.chosen.to_le_bytes()) >> 11;
            if id != 0 && self.get(id).is_none() {
                return id;
            }
        }
    }

    /// Adds a lease with a new ID.
    pub fn add(&mut self, id: u64, lease: Lease) {
        self.leases.insert(Key::from(&id.to_be_bytes()[..]), lease);
        self.deadlines.add(&id.to_be_bytes(), lease.ends, lease.ttl_millis);
    }

    /// Restarts a lease's countdown from the entry at `index`. Returns its time to live.
    pub fn renew(&mut self, id: u64, index: u64) -> Option<u64> {
        let lease = self.get(id)?;
        self.set_end(id, lease, Ends::AfterEntry(index));
        Some(lease.ttl_millis)
    }

    fn set_end(&mut self, id: u64, lease: Lease, ends: Ends) {
        self.deadlines.remove(&id.to_be_bytes(), lease.ends);
        self.deadlines.add(&id.to_be_bytes(), ends, lease.ttl_millis);
        self.leases.get_mut(&id.to_be_bytes()).expect("the caller has found it").ends = ends;
    }

    /// Removes a lease without keys.
    pub fn remove(&mut self, id: u64) {
        assert!(self.keys(id).next().is_none(), "lease {id} has keys");
        let lease = self.leases.remove(&id.to_be_bytes()).expect("the lease exists");
        self.deadlines.remove(&id.to_be_bytes(), lease.ends);
    }

    pub fn attach(&mut self, id: u64, key: &[u8]) {
        self.keys.insert(prefixed(id, key), ());
        self.key_bytes += key.len() as u64;
    }

    /// Detaches a key from its lease, and removes a single-key lease.
    pub fn detach(&mut self, id: u64, key: &[u8]) {
        let removed = self.keys.remove(&prefixed(id, key));
        assert!(removed.is_some(), "the key has the lease {id}");
        self.key_bytes -= key.len() as u64;
        if self.get(id).is_some_and(|lease| lease.is_of_key) {
            self.remove(id);
        }
    }

    /// Handles a timestamp: starts the countdown for the leases of all entries up to `applied`.
    pub fn on_clock(&mut self, applied: u64, now: u64) {
        for (id, deadline) in self.deadlines.start(applied, now) {
            self.leases.get_mut(&id).expect("a lease has its deadline while it exists").ends = Ends::At(deadline);
        }
    }

    /// Returns the first expired lease.
    pub fn due(&self, now: u64) -> Option<u64> {
        self.deadlines.due(now).map(|id| id_of(&id))
    }

    /// Returns the leases that a timestamp starts or expires, each followed by its keys.
    pub fn affected(&self, applied: u64, now: u64) -> impl Iterator<Item = &[u8]> {
        let leases = self.deadlines.affected(applied, now);
        leases.flat_map(|id| std::iter::once(id).chain(self.keys(id_of(id))))
    }

    pub fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }
}

fn id_of(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().expect("an ID has eight bytes"))
}
