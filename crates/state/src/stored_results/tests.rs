use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;

/// The specification: a map by ID, whose results expire by deadline and then by ID.
#[derive(Clone, Default)]
struct Model(BTreeMap<Vec<u8>, (u64, Vec<u8>, StoreInstant)>);

impl Model {
    fn iter(&self) -> impl Iterator<Item = StoredResult<'_>> {
        self.0.iter().map(|(id, &(command, ref result, deadline))| StoredResult { id, command, result, deadline })
    }

    fn expire(&mut self, now: StoreInstant, count_max: usize) -> Vec<Vec<u8>> {
        let overdue = self.iter().filter(|stored| stored.deadline < now);
        let mut overdue = Vec::from_iter(overdue.map(|stored| (stored.deadline, stored.id.to_vec())));
        overdue.sort();
        let expired = Vec::from_iter(overdue.into_iter().take(count_max).map(|(_, id)| id));
        self.0.retain(|id, _| !expired.contains(id));
        expired
    }

    fn assert_matches(&self, results: &StoredResults) {
        assert!(in_id_order(results).eq(self.iter()));
        assert!(self.iter().all(|stored| results.get(stored.id) == Some(stored)));
        let sizes = || self.iter().map(|stored| (stored.id.len() + stored.result.len()) as u64);
        assert_eq!((results.len(), results.bytes), (self.0.len(), sizes().sum()));
        assert_eq!(results.large_bytes(), sizes().filter(|bytes| *bytes > 4096).sum::<u64>());
        assert_eq!(results.first_deadline(), self.iter().map(|stored| stored.deadline).min());
    }
}

fn in_id_order(results: &StoredResults) -> impl Iterator<Item = StoredResult<'_>> {
    Vec::from_iter(results.id_order().iter_from(results, 0)).into_iter()
}

/// Returns an ID that is likely to repeat, to be the start of another, or to end in zeros.
fn random_id(rng: &mut Rng) -> Vec<u8> {
    let mut id = vec![b'u'; [0, 5, 13, 200][rng.usize(..4)]];
    id.extend((0..rng.usize(..8)).map(|_| [0, 1, 255][rng.usize(..3)]));
    id
}

/// Does what writing and reading a snapshot does.
fn reload(results: &StoredResults) -> StoredResults {
    let mut loader = Loader::default();
    in_id_order(results).for_each(|stored| loader.add(stored));
    loader.finish()
}

#[test]
fn results_and_their_copies_match_the_model() {
    for seed in 0..6 {
        let mut rng = Rng::with_seed(seed);
        let (queue, waiting) = Queue::about_to_wrap();
        let mut results = StoredResults { queue, waiting, ..StoredResults::default() };
        let (mut model, mut now) = (Model::default(), StoreInstant(0));
        let mut copy = (results.clone(), model.clone());
        for step in 1..=150 {
            now = now.after([0, 0, 1, 7, KEPT_MILLIS / 10, KEPT_MILLIS / 4][rng.usize(..6)]);
            let count_max = [1, 5, 30, 1000][rng.usize(..4)];
            results.expire(now, count_max);
            assert!(model.expire(now, count_max).iter().all(|id| results.get(id).is_none()));

            // Some seeds have only tiny results, which fill their chunks, and all have pauses.
            for _ in 0..if step % 50 < 35 { rng.usize(..40) } else { 0 } {
                let id = if seed < 2 { rng.u16(..).to_be_bytes().to_vec() } else { random_id(&mut rng) };
                let result_bytes =
                    if seed >= 4 && rng.usize(..20) == 0 { rng.usize(..20_000) } else { rng.usize(..30) };
                let (command, result) = (rng.u64(..), vec![rng.u8(..); result_bytes]);
                assert_eq!(results.get(&id).is_some(), model.0.contains_key(&id));
                model.0.entry(id).or_insert_with_key(|id| {
                    results.keep(id, command, &result, now);
                    (command, result, now.after(KEPT_MILLIS))
                });
            }

            model.assert_matches(&results);
            if rng.usize(..10) == 0 {
                copy.1.assert_matches(&copy.0);
                copy = (results.clone(), model.clone());
            }
            if step > 50 && rng.usize(..20) == 0 {
                results = reload(&results);
            }
        }
    }
}

#[test]
fn memory_follows_the_estimate_and_is_returned() {
    let mut results = StoredResults::default();
    let mut held_bytes = 0;
    // Three lifetimes of 20,000 results each, and then one without writes.
    for (minute, per_entry) in [(0, 20), (1, 20), (2, 20), (3, 0), (4, 0)] {
        let memory = allocation_counter::measure(|| {
            for entry in minute * 1000..(minute + 1) * 1000 {
                let now = StoreInstant(entry * KEPT_MILLIS / 1000);
                results.expire(now, 1000);
                (0..per_entry)
                    .for_each(|number| results.keep(&[entry, number].map(u64::to_be_bytes).concat(), 0, &[0; 26], now));
            }
        });
        held_bytes += memory.bytes_current;
        // Empty shards take 24 kB, and the first and the last chunk may be mostly unused.
        assert!(held_bytes as u64 <= results.size_bytes() + 70_000, "{held_bytes} in minute {minute}");
    }
    assert_eq!(results.size_bytes(), 0);
    assert!(held_bytes < 1000, "{held_bytes}");
}

#[test]
fn write_after_a_copy_duplicates_little() {
    let mut results = StoredResults::default();
    (0..50_000_u128).for_each(|number| results.keep(&number.to_be_bytes(), 0, &[0; 26], StoreInstant(0)));
    let memory = allocation_counter::measure(|| {
        let _copy = results.clone();
        results.keep(b"new", 0, &[0; 26], StoreInstant(0));
    });
    assert!(memory.bytes_total < 50_000, "{memory:?}");
}

#[test]
fn larger_results_run_out_of_space_earlier() {
    for (used, largest) in [((32 << 20) - 5000, 5000), (32 << 20, 4096), ((48 << 20) - 200, 200), (48 << 20, 128)] {
        let results = StoredResults { bytes: used, ..StoredResults::default() };
        assert_eq!([largest, largest + 1].map(|bytes| results.may_keep(b"key", bytes - 3)), [true, false], "{used}");
    }
}

#[test]
fn result_takes_space_until_past_its_deadline() {
    let mut results = StoredResults::default();
    results.keep(b"one", 0, &[0; 4997], StoreInstant(0));
    results.keep(b"two", 0, &[0; 4997], StoreInstant(1));
    for (late_millis, left) in [(0, 2), (1, 1), (2, 0)] {
        results.expire(StoreInstant(KEPT_MILLIS + late_millis), 9);
        assert_eq!(results.size_bytes(), left * (5000 + OVERHEAD_BYTES));
        assert_eq!(results.large_bytes(), left * 5000);
    }
}
