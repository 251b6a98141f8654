//! Reads old entries from an open log.

use super::*;

/// Each new term overwrites the last entries of the previous term, across frames and segments.
#[test]
fn reader_returns_no_overwritten_entry() {
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let disk = MemoryDisk::new();
        let mut wal = create(&disk).unwrap();
        let mut model = Model::default();
        let mut next = 2;
        for term in 1..8 {
            next -= random.below((next - 1).min(12));
            for _ in 0..1 + random.below(6) {
                let end = next + 1 + random.below(4);
                let append = Append { hard_state: None, ..append(term, next..end) };
                wal.append(std::slice::from_ref(&append)).unwrap();
                model = model.with(&append);
                next = end;
            }
        }

        let (reopened, _) = open(&disk.fork()).unwrap();
        let entries = Vec::from_iter(model.entries.into_values());
        for reader in [wal.reader(), reopened.reader()] {
            for run in entries.chunk_by(|entry, next| entry.term == next.term) {
                let last = run.last().map(|last| position(last.index, last.term)).unwrap();
                for skipped in 0..run.len() {
                    assert_eq!(reader.read(run[skipped].index, last).unwrap(), run[skipped..], "seed {seed}");
                }
            }
        }
    }
}

#[test]
fn reader_fails_only_for_compacted_segments() {
    let disk = MemoryDisk::new();
    let mut wal = create(&disk).unwrap();
    (2..60).for_each(|index| wal.append(&[append(1, index..index + 1)]).unwrap());
    let segments = wal.closed.len() as u64;
    let obsolete = wal.stats.frames.lock().segments_between(1, 40);
    wal.compact(position(40, 1)).unwrap();
    assert!(obsolete > 2 && (segments..=segments + 1).contains(&(wal.closed.len() as u64 + obsolete)));
    let error = wal.reader().read(2, position(59, 1)).unwrap_err().to_string();
    assert!(error.contains("entry 2 is no longer in the log"), "{error}");
    assert_eq!(wal.reader().read(41, position(59, 1)).unwrap().len(), 19);
}
