//! Applies the records of a log in order and builds the recovered state. It does no I/O.
//!
//! The log is append-only, so later records override earlier ones. For example, after the entries
//! 5, 6 and 7, another entry 6 replaces both 6 and 7. `recovery` feeds the records to
//! [`RecordReplay`], which keeps only the index and the term of each entry.

use std::collections::BTreeMap;

use raft::eraftpb::HardState;
use raftkv_cluster::{BOOTSTRAP, LogPosition, Member, MemberId};

use super::terms::Terms;
use crate::record::Record;
use crate::snapshot::Meta;

/// The state built from the records applied so far.
#[derive(Debug, Default)]
pub struct RecordReplay {
    /// `None` until the bootstrap record was applied.
    pub initial_members: Option<Vec<Member>>,
    pub boot: u64,
    pub hard_state: HardState,
    pub directory_ids: BTreeMap<MemberId, u64>,
    pub entries: Terms,
    /// The entry before the first one in the log. It is `BOOTSTRAP`, the position of the initial
    /// state, if the log was never compacted.
    ///
    /// `None` if a compaction removed the oldest segments and its record has not been applied yet.
    pub base: Option<LogPosition>,
    /// The index of the log's last entry, according to the latest compaction record.
    pub compacted_last: u64,
}

impl RecordReplay {
    /// Creates an empty state. `from_start` is true if the log still has its first segment.
    pub fn new(from_start: bool) -> Self {
        RecordReplay { base: from_start.then_some(BOOTSTRAP), ..RecordReplay::default() }
    }

    /// Applies a record. An error says why the record cannot follow the earlier ones.
    pub fn apply(&mut self, record: Record) -> Result<(), String> {
        match record {
            Record::Bootstrap(initial_members) => self.initial_members = Some(initial_members),
            Record::Boot(number) => self.boot = self.boot.max(number),
            Record::HardState(state) => self.hard_state = state,
            Record::DirectoryId { member, directory_id } => {
                self.directory_ids.insert(member, directory_id);
            }
            Record::Entry(entry) => self.apply_entry(LogPosition { index: entry.index, term: entry.term })?,
            Record::Compacted { base, last } => self.apply_compaction(base, last)?,
        }
        Ok(())
    }

    /// Adds an entry. It replaces an existing entry at its index and all entries after that.
    fn apply_entry(&mut self, position: LogPosition) -> Result<(), String> {
        let index = position.index;
        // The lowest index that this entry may have.
        let first = match (self.base, self.entries.first()) {
            (Some(base), _) => base.index.saturating_add(1),
            (None, Some(first)) if first <= index => first,
            // The log's start is still unknown. The entry is the first one, or replaces all entries
            // so far.
            (None, _) => index,
        };
        let next = first.saturating_add(self.entries.len());
        if !(first..=next).contains(&index) {
            return Err(format!("found entry {index}, expected {first} to {next}"));
        }
        self.entries.truncate_from(index);
        self.entries.push(position);
        Ok(())
    }

    /// Keeps only the entries after `position` up to `last`, and checks that none is missing.
    fn apply_compaction(&mut self, position: LogPosition, last: u64) -> Result<(), String> {
        let index = position.index;
        if last < index || self.base.is_some_and(|base| index < base.index) {
            let LogPosition { index: base, term: base_term } = self.base.unwrap_or_default();
            return Err(format!(
                "the compaction record for entries {index} to {last} does not fit a log that begins after entry {base} \
                 of term {base_term}"
            ));
        }

        self.compacted_last = last;
        self.entries.remove_up_to(index);
        if let Some(next) = last.checked_add(1) {
            self.entries.truncate_from(next);
        }

        let ends_at = self.entries.last();
        if self.entries.len() == last - index {
            self.base = Some(position);
            Ok(())
        } else if self.base.is_none() && ends_at.is_none_or(|end| end == last) {
            // Only the oldest entries are missing, or all of them. That is expected if a later
            // compaction has removed their segments, and the record of that compaction will set
            // `base`. If no such record follows, recovery fails.
            Ok(())
        } else {
            Err(format!("entries between {index} and {last} are missing"))
        }
    }

    /// Makes the log begin after `snapshot`. Fails unless the records applied so far contain every
    /// entry after the snapshot.
    ///
    /// A snapshot that the member has taken itself always covers a prefix of its log. A snapshot
    /// from another member belongs to the log only if the log has recorded its installation.
    pub fn begin_after(&mut self, snapshot: &Meta) -> Result<(), String> {
        let position = snapshot.position();
        if !(snapshot.is_local || self.base == Some(position)) || !self.entries.continues(position) {
            return Err(format!("the log does not continue the snapshot of entry {}", position.index));
        }
        self.apply_compaction(position, self.entries.last().unwrap_or(self.compacted_last))
    }

    /// Returns true if the record says that a snapshot replaced the whole log, including entries
    /// with a higher index.
    pub fn is_reset(record: &Record) -> bool {
        matches!(record, Record::Compacted { base, last } if *last == base.index)
    }

    /// Returns the hard state with a commit index that covers all compacted entries. A compaction
    /// can be durable before the commit index that allowed it.
    pub fn hard_state(&self) -> HardState {
        let mut state = self.hard_state.clone();
        if let Some(base) = self.base
            && base != BOOTSTRAP
        {
            state.commit = state.commit.max(base.index);
        }
        state
    }

    pub fn last_index(&self) -> u64 {
        match self.entries.last() {
            Some(last) => last,
            None => self.base.map_or(0, |base| base.index),
        }
    }

