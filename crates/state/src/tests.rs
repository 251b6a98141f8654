//! What happens at the limits of the store. `tests/simulation/store/` covers the rest.

use super::{
    Author, HistoryCursor, HistoryQuery, KEPT_MILLIS, OpResult, Output, ReplayError, read_snapshot, write_snapshot, *,
};
use crate::clocks::StoreTime;
use crate::command::{
    Block, Command, Envelope, KEY_BYTES_MAX, KeyRange, LeaseOption, Op, Order, OrderBy, Query, VALUE_BYTES_MAX,
};

const MEBIBYTE: &[u8] = &[7; 1 << 20];

/// Applies a command as the service does: again as a long one if it is deferred.
fn apply<'a>(state: &mut State, envelope: impl Into<Envelope<'a>>) -> CommandResult {
    let envelope = envelope.into();
    let result = state.apply_one(envelope.clone()).pop();
    result.unwrap_or_else(|| state.apply_one(Envelope { is_long: true, ..envelope }).remove(0))
}

fn once<'a>(key: &'a [u8], command: &Command<'a>) -> Envelope<'a> {
    Envelope { idempotency_key: Some(key), ..command.clone().into() }
}

fn txn(op: Op<'_>) -> Command<'_> {
    all(vec![op])
}

fn all(then: Vec<Op<'_>>) -> Command<'_> {
    Command::Txn(vec![Block { then, ..Block::default() }])
}

fn put<'a>(key: &'a [u8], value: &'a [u8], lease: LeaseOption) -> Op<'a> {
    Op::Put { key: key.into(), value: Some(value.into()), lease, prev: true }
}

fn delete(key: &[u8]) -> Op<'_> {
    Op::Delete { keys: KeyRange::One(key.into()), prev: false }
}

/// Adds a revision with changes of 1 MiB each to the history. It is much faster than real writes.
fn grow_history(state: &mut State, changes: u8) {
    state.revision += 1;
    let value = Value::new(MEBIBYTE, Revisions::first(state.revision));
    for name in 0..changes {
        state.history.begin(state.revision, &[name], 0, None);
        state.history.end(Some(&value));
    }
    state.history.record_origin(state.revision, 0, Author::Client(""));
}

fn restored(state: &State) -> State {
    let mut data = Vec::new();
    write_snapshot(state, &mut data).unwrap();
    read_snapshot(&data[..]).unwrap()
}

/// A retry of an applied write must not be rejected.
#[test]
fn retried_write_gets_its_first_result() {
    let mut state = State::bootstrapped(1);
    let put = Command::Put { key: b"a", value: b"1" };
    let first = apply(&mut state, once(b"first", &put));
    state.stored_results.keep(b"others", 0, &vec![0; 64 << 20], state.clock);
    let full = Err(ApplyError::TooManyResults);
    assert_eq!(apply(&mut state, once(b"new", &put)).result, full);
    apply(&mut state, Command::Put { key: b"b", value: b"1" });
    assert_eq!(apply(&mut state, once(b"first", &put)), CommandResult { is_retry: true, ..first });
}

/// One client reads large values in its transactions, and others write.
#[test]
fn large_results_leave_space_for_plain_writes() {
    let mut state = State::bootstrapped(1);
    apply(&mut state, Command::Put { key: b"a", value: MEBIBYTE });
    let replace = txn(put(b"a", MEBIBYTE, LeaseOption::None));
    let once = |state: &mut State, id: &[u8], command: &Command<'_>| apply(state, once(id, command)).result;
    let full = Err(ApplyError::TooManyLargeResults);
    let first = (0..=u8::MAX).find(|id| once(&mut state, &[*id], &replace) == full).expect("one is rejected");
    assert!((31..=32).contains(&first), "{first} MiB are kept");
    // A restored member must reach the same decisions.
    for mut state in [restored(&state), state] {
        let (revision, content) = (state.revision(), state.content_hash());
        assert!(once(&mut state, b"rejected", &replace) == full);
        assert_eq!((state.revision(), state.content_hash()), (revision, content), "a rejected write changes nothing");
        let medium = txn(put(b"b", &[7; 1000], LeaseOption::None));
        for id in [b"medium 1", b"medium 2"] {
            assert!(matches!(once(&mut state, id, &medium), Ok(Output::Txn(_))));
        }
        let small = Command::Put { key: b"b", value: b"1" };
        assert_eq!(once(&mut state, b"small", &small), Ok(Output::Put));
        state.apply_after(KEPT_MILLIS + 1, Envelope::default());
        assert!(once(&mut state, b"rejected", &replace) != full, "there is space again");
    }
}

#[test]
fn history_within_its_limit_never_expires() {
    let mut state = State::bootstrapped(1);
    apply(&mut state, Command::Settings { history_bytes_max: 200 << 20 });
    (0..50).for_each(|_| drop(apply(&mut state, Command::Put { key: b"a", value: MEBIBYTE })));
    state.apply_after(86_400_000, Envelope::default());
    assert_eq!(state.compacted(), 1);
}

/// Two clusters grant their first lease at different times.
#[test]
fn lease_id_depends_on_time_and_not_on_values() {
    let id = |millis, value| {
        let mut state = State::bootstrapped(1);
        state.apply_one(Command::Put { key: b"secret", value });
        state.apply_after(millis, Command::Grant { lease: 0, ttl_millis: 1 });
        state.leases().iter().map(|(id, _)| id).next()
    };
    assert_ne!(id(1, b"a"), id(2, b"a"));
    assert_eq!(id(1, b"a"), id(1, b"b"));
}

#[test]
fn limited_history_forgets_its_oldest_changes() {
    let mut state = State::bootstrapped(1);
    assert!(!state.needs_history_limit(40 << 20));
    apply(&mut state, Command::Settings { history_bytes_max: u64::MAX });
    for name in 0..100 {
        apply(&mut state, Command::Put { key: &[name], value: MEBIBYTE });
        apply(&mut state, txn(Op::Delete { keys: KeyRange::One((&[name][..]).into()), prev: false }));
    }
    assert_eq!((state.compacted(), state.needs_history_limit(40 << 20)), (1, true));
    apply(&mut state, Command::Settings { history_bytes_max: 40 << 20 });
    apply(&mut state, Command::Put { key: b"a", value: b"1" });
    let oldest = state.compacted();
    assert!((39 << 20..=40 << 20).contains(&state.history.bytes()), "{}", state.history.bytes());
    assert_eq!(state.changes(oldest, 0).next().map(|change| change.revision), Some(oldest));
    assert!(restored(&state) == state, "all members keep the same history");
}

/// Each Kubernetes API server compacts to its revision of 5 minutes ago. The store may be ahead.
#[test]
fn overtaken_compaction_succeeds_once() {
    let mut state = State::bootstrapped(1);
    (0..100).for_each(|_| drop(apply(&mut state, Command::Put { key: b"a", value: MEBIBYTE })));
    apply(&mut state, Command::Settings { history_bytes_max: 0 });
    apply(&mut state, Command::Put { key: b"a", value: b"1" });
    let (oldest, revision) = (state.compacted(), state.revision());
    assert!(oldest > 50);
    let mut compact = |revision| apply(&mut state, Command::Compact { revision }).result;
    assert_eq!(compact(50), Ok(Output::Compacted));
    assert_eq!(compact(50), Err(ApplyError::Compacted { revision: 50, oldest }));
    assert_eq!(compact(revision), Ok(Output::Compacted));
    assert_eq!(state.compacted(), revision);
}

/// A client's ID could otherwise collide with an unlisted single-key lease.
#[test]
fn chosen_lease_ids_are_large() {
    let mut state = State::bootstrapped(1);
    let ids: Vec<u64> = (0..1000)
        .map(|_| match apply(&mut state, Command::Grant { lease: 0, ttl_millis: 5 }).result {
            Ok(Output::Granted { lease, .. }) => lease,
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
    assert!(state.history.bytes() < 200, "{} bytes are left", state.history.bytes());
    assert_eq!(state.changes(revision, 0).filter(|change| !change.before.exists()).count(), 9);
    assert!(restored(&state) == state, "all members keep the same history");
}

/// A client must receive everything that it deleted or read. Stored results have a lower limit.
#[test]
fn large_result_is_complete_unless_it_is_kept() {
    let mut state = State::bootstrapped(1);
    (0..5).for_each(|name| drop(apply(&mut state, Command::Put { key: &[name], value: MEBIBYTE })));
    let then = vec![Op::Get(Query::new(KeyRange::ALL)), Op::Delete { keys: KeyRange::ALL, prev: true }];
    let command = all(then);
    let rejected = apply(&mut state, once(b"id", &command)).result;
    assert_eq!((rejected, state.len()), (Err(ApplyError::ResultTooLarge), 5));
    let result = apply(&mut state, command).result;
    let Ok(Output::Txn(result)) = result else { panic!("the transaction was rejected") };
    let [OpResult::Got(page), OpResult::Deleted { count: 5, prev }] = &result.results[..] else { panic!("{result:?}") };
    assert_eq!((page.entries.len(), page.more, prev.len(), state.len()), (5, false, 5, 0));
}

/// Otherwise one request could exhaust every member's memory, and do so again at each restart.
#[test]
fn transaction_reads_and_copies_limited_bytes() {
    let mut state = State::bootstrapped(1);
    (0..4).for_each(|name| drop(apply(&mut state, Command::Put { key: &[name], value: MEBIBYTE })));
    let (get, delete) = (Op::Get(Query::new(KeyRange::ALL)), Op::Delete { keys: KeyRange::ALL, prev: true });
    let append = Op::Append { key: [0][..].into(), value: b""[..].into() };
    let put = Op::Put { key: [0][..].into(), value: None, lease: LeaseOption::None, prev: true };
    for (op, count) in [(get, 8), (put, 32), (append, 33)] {
        let mut ops = vec![op; count];
        ops.push(delete.clone());
        assert_eq!(apply(&mut state, all(ops)).result, Err(ApplyError::TooManyBytes { max: 32 << 20 }));
    }
    assert_eq!(state.len(), 4);
}

/// A rollback would let a client repeat the same large deletion for free.
#[test]
fn only_deletion_that_cannot_fail_is_unlimited() {
    let mut state = State::bootstrapped(1);
    apply(&mut state, Command::Grant { lease: 7, ttl_millis: 5 });
    let names: Vec<_> = (0..=Cost::LONG.keys as u32).map(u32::to_be_bytes).collect();
    for names in names.chunks(10_000) {
        apply(&mut state, all(names.iter().map(|name| put(name, b"", LeaseOption::Lease(7))).collect()));
    }
    let delete = Op::Delete { keys: KeyRange::ALL, prev: false };
    let rejected = apply(&mut state, all(vec![delete.clone(), put(b"a", b"", LeaseOption::Lease(8))])).result;
    assert_eq!((rejected, state.len()), (Err(ApplyError::TooManyKeys { max: 100_000 }), names.len()));
    let (deletion, revocation) = (txn(delete), Command::Revoke { lease: 7 });
    for command in [once(b"id", &deletion), revocation.into()] {
        let mut state = state.clone();
        assert!(apply(&mut state, command).result.is_ok() && state.is_empty());
    }
}

/// A snapshot cannot hold a longer value.
#[test]
fn append_beyond_largest_value_is_rejected() {
    let mut state = State::bootstrapped(1);
    let append = |value| txn(Op::Append { key: b"a"[..].into(), value });
    apply(&mut state, append(vec![7; VALUE_BYTES_MAX - 1].into()));
    for (length, rejected) in [(2, true), (1, false), (1, true)] {
        let result = apply(&mut state, append(vec![7; length].into()));
        assert_eq!(result.result == Err(ApplyError::ValueTooLarge), rejected);
    }
    assert!(restored(&state) == state);
}

#[test]
fn size_excludes_the_history() {
    let mut state = State::bootstrapped(1);
    (0..100).for_each(|name| drop(apply(&mut state, Command::Put { key: &[name], value: b"1" })));
    let history_bytes = state.history.bytes();
    assert_eq!((state.size_bytes(), state.snapshot_bytes()), (9000, 4200 + history_bytes));
    assert_eq!(state.full_read_keys_max(), Cost::LONG.keys + 9000 / 8 + history_bytes as usize / 4);

    apply(&mut state, Command::Settings { history_bytes_max: u64::MAX });
    while state.history.bytes() < 2 * HISTORY_BYTES_MIN.get() {
        state.put(&[0], &vec![7; 1 << 20]);
    }
    state.put(&[0], b"1");
    assert_eq!(state.size_bytes(), 9000);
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

#[test]
fn backup_record_belongs_to_current_leader() {
    let mut state = State::bootstrapped(1);
    apply(
        &mut state,
        Command::RecordBackup { term: 1, record: "current", journal: command::JournalChange::None.into() },
    );
    apply(
        &mut state,
        Command::RecordBackup { term: 0, record: "deposed", journal: command::JournalChange::None.into() },
    );
    assert_eq!((restored(&state).backup_record(), state.revision()), ("current", 1));
    state.begin_new_cluster(9, 0);
    assert_eq!(state.backup_record(), "");
}

/// The quota relies on this to count a write in advance.
#[test]
fn no_write_adds_more_than_its_estimate() {
    let mut state = State::bootstrapped(1);
    for command in [
        Command::Grant { lease: 7, ttl_millis: 9 },
        Command::Put { key: b"plain", value: b"v" },
        txn(put(b"leased", b"v", LeaseOption::Lease(7))),
        txn(put(b"expiring", b"v", LeaseOption::TtlMillis(9))),
        Command::Compact { revision: 1 },
        txn(Op::Add { key: b"number".into(), by: i64::MIN }),
        txn(Op::Append { key: b"text".into(), value: b"v".into() }),
    ] {
        let before = state.size_bytes();
        apply(&mut state, command.clone()).result.unwrap();
        assert_eq!(state.size_bytes() - before, added_bytes(&command), "{command:?}");
    }
    let update = txn(Op::Put { key: b"plain".into(), value: None, lease: LeaseOption::TtlMillis(9), prev: false });
    let before = state.size_bytes();
    apply(&mut state, update.clone()).result.unwrap();
    assert!((1..=added_bytes(&update)).contains(&(state.size_bytes() - before)));
}

#[test]
fn history_drops_chunks_only_above_its_limit() {
    let mut state = State::bootstrapped(1);
    grow_history(&mut state, 33);
    assert!(!state.must_drop_changes(), "the newest chunk stays");
    grow_history(&mut state, 3);
    state.history_bytes_max = state.history.bytes();
    assert!(!state.must_drop_changes());
    assert!(!state.needs_history_limit(state.history_bytes_max));
    state.history_bytes_max -= 1;
    for (changes_max, oldest) in [(32, 1), (33, 3)] {
        state.shorten_history(changes_max, &());
        assert_eq!(state.compacted(), oldest);
    }
    assert!(!state.needs_history_limit(0), "3 MiB need no limit yet");
}

#[test]
fn gap_before_history_is_checked_for_changes() {
    let mut state = State::bootstrapped(1);
    let set = |key: &'static [u8]| put(key, b"1", LeaseOption::None);
    for op in [set(b"a"), set(b"b"), delete(b"b"), set(b"c")] {
        apply(&mut state, txn(op));
    }
    grow_history(&mut state, 33);
    apply(&mut state, txn(set(b"d")));
    let [a, b, d] = [b"a", b"b", b"d"].map(|key| KeyRange::One(key.into()));
    let a_and_b = KeyRange::between(b"a".to_vec(), Some(b"c".to_vec()));
    for (keys, revision) in [(a, 2), (b, 4), (d, 0), (a_and_b, 4), (KeyRange::ALL, 5)] {
        assert_eq!(state.check_unchanged(&keys, revision, 99), Err(ApplyError::Compacted { revision, oldest: 7 }));
        assert_eq!(state.check_unchanged(&keys, revision + 1, 99), Ok(None), "{keys:?}");
    }
    assert_eq!(state.check_unchanged(&KeyRange::ALL, 6, 2), Ok(Some(KeyRange::ALL.after(b"c"))));
}

#[test]
fn small_compaction_keeps_later_deletions() {
    let mut state = State::bootstrapped(1);
    let come_and_go = |state: &mut State, name: u8| {
        apply(state, Command::Put { key: &[name], value: b"1" });
        apply(state, txn(delete(&[name])));
    };
    [0, 1, 2].into_iter().for_each(|name| come_and_go(&mut state, name));
    let revision = state.revision();
    grow_history(&mut state, 1);
    (3..40).chain([1]).for_each(|name| come_and_go(&mut state, name));
    apply(&mut state, Command::Compact { revision });
    assert_eq!([0, 1, 2].map(|name| state.exists_or_existed(&[name])), [false, true, true]);
    assert_eq!(state.explicitly_compacted(), revision);
}

/// Returns a store with three keys whose entries in a page take 613 bytes each.
fn three_keys() -> State {
    let mut state = State::bootstrapped(1);
    for key in [b"a", b"b", b"c", b"a"] {
        apply(&mut state, Command::Put { key, value: &[b'0'; 512] });
    }
    state
}

fn sorted(by: OrderBy) -> Query<'static> {
    Query { order: Order { by, descending: false }, ..Query::new(KeyRange::ALL) }
}

/// Members that count differently would defer different commands.
#[test]
fn operations_keep_their_exact_cost() {
    let one = Query::new(KeyRange::One(b"a".into()));
    for (op, keys, bytes) in [
        (Op::Get(one.clone()), 1, 613),
        (Op::Get(Query { revision: Some(4), ..one }), 5, 613),
        (Op::Get(Query { count: true, ..sorted(OrderBy::Key) }), 3, 3 * 613),
        (Op::Get(Query { count: true, limit: 1, ..sorted(OrderBy::Key) }), 6, 613),
        (Op::Get(Query { limit: 0, ..sorted(OrderBy::Key) }), 4, 0),
        (Op::Get(Query { limit: 0, revision: Some(3), ..sorted(OrderBy::Key) }), 5, 0),
        (Op::Get(Query { limit: 1, ..sorted(OrderBy::Version) }), 11, 613),
        (Op::Get(sorted(OrderBy::Value)), 21, 3 * 613),
        (delete(b"a"), 0, 0),
        (Op::Delete { keys: KeyRange::ALL, prev: false }, 3, 0),
        (Op::Add { key: b"a".into(), by: 1 }, 2, 0),
        (put(b"a", b"1", LeaseOption::None), 0, 512),
    ] {
        let (command, work_limit) = (txn(op), WorkLimit::new(Cost { keys, bytes }));
        three_keys().transact(StoreTime::default(), command.blocks(), None, &work_limit).unwrap();
        assert_eq!(work_limit.spent(), Cost { keys, bytes }, "{command:?}");
    }
}

#[test]
fn history_read_counts_keys_and_both_versions() {
    let query =
        HistoryQuery { keys: KeyRange::ALL, after: 0, before: HistoryCursor { revision: 5, skip: 1 }, limit: 3 };
    let work_limit = WorkLimit::new(Cost::LONG);
    let page = three_keys().read_history(&query, &work_limit).unwrap();
    assert_eq!(page.next, Some(HistoryCursor { revision: 2, skip: 1 }));
    assert_eq!(work_limit.spent(), Cost { keys: 5, bytes: 3 + 4 * 516 });
}

#[test]
fn page_ends_at_its_byte_limit() {
    let state = three_keys();
    for query in [OrderBy::Key, OrderBy::Version].map(sorted) {
        for (bytes_max, entries) in [(0, 1), (2 * 613 - 1, 1), (2 * 613, 2), (3 * 613, 3)] {
            let page = state.read(&query, bytes_max, &WorkLimit::new(Cost::LONG)).unwrap();
            assert_eq!((page.entries.len(), page.more), (entries, entries < 3), "{bytes_max} bytes");
        }
        let work_limit = WorkLimit::new(Cost { bytes: 612, ..Cost::LONG });
        assert_eq!(state.read(&query, usize::MAX, &work_limit), Err(ApplyError::TooManyBytes { max: 612 }));
    }
}

#[test]
fn old_reads_pass_over_chunks_of_updates() {
    let mut state = State::bootstrapped(1);
    // The first value fills a chunk, and so does its replacement.
    state.put(b"a", &MEBIBYTE[..64 << 10]);
    state.put(b"a", b"1");
    (0..40).for_each(|_| state.put(b"b", b"1"));
    let work_limit = WorkLimit::new(Cost::LONG);
    assert_eq!(state.history.growth_after(&KeyRange::ALL, 2, &work_limit), Ok(1));
    assert_eq!(work_limit.spent().keys, 2 + 40 / 8, "only the last chunk needs its index");
    let work_limit = WorkLimit::new(Cost::LONG);
    assert_eq!(state.get_at(b"b", 2, &work_limit), Ok(None));
    assert_eq!(work_limit.spent().keys, 1 + 17 * 4 + 2 + 40 / 8, "17 steps back, and 2 chunks forward");
}

#[test]
fn replay_of_another_journal_is_rejected() {
    let mut state = three_keys();
    let start = state.journal().end();
    let other = command::JournalPosition { revision: 9, ..start };
    assert_eq!(state.replay([other, other], &[], None, &|_| false, &mut drop), Err(ReplayError::Discontinuity));
    assert_eq!(state.replay([start, other], &[], None, &|_| false, &mut drop), Err(ReplayError::StateMismatch));
}
