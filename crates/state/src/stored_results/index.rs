//! Finds the position of a stored result by its ID.
//!
//! The index is a hash table in many shards. Copies of the state share the shards, so a write after a
//! copy duplicates one shard and not the whole table. A shard also grows in microseconds, whereas a
//! single table would block the readers for milliseconds.
//!
//! Clients choose the IDs, so the hash function has a secret key. That key differs between members.
//! The state is deterministic nevertheless, because the index offers no way to iterate.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use hashbrown::HashTable;

use super::queue::Position;

const SHARDS: usize = 512;

/// A map from IDs to positions. It holds only a part of each ID's hash, and not the ID.
#[derive(Debug, Clone)]
pub struct Index {
    hasher: RandomState,
    /// Empty until the first insertion, because each script runs on a new state without results.
    shards: Arc<Vec<Arc<HashTable<Slot>>>>,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    /// The bits of the hash that do not select the shard. With them, a shard can grow without
    /// reading an ID.
    tag: u32,
    position: Position,
}

impl Default for Index {
    #[expect(clippy::disallowed_methods, reason = "no result depends on the key of the hash function")]
    fn default() -> Self {
        Index { hasher: RandomState::new(), shards: Arc::default() }
    }
}

impl Index {
    /// Returns the position of an ID. `has_id` tells whether the result at a position has that ID.
    pub fn find(&self, id: &[u8], has_id: impl Fn(Position) -> bool) -> Option<Position> {
        let (shard, tag) = self.hash(id);
        let slot = self.shards.get(shard)?.find(table_hash(tag), |slot| slot.tag == tag && has_id(slot.position))?;
        Some(slot.position)
    }

    /// Adds an ID, which must not be present.
    pub fn insert(&mut self, id: &[u8], position: Position) {
        let (shard, tag) = self.hash(id);
        self.shard_mut(shard).insert_unique(table_hash(tag), Slot { tag, position }, |slot| table_hash(slot.tag));
    }

    /// Removes an ID, which must be present with this position.
    pub fn remove(&mut self, id: &[u8], position: Position) {
        let (shard, tag) = self.hash(id);
        let shard = self.shard_mut(shard);
        shard.find_entry(table_hash(tag), |slot| slot.position == position).expect("each result is indexed").remove();
        // This has an effect only once the shard is less than a quarter full.
        shard.shrink_to(2 * shard.len(), |slot| table_hash(slot.tag));
    }

    /// Returns the shard and the tag of an ID.
    fn hash(&self, id: &[u8]) -> (usize, u32) {
        let hash = self.hasher.hash_one(id);
        ((hash >> 32) as usize % SHARDS, hash as u32)
    }

    fn shard_mut(&mut self, shard: usize) -> &mut HashTable<Slot> {
        let shards = Arc::make_mut(&mut self.shards);
        shards.resize_with(SHARDS, Arc::default);
        Arc::make_mut(&mut shards[shard])
    }
}

/// Repeats a tag, because the table uses both the lowest and the highest bits of a hash.
fn table_hash(tag: u32) -> u64 {
    (u64::from(tag) << 32) | u64::from(tag)
}
