//! What happens at the limits of the store. `tests/store.rs` checks everything below them.

use super::*;
use crate::command::{Attach, Block, KEY_BYTES_MAX, Op, Query, VALUE_BYTES_MAX};
use crate::store::{Done, KEPT_MILLIS, OpResult, outcomes, read_snapshot, write_snapshot};

const MEBIBYTE: &[u8] = &[7; 1 << 20];

fn apply(state: &mut State, command: Command<'_>) -> CommandResult {
    state.apply_one(&command.encode().unwrap()).unwrap()
}

fn txn(op: Op<'_>) -> Command<'_> {
    all(vec![op])
}

fn all(then: Vec<Op<'_>>) -> Command<'_> {
    Command::Txn(vec![Block { then, ..Block::default() }])
}

fn put<'a>(key: &'a [u8], value: &'a [u8], lease: Attach) -> Op<'a> {
    Op::Put { key: key.into(), value: Some(value.into()), lease, prev: true }
}

fn read_clock(state: &mut State, now_millis: u64) {
    let applied = state.applied();
    apply(state, Command::Clock { term: 1, applied, now_millis });
}

fn restored(state: &State) -> State {
    let mut image = Vec::new();
    write_snapshot(state, &mut image).unwrap();
    read_snapshot(&image[..]).unwrap()
}

/// A client that repeats a write must not hear that it was refused.
#[test]
fn repeated_write_gets_its_first_answer() {
    let mut state = State::bootstrapped(1);
    let put = Command::Put { key: b"a", value: b"1" }.encode().unwrap();
    let first = apply(&mut state, Command::Once { id: b"first", command: &put });
    let others = outcomes::Outcome { command: 0, answer: vec![0; 64 << 20].into(), ends: Ends::AfterEntry(1) };
    state.outcomes.add(b"others", others);
    let full = Err(ApplyError::TooManyResults);
    assert_eq!(apply(&mut state, Command::Once { id: b"new", command: &put }).result, full);
    apply(&mut state, Command::Put { key: b"b", value: b"1" });
    assert_eq!(apply(&mut state, Command::Once { id: b"first", command: &put }), first);
}

/// One client reads large values in its transactions, and others write.
#[test]
fn large_answers_leave_room_for_plain_writes() {
    let mut state = State::bootstrapped(1);
    apply(&mut state, Command::Put { key: b"a", value: MEBIBYTE });
    let replace = txn(put(b"a", MEBIBYTE, Attach::None)).encode().unwrap();
    let once = |state: &mut State, id: &[u8], command: &[u8]| apply(state, Command::Once { id, command }).result;
    let full = Err(ApplyError::TooManyLargeResults);
    let first = (0..=u8::MAX).find(|id| once(&mut state, &[*id], &replace) == full).expect("one is refused");
    assert!((31..=32).contains(&first), "{first} MiB are kept");
    // Restored members must decide alike.
    for mut state in [restored(&state), state] {
        let (revision, content) = (state.revision(), state.content_hash());
        assert!(once(&mut state, b"refused", &replace) == full);
        assert_eq!((state.revision(), state.content_hash()), (revision, content), "a refused write changes nothing");
        let medium = txn(put(b"b", &[7; 1000], Attach::None)).encode().unwrap();
        for id in [b"medium 1", b"medium 2"] {
            assert!(matches!(once(&mut state, id, &medium), Ok(Done::Txn(_))));
        }
        let small = Command::Put { key: b"b", value: b"1" }.encode().unwrap();
        assert_eq!(once(&mut state, b"small", &small), Ok(Done::Put));
        for now_millis in [1, KEPT_MILLIS + 2] {
            read_clock(&mut state, now_millis);
        }
        assert!(once(&mut state, b"refused", &replace) != full, "there is room again");
    }
}

/// Kubernetes compacts every 5 minutes, and needs the changes until then.
#[test]
fn history_keeps_changes_of_10_minutes() {
    const MINUTE: u64 = 60_000;
    let mut state = State::bootstrapped(1);
    let write_50_mebibytes = |state: &mut State| {
        (0..51).for_each(|_| drop(apply(state, Command::Put { key: b"a", value: MEBIBYTE })));
        state.revision()
    };
    read_clock(&mut state, 1);
    let first = write_50_mebibytes(&mut state);
    read_clock(&mut state, MINUTE);
    let second = write_50_mebibytes(&mut state);
    read_clock(&mut state, 10 * MINUTE);
    assert_eq!((state.compacted(), state.has_short_history()), (1, false));
    read_clock(&mut state, 11 * MINUTE);
    apply(&mut state, Command::Put { key: b"b", value: b"1" });
    assert_eq!(state.compacted(), first);
    assert!(restored(&state) == state, "all members keep the same");
    // An idle store keeps the minimum.
    assert!(state.uses_clock());
    read_clock(&mut state, 30 * MINUTE);
    read_clock(&mut state, 50 * MINUTE);
    assert!((second - 17..second).contains(&state.compacted()), "{}", state.compacted());
    assert!(!state.uses_clock() && !state.has_short_history());
}

#[test]
fn limited_history_forgets_its_oldest_changes() {
    let mut state = State::bootstrapped(1);
    assert!(!state.lacks_history_limit(40 << 20));
    for name in 0..100 {
        apply(&mut state, Command::Put { key: &[name], value: MEBIBYTE });
        apply(&mut state, txn(Op::Delete { keys: KeyRange::One((&[name][..]).into()), prev: false }));
    }
    assert_eq!((state.compacted(), state.lacks_history_limit(40 << 20)), (1, true));
    apply(&mut state, Command::Settings { history_bytes_max: 40 << 20 });
    apply(&mut state, Command::Put { key: b"a", value: b"1" });
    let oldest = state.compacted();
    assert!((39 << 20..=40 << 20).contains(&state.history.bytes()), "{}", state.history.bytes());
    assert!(state.has_short_history());
    assert_eq!(state.changes(oldest, 0).next().map(|change| change.revision), Some(oldest));
    assert!(restored(&state) == state, "all members keep the same");
}

/// Each server of Kubernetes compacts to where it was 5 minutes ago. The store may have done more.
#[test]
fn overtaken_compaction_succeeds_once() {
    let mut state = State::bootstrapped(1);
    (0..100).for_each(|_| drop(apply(&mut state, Command::Put { key: b"a", value: MEBIBYTE })));
    apply(&mut state, Command::Settings { history_bytes_max: 0 });
    apply(&mut state, Command::Put { key: b"a", value: b"1" });
    let (oldest, revision) = (state.compacted(), state.revision());
    assert!(oldest > 50);
    let mut compact = |revision| apply(&mut state, Command::Compact { revision }).result;
    assert_eq!(compact(50), Ok(Done::Compacted));
    assert_eq!(compact(50), Err(ApplyError::Compacted { revision: 50, oldest }));
    assert_eq!(compact(revision), Ok(Done::Compacted));
    assert_eq!(state.compacted(), revision);
}

/// It would meet the lease of a single key, which no list shows.
#[test]
fn chosen_lease_ids_are_no_small_numbers() {
    let mut state = State::bootstrapped(1);
    let ids: Vec<u64> = (0..1000)
        .map(|_| match apply(&mut state, Command::Grant { lease: 0, ttl_millis: 5 }).result {
            Ok(Done::Granted { lease, .. }) => lease,
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(ids.iter().all(|id| (1 << 32..1 << 53).contains(id)), "{ids:?}");
}

/// The changes of that revision stay for watchers.
#[test]
fn compaction_to_newest_revision_frees_deleted_values() {
    let mut state = State::bootstrapped(1);
    for name in 0..9 {
        apply(&mut state, Command::Put { key: &[name], value: MEBIBYTE });
    }
    apply(&mut state, txn(Op::Delete { keys: KeyRange::ALL, prev: false }));
    assert!(state.history.bytes() > 9 << 20);
    let revision = state.revision();
    apply(&mut state, Command::Compact { revision });
    assert!(state.history.bytes() < 100, "{} bytes are left", state.history.bytes());
    assert_eq!(state.changes(revision, 0).filter(|change| !change.before.exists()).count(), 9);
    assert!(restored(&state) == state, "all members keep the same");
}

/// A client must learn all that it has deleted or read. Only answers that are kept have a limit.
#[test]
fn large_answer_is_complete_unless_it_is_kept() {
    let mut state = State::bootstrapped(1);
    (0..5).for_each(|name| drop(apply(&mut state, Command::Put { key: &[name], value: MEBIBYTE })));
    let then = vec![Op::Get(Query::new(KeyRange::ALL)), Op::Delete { keys: KeyRange::ALL, prev: true }];
    let command = all(then).encode().unwrap();
    let refused = apply(&mut state, Command::Once { id: b"id", command: &command }).result;
    assert_eq!((refused, state.len()), (Err(ApplyError::ResultTooLarge), 5));
    let answer = apply(&mut state, Command::decode(&command).unwrap()).result;
    let Ok(Done::Txn(answer)) = answer else { panic!("a refusal") };
    let [OpResult::Got(page), OpResult::Deleted { count: 5, prev }] = &answer.results[..] else { panic!("{answer:?}") };
    assert_eq!((page.entries.len(), page.more, prev.len(), state.len()), (5, false, 5, 0));
}

/// One request could take all memory of all members otherwise, and again at each restart.
#[test]
fn transaction_reads_and_copies_limited_bytes() {
    let mut state = State::bootstrapped(1);
    (0..4).for_each(|name| drop(apply(&mut state, Command::Put { key: &[name], value: MEBIBYTE })));
    let (get, delete) = (Op::Get(Query::new(KeyRange::ALL)), Op::Delete { keys: KeyRange::ALL, prev: true });
    let append = Op::Append { key: [0][..].into(), value: b""[..].into() };
    let put = Op::Put { key: [0][..].into(), value: None, lease: Attach::None, prev: true };
    for (op, count, refused) in [
        (get, 8, ApplyError::ResultTooLarge),
        (put, 32, ApplyError::ResultTooLarge),
        (append, 1025, ApplyError::TooManyBytes),
    ] {
        let mut ops = vec![op; count];
        ops.push(delete.clone());
        assert_eq!(apply(&mut state, all(ops)).result, Err(refused));
    }
    assert_eq!(state.len(), 4);
}

/// A snapshot has no room for a longer one.
#[test]
fn append_beyond_largest_value_is_refused() {
    let mut state = State::bootstrapped(1);
    let append = |value| txn(Op::Append { key: b"a"[..].into(), value });
    apply(&mut state, append(vec![7; VALUE_BYTES_MAX - 1].into()));
    for (length, refused) in [(2, true), (1, false), (1, true)] {
        let answer = apply(&mut state, append(vec![7; length].into()));
        assert_eq!(answer.result == Err(ApplyError::ValueTooLarge), refused);
    }
    assert!(restored(&state) == state);
}

#[test]
fn failed_transaction_restores_first_value() {
    let mut state = State::bootstrapped(1);
    apply(&mut state, Command::Put { key: b"a", value: b"1" });
    let before = state.get(b"a");
    let put = |value| put(b"a", value, Attach::None);
    let missing = Op::Put { key: b"b"[..].into(), value: None, lease: Attach::None, prev: false };
    let answer = apply(&mut state, all(vec![put(b"2"), put(b"3"), missing]));
    assert_eq!((answer.result, state.get(b"a")), (Err(ApplyError::KeyNotFound), before));
}

#[test]
fn kept_answers_expire_together() {
    let mut state = State::bootstrapped(1);
    let put = Command::Put { key: b"a", value: b"1" }.encode().unwrap();
    (0..150).for_each(|id| drop(apply(&mut state, Command::Once { id: &[id], command: &put })));
    for now_millis in [1, KEPT_MILLIS + 2] {
        assert!(state.uses_clock());
        read_clock(&mut state, now_millis);
    }
    assert!(!state.uses_clock());
}

#[test]
fn size_counts_memory_beside_keys_and_values() {
    let mut state = State::bootstrapped(1);
    for name in 0..1000_u16 {
        apply(&mut state, Command::Put { key: &name.to_be_bytes(), value: b"" });
    }
    assert!(state.size_bytes() >= 50_000, "{}", state.size_bytes());
}

#[test]
fn largest_writes_survive_snapshot() {
    let mut state = State::bootstrapped(1);
    apply(&mut state, Command::Put { key: &[b'k'; KEY_BYTES_MAX], value: &[7; VALUE_BYTES_MAX] });
    (0..1000_u16)
        .for_each(|name| drop(apply(&mut state, Command::Put { key: &name.to_be_bytes(), value: &[7; 2000] })));
    assert!(restored(&state) == state);
    apply(&mut state, txn(Op::Delete { keys: KeyRange::ALL, prev: false }));
    assert!(restored(&state) == state);
}

/// Many keys expire in several steps. A snapshot may be taken between them.
#[test]
fn keys_that_wait_to_expire_survive_snapshot() {
    let mut state = State::bootstrapped(1);
    for name in 0..EXPIRED_KEYS_MAX as u16 + 9 {
        apply(&mut state, txn(put(&name.to_be_bytes(), b"v", Attach::TtlMillis(5))));
    }
    for (now_millis, left) in [(100, 5009), (200, 9)] {
        read_clock(&mut state, now_millis);
        assert_eq!(state.len(), left);
    }
    let mut state = restored(&state);
    read_clock(&mut state, 201);
    assert!(state.is_empty());
    (0..EXPIRED_KEYS_MAX + 9).for_each(|_| drop(apply(&mut state, Command::Grant { lease: 0, ttl_millis: 5 })));
    for (now_millis, left) in [(300, 5009), (400, 9)] {
        read_clock(&mut state, now_millis);
        assert_eq!(state.leases().len(), left);
    }
}
