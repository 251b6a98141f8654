//! Orders leases and tokens by their deadlines on one clock.

use super::key::Key;
use super::relocation::Defragment;
use super::tree::Tree;
use crate::clocks::{Instant, StoreInstant};

/// Items in expiry order. An item is an arbitrary byte string.
///
/// An item is overdue once the clock is *past* its deadline. The clock counts whole milliseconds,
/// so a TTL could otherwise end up to one millisecond early.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Deadlines<T = StoreInstant> {
    /// Keyed by deadline and item.
    items: Tree<()>,
    /// The earliest deadline. It is cached, because every log entry checks it.
    first: Option<T>,
}

/// Returns a key that sorts by `number`, then by `item`.
pub fn prefixed(number: u64, item: &[u8]) -> Key {
    Key::concat(&number.to_be_bytes(), item)
}

/// Reverses [`prefixed`].
pub fn split(key: &[u8]) -> (u64, &[u8]) {
    let (number, item) = key.split_first_chunk().expect("a key starts with a number");
    (u64::from_be_bytes(*number), item)
}

impl<T: Instant> Deadlines<T> {
    /// Adds an item, which must not be present.
    pub fn add(&mut self, item: &[u8], deadline: T) {
        self.items.insert(prefixed(deadline.millis(), item), ());
        self.first = Some(self.first.map_or(deadline, |first| first.min(deadline)));
    }

    /// Removes an item, which must be present with this deadline.
    pub fn remove(&mut self, item: &[u8], deadline: T) {
        self.items.remove_existing(&prefixed(deadline.millis(), item), ());
        if self.first == Some(deadline) {
            self.first = self.items.nth(0).map(|(key, ())| T::from_millis(split(key).0));
        }
    }

    /// Returns the tree for defragmentation.
    pub fn tree(&mut self) -> &mut dyn Defragment {
        &mut self.items
    }

    /// Returns the earliest deadline.
    pub fn first(&self) -> Option<T> {
        self.first
    }

    pub fn has_overdue(&self, now: T) -> bool {
        self.first.is_some_and(|first| first < now)
    }

    /// Returns the overdue items, earliest first.
    pub fn overdue(&self, now: T) -> impl Iterator<Item = &[u8]> {
        let items = self.items.iter().map(|(key, ())| split(key));
        items.take_while(move |(deadline, _)| *deadline < now.millis()).map(|(_, item)| item)
    }

    /// Returns the earliest overdue item.
    pub fn first_overdue(&self, now: T) -> Option<Key> {
        if !self.has_overdue(now) {
            return None;
        }
        self.items.nth(0).map(|(key, ())| Key::from(split(key).1))
    }
}
