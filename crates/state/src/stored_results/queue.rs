//! Holds the stored results in the order of their arrival, packed into chunks.
//!
//! A result needs no allocation of its own. Copies of the state share all chunks, and a write copies
//! at most the last one, which is small.

use std::collections::VecDeque;
use std::sync::Arc;

use raftkv_base::rare_paths::Threshold;

use super::StoredResult;
use crate::clocks::StoreInstant;

/// A chunk is closed when it has this many results or this many bytes. So a large result is the last
/// of its chunk, and is never copied again.
const CHUNK_RESULTS_MAX: u32 = 256;
const CHUNK_BYTES_MAX: Threshold = Threshold { normal: 16 << 10, tiny: 100 };

/// The address of a result. Each chunk takes [`CHUNK_RESULTS_MAX`] consecutive positions, even if it
/// has fewer results.
///
/// Positions wrap around. The limit on the size of all results keeps them unique.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position(u32);

impl Position {
    /// Returns the position from which the later results are found.
    pub fn next(self) -> Self {
        self.plus(1)
    }

    fn plus(self, count: u32) -> Self {
        Position(self.0.wrapping_add(count))
    }
}

/// A first-in, first-out queue of results.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// The position at which the first chunk begins.
    start: Position,
    closed: Arc<VecDeque<Arc<Chunk>>>,
    /// The chunk that takes new results. It follows the closed ones.
    open: Arc<Chunk>,
}

#[derive(Debug, Clone, Default)]
struct Chunk {
    headers: Vec<Header>,
    /// The ID and the encoded result for each header.
    bytes: Vec<u8>,
}

#[derive(Debug, Clone, Copy)]
struct Header {
    command: u64,
    deadline: StoreInstant,
    /// Offsets into [`Chunk::bytes`]. The result ends where the next ID starts.
    id_start: u32,
    result_start: u32,
}

impl Queue {
    /// Returns an empty queue whose positions soon wrap around.
    #[cfg(test)]
    pub fn about_to_wrap() -> (Self, Position) {
        let start = Position(0_u32.wrapping_sub(2 * CHUNK_RESULTS_MAX));
        (Queue { start, ..Queue::default() }, start)
    }

    /// Appends a result.
    pub fn push(&mut self, stored: StoredResult<'_>) -> Position {
        let open = Arc::make_mut(&mut self.open);
        let position = self.start.plus(self.closed.len() as u32 * CHUNK_RESULTS_MAX + open.headers.len() as u32);
        open.push(stored);
        if open.headers.len() == CHUNK_RESULTS_MAX as usize || open.bytes.len() >= CHUNK_BYTES_MAX.get() {
            // Unlike the original, the clone has no spare capacity.
            let closed = open.clone();
            *open = Chunk::default();
            Arc::make_mut(&mut self.closed).push_back(Arc::new(closed));
        }
        position
    }

    /// Returns a result whose chunk has not been dropped.
    pub fn get(&self, position: Position) -> StoredResult<'_> {
        let (chunk, slot) = self.locate(position);
        self.chunk(chunk).get(slot)
    }

    /// Returns the results at and after a position, in the order of their arrival.
    pub fn iter_from(&self, position: Position) -> impl Iterator<Item = (Position, StoredResult<'_>)> {
        let (first_chunk, first_slot) = self.locate(position);
        (first_chunk..=self.closed.len()).flat_map(move |number| {
            let chunk = self.chunk(number);
            let start = self.start.plus(number as u32 * CHUNK_RESULTS_MAX);
            let skipped = if number == first_chunk { first_slot } else { 0 };
            (skipped..chunk.headers.len()).map(move |slot| (start.plus(slot as u32), chunk.get(slot)))
        })
    }

    /// Frees the chunks that lie before a position's chunk.
    pub fn drop_before(&mut self, position: Position) {
        let (count, _) = self.locate(position);
        if count > 0 {
            Arc::make_mut(&mut self.closed).drain(..count);
            self.start = self.start.plus(count as u32 * CHUNK_RESULTS_MAX);
        }
    }

    /// Sorts positions by the IDs of their results.
    ///
    /// Reading an ID misses the CPU cache, so the comparisons use a [`sort_key`] of seven bytes. IDs
    /// that share those bytes, such as the IDs of one user, are then sorted by their next seven.
    pub fn sort_by_id(&self, positions: &mut [Position]) {
        let mut items = Vec::from_iter(positions.iter().map(|position| (0, *position)));
        let mut unsorted = vec![(0..items.len(), 0)];
        while let Some((range, shared_bytes)) = unsorted.pop() {
            let mut start = range.start;
            let part = &mut items[range];
            for (key, position) in &mut *part {
                *key = sort_key(&self.get(*position).id[shared_bytes..]);
            }
            part.sort_unstable_by_key(|(key, _)| *key);
            for equal in part.chunk_by(|(one, _), (other, _)| one == other) {
                if equal.len() > 1 {
                    unsorted.push((start..start + equal.len(), shared_bytes + SORT_KEY_BYTES));
                }
                start += equal.len();
            }
        }
        for (position, (_, sorted)) in positions.iter_mut().zip(items) {
            *position = sorted;
        }
    }

    /// Returns the number of a position's chunk, and its slot in that chunk.
    fn locate(&self, position: Position) -> (usize, usize) {
        let offset = position.0.wrapping_sub(self.start.0);
        ((offset / CHUNK_RESULTS_MAX) as usize, (offset % CHUNK_RESULTS_MAX) as usize)
    }

    fn chunk(&self, number: usize) -> &Chunk {
        self.closed.get(number).unwrap_or(&self.open)
    }
}

impl Chunk {
    fn push(&mut self, StoredResult { id, command, result, deadline }: StoredResult<'_>) {
        let offset = |bytes: usize| u32::try_from(bytes).expect("an ID is far shorter than 4 GiB");
        let (id_start, result_start) = (offset(self.bytes.len()), offset(self.bytes.len() + id.len()));
        self.headers.push(Header { command, deadline, id_start, result_start });
        self.bytes.extend_from_slice(id);
        self.bytes.extend_from_slice(result);
    }

    fn get(&self, slot: usize) -> StoredResult<'_> {
        let Header { command, deadline, id_start, result_start } = self.headers[slot];
        let end = self.headers.get(slot + 1).map_or(self.bytes.len(), |next| next.id_start as usize);
        let id = &self.bytes[id_start as usize..result_start as usize];
        StoredResult { id, command, result: &self.bytes[result_start as usize..end], deadline }
    }
}

const SORT_KEY_BYTES: usize = 7;

/// Returns a number that sorts like the first seven bytes of an ID. Its last byte is their count, so
/// that a short ID comes before the same ID with zeros appended.
fn sort_key(id: &[u8]) -> u64 {
    let len = id.len().min(SORT_KEY_BYTES);
    let mut key = [0; SORT_KEY_BYTES + 1];
    key[..len].copy_from_slice(&id[..len]);
    key[SORT_KEY_BYTES] = len as u8;
    u64::from_be_bytes(key)
}
