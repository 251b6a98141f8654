//! Changes that keep the value of their key, such as a new TTL.
//!
//! A snapshot holds only the revisions of their versions. The bytes are those of the key's next
//! change that does not keep them, or those of the current key:
//!
//! ```text
//! revision 2: before: absent,     after: 1
//! revision 3: before: kept,       after: kept     both are 1, from revision 4
//! revision 4: before: 1,          after: 2
//! revision 5: before: kept,       after: kept     both are 2, from the current key
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Chunk, History, Place, Version};
use crate::map::key::Key;
use crate::map::tree::{Count, Tree};
use crate::map::value::Value;

impl History {
    /// Adds a change whose two `versions` have the same bytes.
    pub fn add_kept(&mut self, revision: u64, key: &[u8], previous: u64, versions: [&Value; 2]) {
        let chunk = self.chunk_for(revision);
        let size_before = chunk.size_bytes();
        chunk.put_start(revision, key, previous);
        for version in versions {
            chunk.put_version(Version::Kept(version));
        }
        let grown = chunk.size_bytes() - size_before;
        self.bytes += grown;
    }

    /// Gives the kept versions from a snapshot their bytes. `keys` are the current keys.
    pub(crate) fn restore_kept_bytes(&mut self, keys: &Tree<Value, Count>) {
        // The version of each affected key after the change that is visited next.
        let mut versions = BTreeMap::new();
        let chunks = self.chunks_from(0).filter(|chunk| !chunk.kept.is_empty());
        for change in chunks.flat_map(|chunk| chunk.since(0, 0)) {
            if let Version::Kept(_) = change.after {
                versions.entry(Key::from(change.key)).or_insert_with(|| keys.get(change.key).cloned());
            }
        }
        if versions.is_empty() {
            return;
        }

        let last_revisions = Vec::from_iter(self.chunks_from(0).map(Chunk::last));
        for last in last_revisions.into_iter().rev() {
            let chunk = self.older.get_mut(&last.to_be_bytes()).or(self.newest.as_mut()).expect("the chunk exists");
            let chunk = Arc::make_mut(chunk);
            for nth in (0..chunk.len()).rev() {
                if let Some(version) = versions.get_mut(&Key::from(chunk.key(nth))) {
                    *version = chunk.restore_change(nth, version.take());
                }
            }
        }
    }
}

impl Chunk {
    /// Makes a change share the bytes of `after`, its new version. Returns its previous version, if
    /// that is large.
    fn restore_change(&mut self, nth: usize, after: Option<Value>) -> Option<Value> {
        let change = self.nth(nth);
        let before = match change.before {
            Version::Kept(before) => after.as_ref().map(|after| after.with_revisions(before.revisions())),
            Version::Shared(before) => Some(before.clone()),
            Version::Absent | Version::Small(_) => None,
        };
        let before_place = self.place_of(change.before).filter(|place| matches!(place, Place::Kept(_)));
        let after_place = self.place_of(change.after);
        for (place, value) in [before_place.zip(before.clone()), after_place.zip(after)].into_iter().flatten() {
            *self.value_mut(place) = value;
        }
        before
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::command::{Block, Command, Envelope, FORMAT, JournalChange, KeyRange, LeaseOption, Op, TTL_FORMAT};
    use crate::{Defragmentation, SnapshotCopy, State, read_snapshot, write_snapshot};

    const KEY: &[u8] = b"session";
    const VALUE_BYTES: usize = 200_000;

    fn txn(then: Vec<Op<'_>>) -> Envelope<'_> {
        Envelope { format: TTL_FORMAT, ..Command::Txn(vec![Block { then, ..Block::default() }]).into() }
    }

    fn expire() -> Op<'static> {
        Op::Put { key: KEY.into(), value: None, lease: LeaseOption::TtlMillis(1000), prev: false }
    }

    fn set(byte: u8) -> Op<'static> {
        let value = Some(vec![byte; VALUE_BYTES].into());
        Op::Put { key: KEY.into(), value, lease: LeaseOption::None, prev: false }
    }

    /// Writes the key, and changes its TTL 1,000 times, which fills more than one chunk.
    fn set_and_refresh(state: &mut State, byte: u8) {
        state.apply_one(txn(vec![set(byte)]));
        for _ in 0..1000 {
            assert!(state.apply_one(txn(vec![expire()]))[0].result.is_ok());
        }
    }

