//! What happens when more is overdue than one entry expires. `tests/simulation` covers the rest.

use std::sync::LazyLock;

use super::*;
use crate::command::{
    Compare, KeyRange, LeaseOption, OPEN_LEASES_FORMAT, Operand, Query, Relation, Script, TTL_FORMAT,
};
use crate::{ApplyError, KEPT_MILLIS, OpResult, Output, TxnResult, read_snapshot, write_snapshot};

/// The last key to expire.
const LAST: &[u8] = b"last";

fn txn(op: Op<'_>) -> Command<'_> {
    Command::Txn(vec![Block { then: vec![op], ..Block::default() }])
}

fn put(key: &[u8], lease: LeaseOption) -> Op<'_> {
    Op::Put { key: key.into(), value: Some(b"7".into()), lease, prev: false }
}

/// A store in which 3,000 keys expire after 5 ms, and lease 7 with the key `LAST` after 6 ms.
static STORE: LazyLock<State> = LazyLock::new(|| {
    let mut state = State::bootstrapped(1);
    for name in 0..3 * EXPIRED_MAX.get() as u16 {
        state.apply_one(txn(put(&name.to_be_bytes(), LeaseOption::TtlMillis(5))));
    }
    state.apply_one(Command::Grant { lease: 7, ttl_millis: 6 });
    state.apply_one(txn(put(LAST, LeaseOption::Lease(7))));
    state
});

/// Runs a command in the first entry after all deadlines. Returns its result and the remaining
/// keys.
fn run_late(command: Command<'_>) -> (Result<Output, ApplyError>, usize) {
    let mut state = STORE.clone();
    (state.apply_after(10, command).remove(0).result, state.len())
}

#[test]
fn mass_expiry_takes_several_entries() {
    let mut state = STORE.clone();
    assert_eq!(state.next_clock_entry(), Some(StoreInstant(6)));
    state.apply_after(10, Envelope::default());
    let mut data = Vec::new();
    write_snapshot(&state, &mut data).unwrap();
    let mut state = read_snapshot(&data[..]).unwrap();
    for left in [2 * EXPIRED_MAX.get() + 1, EXPIRED_MAX.get() + 1, 1] {
        assert_eq!((state.len(), state.next_clock_entry()), (left, Some(StoreInstant(10))));
        state.apply_one(Envelope::default());
    }
    assert_eq!((state.len(), state.next_clock_entry()), (0, None));
}

#[test]
fn no_command_sees_an_overdue_key_or_lease() {
    let left = 2 * EXPIRED_MAX.get();
    let done = |succeeded, results| Ok(Output::Txn(TxnResult { succeeded, results }));
    let add = txn(Op::Add { key: LAST.into(), by: 1 });
    assert_eq!(run_late(add), (done(true, vec![OpResult::Added { number: 1 }]), left + 1));
    let keys = KeyRange::Prefix(b"la".into());
    let when = vec![Compare { keys, relation: Relation::Greater, operand: Operand::Version(0) }];
    assert_eq!(run_late(Command::Txn(vec![Block { when, ..Block::default() }])), (done(false, Vec::new()), left));
    let list = txn(Op::Get(Query::new(KeyRange::ALL)));
    assert_eq!(run_late(list), (done(true, vec![OpResult::Got(Default::default())]), 0));
    assert_eq!(run_late(Command::Renew { leases: vec![7] }), (Ok(Output::Renewed(vec![None])), left));
    assert_eq!(run_late(Command::Revoke { lease: 7 }), (Err(ApplyError::LeaseNotFound(7)), left));
    assert_eq!(run_late(txn(put(b"new", LeaseOption::Lease(7)))), (Err(ApplyError::LeaseNotFound(7)), left));
}

/// Lease 7 is open, so the deadline that it got with its opening does not count.
#[test]
fn command_in_a_mass_expiry_ends_no_open_lease() {
    let mut state = STORE.clone();
    state.apply_one(Command::OpenLeases { leases: vec![7] });
    let renewed = state.apply_after(10, Command::Renew { leases: vec![7] }).remove(0).result;
    assert_eq!(renewed, Ok(Output::Renewed(vec![Some(6)])));
}

/// Advances the time as an entry of `term` does, `millis` after the last entry.
fn advance_in_term(state: &mut State, term: u64, is_transferred: bool, millis: u64) {
    let entry = state.next_entry(term, state.log_time().after(millis));
    state.advance_time(&EntryHeader { is_transferred, ..entry });
}

/// The mass expiry has not reached lease 7, so its deadline does not include the grace yet.
#[test]
fn command_after_the_grace_period_sees_no_lease() {
    let mut state = STORE.clone();
    advance_in_term(&mut state, 2, false, 10);
    advance_in_term(&mut state, 2, false, 6000);
    state.expire_named(&Command::Renew { leases: vec![7] }.into());
    assert_eq!(state.leases().get(7), None);
}

/// The last entry is of term 1, and 3 s old. If a transfer begins term 3, the cluster has lost its
/// leader in between.
#[test]
fn only_a_direct_transfer_adds_no_grace() {
    for (term, is_transferred, grace_millis) in [(2, true, 0), (2, false, 8000), (3, true, 8000)] {
        let mut state = State::bootstrapped(1);
        state.apply_one(Command::Grant { lease: 7, ttl_millis: 10_000 });
        advance_in_term(&mut state, term, is_transferred, 3000);
        assert_eq!(state.leases().deadline(7), Some(StoreInstant(10_000 + grace_millis)), "term {term}");
    }
}

