//! Deadlines on the replicated clock.
//!
//! The clock advances only when a leader proposes a timestamp. A lease granted by entry i expires
//! `ttl` after the first timestamp whose proposer had applied i. So it may expire slightly late,
//! but never early. For example, with a time to live of 5 s:
//!
//! ```text
//! entry 7   grants the lease
//! entry 8   timestamp 100.0 s; its proposer had applied 6: nothing happens
//! entry 9   timestamp 100.1 s; its proposer had applied 8: the lease expires at 105.1 s
//! entry 57  timestamp 105.1 s: the lease expires
//! ```

use super::key::Key;
use super::tree::Tree;

/// When an item expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ends {
    /// Its countdown starts with the first timestamp after the entry at this index.
    AfterEntry(u64),
    /// At this time of the replicated clock, in milliseconds.
    At(u64),
}

/// Items in expiry order. An item is an arbitrary byte string.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Deadlines {
    /// The TTLs of items whose countdown has not started, keyed by entry index and item.
    waiting: Tree<u64>,
    /// Keyed by deadline and item.
    running: Tree<()>,
}

/// Returns a key that sorts by `number`, then by `item`.
pub fn prefixed(number: u64, item: &[u8]) -> Key {
    Key::from(&[&number.to_be_bytes(), item].concat()[..])
}

fn split(key: &[u8]) -> (u64, &[u8]) {
    let (number, item) = key.split_first_chunk().expect("a key starts with a number");
    (u64::from_be_bytes(*number), item)
}

impl Deadlines {
    /// Adds an item, which must not be present.
    pub fn add(&mut self, item: &[u8], ends: Ends, ttl_millis: u64) {
        match ends {
            Ends::AfterEntry(index) => self.waiting.insert(prefixed(index, item), ttl_millis),
            Ends::At(deadline) => self.running.insert(prefixed(deadline, item), ()),
        }
    }

    pub fn remove(&mut self, item: &[u8], ends: Ends) {
        let removed = match ends {
            Ends::AfterEntry(index) => self.waiting.remove(&prefixed(index, item)).is_some(),
            Ends::At(deadline) => self.running.remove(&prefixed(deadline, item)).is_some(),
        };
        assert!(removed, "an item that ends {ends:?} was not added");
    }

    /// Starts the countdown for the items of all entries up to `applied`, and returns their
    /// deadlines.
    pub fn start(&mut self, applied: u64, now: u64) -> Vec<(Vec<u8>, u64)> {
        let due = self.waiting.iter().map(|(key, ttl)| (split(key), *ttl));
        let due = due.take_while(|((index, _), _)| *index <= applied);
        let started: Vec<_> = due.map(|((index, item), ttl)| (index, item.to_vec(), now.saturating_add(ttl))).collect();
        for (index, item, deadline) in &started {
            self.waiting.remove(&prefixed(*index, item));
            self.running.insert(prefixed(*deadline, item), ());
        }
        started.into_iter().map(|(_, item, deadline)| (item, deadline)).collect()
    }

    /// Returns the items that a timestamp starts or expires.
    pub fn affected(&self, applied: u64, now: u64) -> impl Iterator<Item = &[u8]> {
        let starting = self.waiting.iter().map(|(key, _)| split(key)).take_while(move |(index, _)| *index <= applied);
        let ending = self.running.iter().map(|(key, ())| split(key)).take_while(move |(end, _)| *end <= now);
        starting.chain(ending).map(|(_, item)| item)
    }

    /// Returns the first item whose deadline has passed.
    pub fn due(&self, now: u64) -> Option<Vec<u8>> {
        let (deadline, item) = split(&self.running.iter().next()?.0);
        (deadline <= now).then(|| item.to_vec())
    }

    /// Whether an item waits for a timestamp.
    pub fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the earliest deadline.
    pub fn first(&self) -> Option<u64> {
        self.running.iter().next().map(|(key, ())| split(key).0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_starts_with_timestamp_after_entry() {
        let mut deadlines = Deadlines::default();
        deadlines.add(b"a", Ends::AfterEntry(5), 100);
        deadlines.add(b"b", Ends::AfterEntry(6), 50);
        assert_eq!(deadlines.start(4, 1000), [], "the leader had not applied the entry");
        assert_eq!(deadlines.start(5, 1000), [(b"a".to_vec(), 1100)]);
        assert!(deadlines.are_waiting());
        assert_eq!(deadlines.start(9, 1070), [(b"b".to_vec(), 1120)]);
        assert_eq!((deadlines.first(), deadlines.are_waiting()), (Some(1100), false));
        assert_eq!((deadlines.due(1099), deadlines.due(1100)), (None, Some(b"a".to_vec())));
        deadlines.remove(b"a", Ends::At(1100));
        assert_eq!((deadlines.due(1119), deadlines.due(1120)), (None, Some(b"b".to_vec())));
    }
}
