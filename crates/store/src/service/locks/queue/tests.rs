use fastrand::Rng;

use super::*;
use crate::command::{Block, Command, Envelope, LeaseOption, Op};
use crate::state::Cost;

fn put(key: String) -> Op<'static> {
    Op::Put { key: key.into_bytes().into(), value: Some(b"v".into()), lease: LeaseOption::None, prev: false }
}

fn write(state: &mut State, then: Vec<Op<'_>>) {
    state.apply_one(Envelope { is_long: true, ..Command::Txn(vec![Block { then, ..Block::default() }]).into() });
}

fn queue(prefix: &str) -> KeyRange<'_> {
    KeyRange::Prefix(prefix.as_bytes().into())
}

/// Clients write the keys of two nested queues directly. Some lookups read an older copy of the
/// state, and some follow a compaction, a snapshot without history, or many other changes.
#[test]
fn lookup_agrees_with_a_scan() {
    for seed in 0..20 {
        let mut rng = Rng::with_seed(seed);
        let (queues, mut state) = (Queues::default(), State::bootstrapped(1));
        let mut copy = state.clone();
        let mut indexed = 0;
        for _ in 0..600 {
            let mut key = || format!("{}{}", ["job/", "job/a/", "jobs/"][rng.usize(..3)], rng.u8(..100));
            let (one, other) = (key(), key());
            let delete = |keys| Op::Delete { keys, prev: false };
            let delete_one = delete(KeyRange::One(one.clone().into_bytes().into()));
            match rng.u8(..100) {
                0 => write(&mut state, vec![delete(queue(&one))]),
                1 => write(&mut state, (0..600).map(|nth| put(format!("other/{nth}"))).chain([put(one)]).collect()),
                2 | 3 => state = state.for_backup(),
                4..8 => drop(state.apply_one(Command::Compact { revision: state.revision() })),
                8..12 => copy = state.clone(),
                12..30 => write(&mut state, vec![delete_one]),
                30..40 => write(&mut state, vec![delete_one, put(one)]),
                40..70 => write(&mut state, vec![put(one), put(other)]),
                _ => write(&mut state, vec![put(one)]),
            }

            let state = if rng.u8(..20) == 0 { &copy } else { &state };
            let queue = queue(["job/", "job/a/"][rng.usize(..2)]);
            let work_limit = WorkLimit::new(Cost::LONG);
            let find = |place| queues.find(state, &queue, place, &work_limit).unwrap();
            let scan = |place: Place| {
                state.read(&place.query(queue.clone()), usize::MAX, &work_limit).unwrap().entries.into_iter().next()
            };
            assert_eq!(find(Place::Front), scan(Place::Front), "seed {seed}");
            let place = Place::Before(rng.u64(1..=state.revision() + 1));
            let created = |entry: KeyEntry| entry.found.revisions.create;
            assert_eq!(find(place).map(created), scan(place).map(created), "seed {seed}");

            let indexes = queues.0.lock();
            let entries = indexes.by_prefix.values().flat_map(|index| &index.entries);
            assert_eq!(indexes.bytes, entries.map(|(_, key)| ENTRY_BYTES + key.len()).sum::<usize>(), "seed {seed}");
            indexed += indexes.by_prefix.len();
        }
        assert!(indexed > 100, "seed {seed} has used an index {indexed} times");
    }
}

/// The keys are so long that each inner queue takes 60 % of the memory, and the outer one 120 %.
#[test]
fn indexes_stay_within_their_memory() {
    let (queues, mut state) = (Queues::default(), State::bootstrapped(1));
    let key = |prefix: &str, number: usize| format!("{prefix}{number:01000}");
    for prefix in ["job/a/", "job/b/"] {
        for number in (0..INDEXES_BYTES_MAX * 6 / 10 / (1000 + ENTRY_BYTES)).rev() {
            write(&mut state, vec![put(key(prefix, number))]);
        }
    }
    for (prefix, last, indexes) in [("job/a/", "job/a/", 1), ("job/", "job/b/", 1), ("job/b/", "job/b/", 0)] {
        let found = queues.find(&state, &queue(prefix), Place::Before(u64::MAX), &WorkLimit::new(Cost::LONG));
        assert_eq!(found.unwrap().unwrap().key, key(last, 0));
        assert_eq!(queues.0.lock().by_prefix.len(), indexes);
    }
}
