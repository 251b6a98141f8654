use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use raftkv_channels::Request;
use raftkv_memory_budget::Budget;
use tokio::time::{Instant, advance, timeout};

use super::*;
use crate::Caller;
use crate::command::{Block, Command, LeaseOption, Query};
use crate::testing::{Member, caller};

const VALUE_BYTES: usize = 4000;

fn put(key: u8, prev: bool) -> Op<'static> {
    Op::Put { key: vec![key].into(), value: Some(b"v".into()), lease: LeaseOption::None, prev }
}

fn get() -> Op<'static> {
    Op::Get(Query::new(KeyRange::One(b"\0".into())))
}

fn list(limit: u64) -> Op<'static> {
    Op::Get(Query { limit, ..Query::new(KeyRange::ALL) })
}

/// Returns a transaction that runs `ops` in a nested block, and then writes.
fn txn(ops: Vec<Op<'static>>) -> Vec<Block<'static>> {
    [vec![Op::Step(1), put(255, false)], ops].map(|then| Block { then, ..Block::default() }).into()
}

fn member_with(keys: u8) -> Member {
    let member = Member::start();
    (0..keys).for_each(|key| member.apply(2 + u64::from(key), Command::Put { key: &[key], value: &[7; VALUE_BYTES] }));
    member
}

#[test]
fn bound_follows_the_operations() {
    let envelope = |then, or_else| Envelope::from(Command::Txn(vec![Block { when: Vec::new(), then, or_else }]));
    let one = |op| envelope(vec![op], Vec::new());
    for (envelope, expected) in [
        (Command::Put { key: b"k", value: b"v" }.into(), 0),
        (Envelope { is_long: true, ..one(Op::Delete { keys: KeyRange::ALL, prev: false }) }, 0),
        (envelope(vec![put(0, true)], vec![get()]), 4197),
        (one(list(2)), 2 * 8292),
        (one(Op::Get(Query { limit: 2, keys_only: true, ..Query::new(KeyRange::ALL) })), 2 * 4196),
        (one(list(u64::MAX)), 66 << 10),
        (Envelope { idempotency_key: Some(b"once"), ..one(get()) }, 66 << 10),
        (Envelope { is_long: true, ..one(get()) }, VALUE_BYTES_MAX + 101),
        (Envelope { is_long: true, ..one(list(u64::MAX)) }, Cost::LONG.bytes),
    ] {
        assert_eq!(bytes_max(&envelope), expected, "{envelope:?}");
    }
}

/// With 100 keys, the store defers the transaction.
#[tokio::test]
async fn results_are_charged_from_proposal_to_drop() {
    for keys in [10, 100] {
        let swaps = (0..keys).map(|key| put(key, true)).collect();
        let delete = Op::Delete { keys: KeyRange::ALL, prev: true };
        for ops in [vec![get(); keys.into()], vec![list(u64::MAX)], vec![delete], swaps] {
            let mut member = member_with(keys);
            let (service, caller) = (member.service.clone(), caller());
            let session = service.session(&caller);
            for attempt in ["first", "retry"] {
                let mut reserved = 0;
                let result = member.serve(session.transact(txn(ops.clone()), Some(b"once")), |member, request| {
                    reserved = caller.account.bytes();
                    member.commit(request);
                });
                let result = result.await.unwrap();
                let held = caller.account.bytes();
                assert!(held < reserved, "{attempt} {:?}: {held} of {reserved}", ops[0]);
                assert!((VALUE_BYTES..VALUE_BYTES + 200).contains(&(held / usize::from(keys))), "{held}");
                drop(result);
                assert_eq!(caller.account.bytes(), 0);
            }
        }
    }
}

/// Ten transactions arrive together, and none commits.
#[tokio::test(start_paused = true)]
async fn only_large_results_wait_for_memory() {
    const BUDGET_BYTES: usize = 16 << 20;
    for (ops, used_bytes, expected) in [
        (vec![], BUDGET_BYTES, 10..=10),
        (vec![get()], BUDGET_BYTES, 10..=10),
        // Idle connections delay neither locks nor the first mebibyte of other reservations.
        (vec![get(); 2], BUDGET_BYTES / 16 * 15, 10..=10),
        (vec![get(); 30], BUDGET_BYTES / 16 * 15, 8..=8),
        (vec![get(); 100], BUDGET_BYTES / 16 * 13, 4..=4),
        (vec![get(); 100], BUDGET_BYTES / 16 * 15, 0..=0),
        (vec![get(); 100], 0, 10..=10),
        (vec![get(); 1500], 0, 3..=5),
        // These results may exceed the largest reservation.
        (vec![get(); 2500], 0, 1..=1),
    ] {
        let mut member = member_with(0);
        let (service, budget) = (member.service.clone(), Budget::new(BUDGET_BYTES));
        let caller = Caller { account: budget.open(), ..caller() };
        caller.account.set_user("");
        let _used = caller.account.charge(used_bytes);
        let session = service.session(&caller);
        let clients = join_all((0..10).map(|_| session.transact(txn(ops.clone()), None)));
        let mut proposed = Vec::new();
        let served = member.serve(clients, |_, request| proposed.push(request));
        timeout(Duration::from_millis(100), served).await.unwrap_err();
        assert!(expected.contains(&proposed.len()), "{} reads: {} proposals", ops.len(), proposed.len());
        assert_eq!(budget.evictions(), 0);
    }
}

/// The first proposal reserves memory, and takes 20 s. The store defers it, so a long one follows.
#[tokio::test(start_paused = true)]
async fn write_keeps_its_age_in_each_proposal() {
    for has_slow_body in [false, true] {
        let mut member = member_with(100);
        let (service, caller, began) = (member.service.clone(), caller(), Instant::now());
        let mut session = service.session(&caller);
        if has_slow_body {
            session = session.for_request_from(Some(began));
            advance(Duration::from_secs(5)).await;
        }
        let mut write = pin!(session.transact(txn(vec![get(); 100]), Some(b"once")));
        for proposal in ["first", "long"] {
            let mut held = None;
            let serving = member.serve(&mut write, |_, request| held = Some(request));
            timeout(Duration::from_secs(20), serving).await.expect_err("the write waits for its commit");
            let request = held.expect("the service has proposed the write");
            assert!(matches!(request, Request::Write { received_at, .. } if received_at == Some(began)), "{proposal}");
            member.commit(request);
        }
    }
}
