//! Long random histories of appends, compactions and restarts. They use many small segments, and
//! most of these are removed. Each restart must recover the same content as a simple model.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Step {
    /// Appends `count` entries, starting `back` entries before the end. Committed entries are not
    /// replaced. With `older`, the new entries have the term of the entry before them: a new leader
    /// can replace entries with such older ones.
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

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn random_history_is_recovered_at_every_start(steps in prop::collection::vec(step(), 1..120)) {
        let disk = MemoryDisk::new();
        let mut wal = create(&disk).unwrap();
        let (mut model, mut starts) = (Model::default(), 0);
        let (mut base, mut committed, mut last, mut term) = (1, 1, 1, 1);
        for step in steps.into_iter().chain([Step::Reopen { segment_bytes: SEGMENT_BYTES }]) {
            match step {
                Step::Append { count, back, older } => {
                    let start = (last + 1 - back.min(last)).max(committed + 1);
                    term += u64::from(start <= last);
                    let term_before = model.entries.get(&(start - 1)).map_or(term, |entry| entry.term);
                    let mut append = append(if older { term_before } else { term }, start..start + count);
                    append.hard_state.as_mut().expect("the append has a hard state").term = term;
                    wal.append(std::slice::from_ref(&append)).unwrap();
                    model = model.with(&append);
                    (committed, last) = (start - 1, start + count - 1);
                }
                Step::Compact { below } => {
                    let index = committed.saturating_sub(below).max(base);
                    if let Some(entry) = model.entries.get(&index) {
                        wal.compact(LogPosition { index, term: entry.term }).unwrap();
                        model = model.above(index);
                        base = index;
                    }
                }
                Step::PrepareSpare => wal.prepare_spare().unwrap(),
                Step::Reopen { segment_bytes } => {
                    let (opened, recovered) = open_with(&disk, segment_bytes).unwrap();
                    starts += 1;
                    prop_assert_eq!(recovered.boot, 100 + starts, "the clock is behind");
                    prop_assert_eq!(&Model::from(&recovered), &model);
                    prop_assert_eq!(recovered.compacted.map_or(1, |base| base.index), base);
                    wal = opened;
                }
            }
        }
    }
}