#[test]
fn stored_results_expire_without_other_writes() {
    let (mut state, put) = (State::bootstrapped(1), Command::Put { key: b"a", value: b"1" });
    for id in 0..=EXPIRED_MAX.get() as u16 {
        state.apply_one(Envelope { idempotency_key: Some(&id.to_be_bytes()), ..put.clone().into() });
    }
    let mut entries = 0;
    while let Some(due) = state.next_clock_entry() {
        state.apply_after(due.millis_since(state.clock), Envelope::default());
        entries += 1;
    }
    assert_eq!((entries, state.clock.0), (14, KEPT_MILLIS + ENTRY_INTERVAL_MILLIS_MAX));
}

/// The disk was full or hung, so no client could renew its lease.
#[test]
fn minute_without_entries_ends_no_lease() {
    let mut state = State::bootstrapped(1);
    state.apply_one(Command::Grant { lease: 7, ttl_millis: 10_000 });
    let renewed = state.apply_after(60_000, Command::Renew { leases: vec![7] }).remove(0).result;
    assert_eq!(renewed, Ok(Output::Renewed(vec![Some(10_000)])));
}

/// The disk was full for a minute, but reads still worked. Then a clock entry commits before the
/// script.
#[test]
fn ttl_of_script_at_end_of_gap_is_whole() {
    let mut state = State::bootstrapped(1);
    state.apply_one(Command::Grant { lease: 7, ttl_millis: 100_000 });
    let mut log_time = state.log_time();
    log_time.clock_millis += 60_000;
    let block = Block { then: vec![put(b"lock", LeaseOption::TtlMillis(1000))], ..Block::default() };

    state.apply_after(50_000, Envelope::default());
    state.apply_after(10_100, Command::Script(Script { log_time, block, ..Script::default() }.into()));
    state.apply_after(900, Envelope::default());
    assert_eq!(state.len(), 1, "a second has passed since the script began");
    state.apply_after(1, Envelope::default());
    assert_eq!(state.len(), 0);
}

#[test]
fn clock_entry_follows_deadline_within_limits() {
    for (ttl_millis, due) in [(0, 103), (50, 151), (9000, 5100)] {
        let mut state = State::bootstrapped(1);
        state.apply_after(100, Command::Grant { lease: 7, ttl_millis });
        assert_eq!(state.next_clock_entry(), Some(StoreInstant(due)));
    }
}

#[test]
fn history_begins_at_time_of_first_entry() {
    let mut state = State::bootstrapped(1);
    state.apply_after(100, Envelope::default());
    state.apply_after(100, Command::Put { key: b"a", value: b"1" });
    assert_eq!([99, 100, 199, 200].map(|millis| state.revision_at(millis)), [None, Some(1), Some(1), Some(2)]);
}

const MINUTE_MILLIS: u64 = 60_000;

/// Returns a state in which 3,000 keys expire at the Unix time of one minute, and `LAST` after a
/// TTL of one minute.
fn state_with_deadlines(format: u8) -> State {
    let mut state = State::bootstrapped(1);
    for name in 0..3 * EXPIRED_MAX.get() as u16 {
        let name = name.to_be_bytes();
        state.apply_one(Envelope { format, ..txn(put(&name, LeaseOption::UnixMillis(MINUTE_MILLIS))).into() });
    }
    state.apply_one(txn(put(LAST, LeaseOption::TtlMillis(MINUTE_MILLIS))));
    state
}

fn apply_clock_entry(state: &mut State, term: u64, time: Timestamp) {
    state.before_entry(&state.next_entry(term, time), &[Envelope::default()], &());
}

#[test]
fn outage_ends_absolute_deadlines_but_no_ttl() {
    let mut data = Vec::new();
    write_snapshot(&state_with_deadlines(TTL_FORMAT), &mut data).unwrap();
    // All members have restarted, or were paused.
    for term in [2, 1] {
        let mut state = read_snapshot(&data[..]).unwrap();
        let at = |unix_millis| Timestamp { clock_millis: 1000, unix_millis };
        assert!(!state.has_missed_deadline(term, at(MINUTE_MILLIS)));
        assert!(state.has_missed_deadline(term, at(MINUTE_MILLIS + 1)));
        apply_clock_entry(&mut state, term, at(MINUTE_MILLIS + 1));
        assert_eq!((state.len(), state.get(LAST).is_some()), (1, true));
    }
}

#[test]
fn absolute_mass_expiry_does_not_hold_up_reads() {
    let mut state = state_with_deadlines(TTL_FORMAT);
    let late = state.log_time().after(MINUTE_MILLIS + 1);
    assert!(!state.has_missed_deadline(1, late));
    assert!(state.has_missed_deadline(2, late), "an election counts as an outage");
    apply_clock_entry(&mut state, 1, late);
    assert_eq!((state.len(), state.next_clock_entry()), (2 * EXPIRED_MAX.get() + 1, Some(state.time().clock)));
}

#[test]
fn older_format_converts_a_deadline_to_a_ttl() {
    let mut state = state_with_deadlines(OPEN_LEASES_FORMAT);
    apply_clock_entry(&mut state, 2, Timestamp { clock_millis: 1000, unix_millis: 2 * MINUTE_MILLIS });
    assert_eq!(state.len(), 3 * EXPIRED_MAX.get() + 1);
}

/// A member that lags can still propose a write in the older format.
#[test]
fn format_of_a_plain_put_switches_the_rules() {
    let mut state = State::bootstrapped(1);
    state.apply_one(Envelope { format: TTL_FORMAT, ..Command::Put { key: b"plain", value: b"v" }.into() });
    state.apply_one(txn(put(LAST, LeaseOption::UnixMillis(MINUTE_MILLIS))));
    apply_clock_entry(&mut state, 2, Timestamp { clock_millis: 1000, unix_millis: 2 * MINUTE_MILLIS });
    assert_eq!((state.format(), state.get(LAST)), (TTL_FORMAT, None));
}
