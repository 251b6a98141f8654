//! Times that the replicated clock measures.
//!
//! The clock of the state stands still between two readings that a leader proposes. A lease granted by
//! entry i expires `ttl` after the first reading whose proposer had applied i. So it may end a little
//! late, and never early. For example, with a time to live of 5 s:
//!
//! ```text
//! entry 7   grants the lease
//! entry 8   reads 100.0 s; its proposer had applied 6: nothing happens
//! entry 9   reads 100.1 s; its proposer had applied 8: the lease ends at 105.1 s
//! entry 57  reads 105.1 s: the lease ends
//! ```

use super::key::Key;
use super::tree::Tree;

/// When an item ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ends {
    /// Its time starts with the first clock reading that comes after the entry at this index.
    AfterEntry(u64),
    /// At this time of the replicated clock, in milliseconds.
    At(u64),
}

/// Items in the order in which they end. An item is any bytes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Deadlines {
    /// Items whose time has not started, after the index of their entry, with their time to live.
    waiting: Tree<u64>,
    /// Items, each after its deadline.
    running: Tree<()>,
}

fn place(number: u64, item: &[u8]) -> Key {
    Key::from(&[&number.to_be_bytes(), item].concat()[..])
}

fn split(place: &[u8]) -> (u64, &[u8]) {
    let (number, item) = place.split_first_chunk().expect("a place starts with a number");
    (u64::from_be_bytes(*number), item)
}

impl Deadlines {
    /// Adds an item that an entry starts. An item must not be added twice.
    pub fn add(&mut self, item: &[u8], ends: Ends, ttl_millis: u64) {
        match ends {
            Ends::AfterEntry(index) => self.waiting.insert(place(index, item), ttl_millis),
            Ends::At(deadline) => self.running.insert(place(deadline, item), ()),
        }
    }

    pub fn remove(&mut self, item: &[u8], ends: Ends) {
        let removed = match ends {
            Ends::AfterEntry(index) => self.waiting.remove(&place(index, item)).is_some(),
            Ends::At(deadline) => self.running.remove(&place(deadline, item)).is_some(),
        };
        assert!(removed, "an item that ends {ends:?} was not added");
    }

    /// Starts the time of the items of all entries up to `applied`, and returns each with its
    /// deadline.
    pub fn start(&mut self, applied: u64, now: u64) -> Vec<(Vec<u8>, u64)> {
        let due = self.waiting.iter().map(|(place, ttl)| (split(place), *ttl));
        let due = due.take_while(|((index, _), _)| *index <= applied);
        let started: Vec<_> = due.map(|((index, item), ttl)| (index, item.to_vec(), now.saturating_add(ttl))).collect();
        for (index, item, deadline) in &started {
            self.waiting.remove(&place(*index, item));
            self.running.insert(place(*deadline, item), ());
        }
        started.into_iter().map(|(_, item, deadline)| (item, deadline)).collect()
    }

    /// Returns the items that a clock reading starts or ends.
    pub fn affected(&self, applied: u64, now: u64) -> impl Iterator<Item = &[u8]> {
        let starting =
            self.waiting.iter().map(|(place, _)| split(place)).take_while(move |(index, _)| *index <= applied);
        let ending = self.running.iter().map(|(place, ())| split(place)).take_while(move |(end, _)| *end <= now);
        starting.chain(ending).map(|(_, item)| item)
    }

    /// Returns the first item whose deadline has passed.
    pub fn due(&self, now: u64) -> Option<Vec<u8>> {
        let (deadline, item) = split(&self.running.iter().next()?.0);
        (deadline <= now).then(|| item.to_vec())
    }

    /// Whether an item waits for a clock reading.
    pub fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the earliest deadline.
    pub fn first(&self) -> Option<u64> {
        self.running.iter().next().map(|(place, ())| split(place).0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_starts_with_clock_reading_after_entry() {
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
