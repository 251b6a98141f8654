//! Sizes and chunk boundaries are replicated, so these tests check exact numbers.

use super::*;

/// Returns a history that creates a key at each of these revisions: `a`, `b`, and so on.
fn history(revisions: &[u64], packed_bytes: usize) -> History {
    let value = Value::new(&vec![7; packed_bytes - 4], Revisions::first(2));
    let mut history = History::default();
    for (revision, key) in revisions.iter().zip(b'a'..) {
        history.begin(*revision, &[key], 0, None);
        history.end(Some(&value));
        history.record_origin(*revision, 10 * revision, Author::Client("app"));
    }
    history
}

fn chunk_of(revisions: &[u64]) -> Chunk {
    Arc::unwrap_or_clone(history(revisions, 5).newest.unwrap())
}

#[test]
fn value_size_decides_sharing_and_chunk_end() {
    for (packed_bytes, overhead_bytes, chunks) in
        [(5, 52, 1), (256, 53, 1), (257, 85, 1), (65_529, 85, 1), (65_530, 85, 2)]
    {
        let history = history(&[2, 3], packed_bytes);
        let bytes = 2 * (packed_bytes as u64 + overhead_bytes);
        assert_eq!((history.bytes(), history.chunk_count()), (bytes, chunks));
    }
    assert_eq!(history(&[2, 2], 65_530).chunk_count(), 1, "a revision is never split");
}

#[test]
fn same_time_and_author_share_an_origin() {
    let mut history = history(&[2], 5);
    let (app, other, expiry) = (Author::Client("app"), Author::Client("other"), Author::Expiry);
    for (revision, (millis, author)) in (3..).zip([(20, app), (20, other), (20, expiry), (20, expiry), (21, expiry)]) {
        history.record_origin(revision, millis, author);
    }
    assert_eq!(Vec::from_iter(history.last_chunk().origins.iter().map(|origin| origin.first)), [2, 4, 5, 7]);
}

#[test]
fn search_finds_only_changes_of_its_keys() {
    let chunk = chunk_of(&[2, 2, 3, 3, 3]);
    let last = KeyRange::One(b"e".into());
    assert_eq!([2, 3].map(|skip| chunk.find_any(&last, 3, skip)), [Some((3, 2)), None]);
    assert_eq!([2, 3].map(|revision| chunk.find(revision, b"c").is_some()), [false, true]);
    assert_eq!([2, 3].map(|revision| chunk.next_change(b"c", revision).is_some()), [true, false]);
    assert_eq!([last, KeyRange::One(b"f".into())].map(|keys| chunk.has_any(&keys)), [true, false]);
}

#[test]
fn corrupt_or_misplaced_chunk_is_rejected() {
    let corruptions: [fn(&mut Chunk); 9] = [
        |chunk| chunk.starts[0].revision = 1,
        |chunk| chunk.starts[1].revision = 3,
        |chunk| chunk.starts[2].sorted = 1,
        |chunk| chunk.bytes.push(0),
        // The age of the first change, and its new version.
        |chunk| chunk.bytes[2] = 3,
        |chunk| chunk.bytes[5..10].fill(0x80),
        |chunk| chunk.origins[0].first = 1,
        |chunk| chunk.origins[1].first = 2,
        |chunk| chunk.origins[2].first = 5,
    ];
    let (mut restored, intact) = (History::default(), chunk_of(&[2, 3, 4]));
    for (nth, corrupt) in corruptions.into_iter().enumerate() {
        let mut chunk = intact.clone();
        corrupt(&mut chunk);
        assert_ne!(chunk, intact);
        assert!(!restored.push(chunk, 9), "corruption {nth}");
    }
    assert_ne!(Chunk { first: 1, ..intact.clone() }, intact);
    assert!(!restored.push(intact.clone(), 3), "it ends after the store's revision");
    assert!(restored.push(intact, 4));
    assert!(!restored.push(chunk_of(&[4]), 9), "it overlaps the previous chunk");
    assert_ne!(restored, History::default());
}
