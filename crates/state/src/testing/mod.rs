//! Helpers for tests, the simulation and the fuzzer.

pub mod fuzzing;
mod tampering;

use std::slice;

use raftkv_cluster::{LogPosition, Timestamp};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::Envelope;
use crate::{EntryHeader, Results, State};

impl State {
    /// Applies an entry with one envelope, at the time of the last entry.
    pub fn apply_one<'a>(&mut self, envelope: impl Into<Envelope<'a>>) -> Results {
        self.apply_after(0, envelope)
    }

    /// Applies an entry with one envelope, `millis` after the last entry.
    pub fn apply_after<'a>(&mut self, millis: u64, envelope: impl Into<Envelope<'a>>) -> Results {
        let envelope = envelope.into();
        let time = self.log_time.after(millis);
        let entry = EntryHeader { log_hash: self.next_log_hash(time, &envelope), ..self.next_entry(1, time) };
        self.before_entry(&entry, slice::from_ref(&envelope), &());
        let results = self.apply(entry.position, &envelope, &());
        self.after_entry(&());
        results
    }

    /// Returns the hash that the log would have after a write of member 1 in term 1. The recorded
    /// snapshots of the tests contain it.
    fn next_log_hash(&self, time: Timestamp, envelope: &Envelope<'_>) -> u64 {
        let stamp = [time.clock_millis, time.unix_millis].map(u64::to_le_bytes);
        let request = [1, 1, self.applied + 1].map(u64::to_le_bytes);
        let context = [stamp.as_flattened(), &[0], request.as_flattened()].concat();
        let seed = xxh3_64_with_seed(&context, self.log_hash.rotate_left(1) ^ 1);
        xxh3_64_with_seed(&envelope.encode().expect("the envelope is valid"), seed)
    }

    /// Returns the header of the next entry, in a term that did not begin with a transfer.
    pub(crate) fn next_entry(&self, term: u64, time: Timestamp) -> EntryHeader {
        let position = LogPosition { index: self.applied + 1, term };
        EntryHeader { position, time: Some(time), is_transferred: false, log_hash: self.log_hash }
    }
}
