//! Long random histories of appends, compactions and restarts. They use many small segments, and
//! most of these are removed. Each restart must recover the same content as a simple model.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Step {
    /// Appends `count` entries, starting `back` entries before the end. Committed entries are not
    /// replaced. With `older`, the new entries have the term of the entry before them, because a
    /// new leader can overwrite entries with entries of an older term.
    Append {
        count: u64,
        back: u64,
        older: bool,
    },
    /// Compacts up to `below` entries before the commit index.
    Compact {
        below: u64,
    },
    PrepareSpare,
    /// Restarts, possibly with a different segment size.
    Reopen {
        segment_bytes: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..6u64, 0..4u64, any::<bool>()).prop_map(|(count, back, older)| Step::Append { count, back, older }),
        2 => (0..12u64).prop_map(|below| Step::Compact { below }),
        1 => Just(Step::PrepareSpare),
        1 => (0..3u64).prop_map(|more| Step::Reopen { segment_bytes: SEGMENT_BYTES + 509 * more }),
    ]
}

/// The log positions that the model's content implies. An empty log has the initial state, at index
/// 1 and term 1. A compaction never removes the last entry, because that entry is not committed.
impl Model {
    fn compacted_index(&self) -> u64 {
        self.entries.first_key_value().map_or(1, |(index, _)| index - 1)
    }

    fn commit_index(&self) -> u64 {
        self.hard_state.commit.max(1)
    }

    fn last_index(&self) -> u64 {
        self.entries.last_key_value().map_or(1, |(index, _)| *index)
    }

    fn term(&self) -> u64 {
        self.hard_state.term.max(1)
    }
}

/// A log, and the model of what it must contain.
struct ModeledLog {
    disk: MemoryDisk,
    wal: Wal,
    model: Model,
    boot: u64,
}

impl ModeledLog {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        let wal = create(&disk).unwrap();
        ModeledLog { disk, wal, model: Model::default(), boot: 100 }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Append { count, back, older } => self.append(count, back, older),
            Step::Compact { below } => self.compact(below),
            Step::PrepareSpare => self.wal.prepare_spare().unwrap(),
            Step::Reopen { segment_bytes } => self.reopen_and_compare(segment_bytes),
        }
    }

    /// Appends entries, and commits all entries before them.
    fn append(&mut self, count: u64, back: u64, older: bool) {
        let model = &self.model;
        let start = (model.last_index().saturating_sub(back) + 1).max(model.commit_index() + 1);
        // Only a new leader replaces entries.
        let term = if start <= model.last_index() { model.term() + 1 } else { model.term() };
        let entry_term = match model.entries.get(&(start - 1)) {
            Some(previous) if older => previous.term,
            Some(_) | None => term,
        };
        let mut append = append(entry_term, start..start + count);
        append.hard_state.as_mut().expect("the append has a hard state").term = term;

        self.wal.append(std::slice::from_ref(&append)).unwrap();
        self.model = model.with(&append);
    }

    /// Does nothing if the entry is already compacted.
    fn compact(&mut self, below: u64) {
        let index = self.model.commit_index().saturating_sub(below);
        let Some(entry) = self.model.entries.get(&index) else { return };
        self.wal.compact(position(index, entry.term)).unwrap();
        self.model = self.model.clone().above(index);
    }

    fn reopen_and_compare(&mut self, segment_bytes: u64) {
        let (wal, recovered) = open_with(&self.disk, segment_bytes).unwrap();
        self.wal = wal;
        self.boot += 1;
        assert_eq!(recovered.boot, self.boot, "the boot number rises although the clock is behind");
        assert_eq!(Model::from(&recovered), self.model);
        assert_eq!(recovered.compacted.map_or(1, |position| position.index), self.model.compacted_index());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn random_history_is_recovered_at_every_start(steps in prop::collection::vec(step(), 1..120)) {
        let mut log = ModeledLog::new();
        for step in steps {
            log.take(step);
        }
        log.reopen_and_compare(SEGMENT_BYTES);
    }
}