    fn snapshot(state: &State) -> Vec<u8> {
        let mut data = Vec::new();
        write_snapshot(state, &mut data).unwrap();
        data
    }

    /// Returns how many copies of a value the history holds.
    fn copies(state: &State) -> usize {
        let versions = state.changes(0, 0).flat_map(|change| [change.before, change.after]);
        BTreeSet::from_iter(versions.filter_map(|version| Some(version.parts()?.1.as_ptr()))).len()
    }

    #[test]
    fn new_ttl_costs_only_metadata() {
        let mut state = State::bootstrapped(1);
        state.apply_one(Command::RecordBackup {
            term: 1,
            record: "",
            journal: JournalChange::Reset { bytes_max: u64::MAX }.into(),
        });
        set_and_refresh(&mut state, 1);
        assert_eq!((state.compacted(), state.revision(), copies(&state)), (1, 1002, 1));
        for bytes in [state.history.bytes(), state.journal.size_bytes()] {
            assert!(bytes < 2 * VALUE_BYTES as u64, "{bytes} bytes");
        }
        assert!(snapshot(&state).len() < 4 * VALUE_BYTES);
        state.defragment(&mut Defragmentation::default(), usize::MAX);
        assert_eq!(copies(&state), 1);
    }

    #[test]
    fn loaded_history_has_the_same_versions_and_size() {
        let mut state = State::bootstrapped(1);
        set_and_refresh(&mut state, 1);
        set_and_refresh(&mut state, 2);
        state.apply_one(txn(vec![Op::Delete { keys: KeyRange::ALL, prev: false }]));
        set_and_refresh(&mut state, 3);
        // Each compaction drops the change that has written one of the values.
        for (revision, values) in [(1, 3), (500, 3), (1500, 2), (2500, 1)] {
            state.apply_one(Command::Compact { revision });
            let loaded = read_snapshot(&snapshot(&state)[..]).unwrap();
            assert!(loaded == state, "compacted to {revision}");
            assert_eq!((copies(&loaded), copies(&state)), (values, values));
            let past_values = values as u64 - 1;
            assert!(state.history.bytes() > past_values * VALUE_BYTES as u64, "the limit counts replaced values");
        }
    }

    /// A snapshot in etcd's format has the value once per version.
    #[test]
    fn listed_versions_stay_within_the_history_limit() {
        let mut state = State::bootstrapped(1);
        set_and_refresh(&mut state, 1);
        let versions_max = state.history_bytes_max() / VALUE_BYTES as u64;
        assert!(versions_max < 1000, "the limit holds {versions_max} versions");

        let copy = SnapshotCopy::new(state);
        let mut revisions = Vec::new();
        let visited = copy.visit_versions(|revision, _, version| {
            assert_eq!(version.unwrap().value.len(), VALUE_BYTES);
            revisions.push(revision);
            Ok(())
        });
        visited.unwrap();
        let first = copy.with(|state| state.first_complete_revision()).unwrap();
        assert_eq!(revisions, Vec::from_iter(first..=1002));
        assert!((versions_max - 1..=versions_max).contains(&(revisions.len() as u64)), "from revision {first}");
    }

    #[test]
    fn value_from_the_same_txn_counts_in_full() {
        let mut state = State::bootstrapped(1);
        set_and_refresh(&mut state, 1);
        state.apply_one(Envelope { is_long: true, ..txn(vec![expire(), set(2), expire()]) });
        state.apply_one(txn(vec![set(3)]));
        assert!(read_snapshot(&snapshot(&state)[..]).unwrap() == state);
        assert_eq!(copies(&state), 3);
    }

    /// Members of version 0.7 must reach the same history, and read the snapshot.
    #[test]
    fn older_format_copies_the_value() {
        let mut state = State::bootstrapped(1);
        for op in [set(1), expire()] {
            state.apply_one(Envelope { format: FORMAT, is_long: true, ..txn(vec![op]) });
        }
        assert!(state.history.bytes() > 3 * VALUE_BYTES as u64);
        assert_eq!(snapshot(&state)[0], 10);
    }
}