    /// Checks that the records form a complete log.
    pub fn check(&self) -> Result<(), String> {
        if self.initial_members.is_none() {
            return Err("the bootstrap record is missing".to_owned());
        }
        if self.base.is_none() {
            return Err("earlier segments are missing".to_owned());
        }
        let commit = self.hard_state.commit;
        let last = self.last_index();
        if commit > last {
            return Err(format!("entry {commit} was committed, but the log ends at entry {last}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn entry(term: u64, index: u64) -> Record {
        let mut entry = Entry::new();
        entry.term = term;
        entry.index = index;
        Record::Entry(entry)
    }

    fn replay(from_start: bool, records: Vec<Record>) -> Result<Vec<Record>, String> {
        let mut replay = RecordReplay::new(from_start);
        replay.initial_members = Some(Vec::new());
        records.into_iter().try_for_each(|record| replay.apply(record))?;
        replay.check()?;
        let first = replay.entries.first().unwrap_or(1);
        let end = replay.entries.last().map_or(1, |last| last + 1);
        Ok((first..end).map(|index| entry(replay.entries.at(index).expect("it is contiguous"), index)).collect())
    }

    #[test]
    fn later_entry_replaces_its_index_and_the_rest() {
        let log = vec![entry(1, 2), entry(1, 3), entry(1, 4), entry(2, 3)];
        assert_eq!(replay(true, log).unwrap(), [entry(1, 2), entry(2, 3)]);
    }

    #[test]
    fn gap_between_entries_is_an_error() {
        assert!(replay(true, vec![entry(1, 3)]).unwrap_err().contains("entry 3"));
        assert!(replay(true, vec![entry(1, 2), entry(1, 4)]).is_err());
        assert!(replay(true, vec![entry(1, 1)]).is_err());
        assert!(replay(true, vec![entry(1, 0)]).is_err());
    }

    #[test]
    fn commit_beyond_the_last_entry_is_an_error() {
        let commit = |commit| {
            let mut state = HardState::new();
            state.commit = commit;
            Record::HardState(state)
        };
        replay(true, vec![entry(1, 2), commit(2)]).unwrap();
        assert!(replay(true, vec![entry(1, 2), commit(3)]).unwrap_err().contains("the log ends at entry 2"));
    }

    #[test]
    fn compaction_keeps_entries_up_to_last() {
        let log = |last| {
            vec![
                entry(1, 2),
                entry(1, 3),
                entry(1, 4),
                Record::Compacted { base: LogPosition { index: 3, term: 1 }, last },
            ]
        };
        assert_eq!(replay(true, log(4)).unwrap(), [entry(1, 4)]);
        // A snapshot replaced the log, because its entries conflicted with the snapshot.
        assert_eq!(replay(true, log(3)).unwrap(), []);
        assert!(replay(true, log(5)).unwrap_err().contains("missing"));
    }

    /// The oldest segments were removed. Only the compaction record says where the log begins.
    #[test]
    fn log_without_first_segments_needs_a_compaction() {
        let compacted = Record::Compacted { base: LogPosition { index: 7, term: 1 }, last: 8 };
        assert_eq!(
            replay(false, vec![entry(1, 6), entry(1, 7), entry(1, 8), compacted.clone()]).unwrap(),
            [entry(1, 8)]
        );
        assert_eq!(
            replay(false, vec![entry(1, 8), compacted.clone(), entry(1, 9)]).unwrap(),
            [entry(1, 8), entry(1, 9)]
        );
        // Later entries replace the old ones, starting before the first remaining record.
        assert_eq!(
            replay(false, vec![entry(1, 9), entry(2, 7), entry(2, 8), compacted.clone()]).unwrap(),
            [entry(2, 8)]
        );
        assert!(replay(false, vec![entry(1, 9), compacted]).is_err());
        assert!(replay(false, vec![entry(1, 8)]).unwrap_err().contains("are missing"));
    }

    /// The oldest remaining segment holds the record of an old compaction. A later compaction
    /// removed the segments with the entries that the old one kept.
    #[test]
    fn old_compaction_record_needs_the_later_one() {
        let compacted = |index, last| Record::Compacted { base: LogPosition { index, term: 1 }, last };
        let log = vec![entry(1, 7), compacted(3, 7), entry(1, 8), compacted(7, 8), entry(1, 9)];
        assert_eq!(replay(false, log).unwrap(), [entry(1, 8), entry(1, 9)]);
        let log = vec![compacted(3, 7), entry(1, 8), entry(1, 9), compacted(8, 9)];
        assert_eq!(replay(false, log).unwrap(), [entry(1, 9)]);
        assert!(
            replay(false, vec![entry(1, 7), compacted(3, 7), entry(1, 8)]).is_err(),
            "there is no later compaction"
        );
        assert!(
            replay(false, vec![entry(1, 6), compacted(3, 7), entry(1, 7), compacted(5, 7)]).is_err(),
            "entry 7 is missing"
        );
    }

    #[test]
    fn compaction_that_goes_backwards_is_an_error() {
        let compacted = |index, last| Record::Compacted { base: LogPosition { index, term: 2 }, last };
        assert_eq!(replay(true, vec![compacted(5, 5), compacted(5, 5)]).unwrap(), []);
        for (index, last) in [(4, 4), (7, 6)] {
            let error = replay(true, vec![compacted(5, 5), compacted(index, last)]).unwrap_err();
            let ending = format!("{index} to {last} does not fit a log that begins after entry 5 of term 2");
            assert!(error.ends_with(&ending), "{error}");
        }
    }
}
