//! The answers to writes with an `Idempotency-Key`. A client that repeats such a write gets the
//! first answer.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::deadlines::{Deadlines, Ends};
use super::key::Key;
use super::tree::Tree;

/// An answer stays for this time. Clients must stop repeating a write earlier.
pub const KEPT_MILLIS: u64 = 60_000;

/// Size of all answers with their IDs. Above it, new writes with an ID are refused: an answer is never
/// forgotten early.
const BYTES_MAX: u64 = 64 << 20;

/// Larger answers are refused earlier: above the first size, up to the second one for all answers. So a
/// client that reads large values in its transactions does not lock out the others. A plain write takes
/// about 60 bytes.
const LIMITS: [(u64, u64); 2] = [(4 << 10, 32 << 20), (128, 48 << 20)];

#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// Hash of the command.
    pub command: u64,
    /// The answer, in the format of `command::to_bytes`.
    pub answer: Bytes,
    pub ends: Ends,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outcomes {
    outcomes: Tree<Outcome>,
    deadlines: Deadlines,
    bytes: u64,
}

/// What is known about a write with an ID.
pub enum Lookup {
    New,
    /// The same command was applied before. Holds its answer.
    Duplicate(Bytes),
    /// The ID belongs to another command.
    OtherCommand,
}

impl Outcomes {
    pub fn look_up(&self, id: &[u8], command: &[u8]) -> Lookup {
        match self.outcomes.get(id) {
            None => Lookup::New,
            Some(outcome) if outcome.command == xxh3_64(command) => Lookup::Duplicate(outcome.answer.clone()),
            Some(_) => Lookup::OtherCommand,
        }
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Returns whether an answer of this size can be kept, while there is room for small ones.
    pub fn may_keep(&self, id: &[u8], answer_bytes: u64) -> bool {
        let bytes = id.len() as u64 + answer_bytes;
        let limit = LIMITS.iter().find(|(size, _)| bytes > *size);
        limit.is_none_or(|(_, bytes_max)| self.bytes + bytes <= *bytes_max)
    }

    /// Keeps the answer to a new write of the entry at `index`.
    pub fn keep(&mut self, id: &[u8], command: &[u8], answer: Bytes, index: u64) {
        self.add(id, Outcome { command: xxh3_64(command), answer, ends: Ends::AfterEntry(index) });
    }

    pub fn add(&mut self, id: &[u8], outcome: Outcome) {
        self.bytes += size_bytes(id, &outcome);
        self.deadlines.add(id, outcome.ends, KEPT_MILLIS);
        self.outcomes.insert(Key::from(id), outcome);
    }

    /// Handles a clock reading: forgets the answers whose time has passed.
    pub fn on_clock(&mut self, applied: u64, now: u64) {
        for (id, deadline) in self.deadlines.start(applied, now) {
            self.outcomes.get_mut(&id).expect("an answer has its deadline while it exists").ends = Ends::At(deadline);
        }
        while let Some(id) = self.deadlines.due(now) {
            let outcome = self.outcomes.remove(&id).expect("an answer exists until its deadline");
            self.deadlines.remove(&id, outcome.ends);
            self.bytes -= size_bytes(&id, &outcome);
        }
    }

    pub fn len(&self) -> usize {
        self.outcomes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.outcomes.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Outcome)> {
        self.outcomes.iter().map(|(id, outcome)| (id, outcome))
    }

    pub fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }
}

fn size_bytes(id: &[u8], outcome: &Outcome) -> u64 {
    (id.len() + outcome.answer.len()) as u64
}
