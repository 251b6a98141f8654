//! Tests what other clients and faults do to an undo, at exact points between its transactions.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use raftkv_channels::Request;
use raftkv_json_types::UndoResult;

use super::{Repeat, Undo, UndoError};
use crate::command::{Block, Command, Envelope, KeyRange, LeaseOption, Op};
use crate::service::undo::{Leased, Policy, TXN_KEYS_MAX};
use crate::testing::{Member, caller};

/// Three transactions, of which the last has two keys.
const MANY: usize = 2 * TXN_KEYS_MAX.normal + 2;
const LEASE: u64 = 7;

fn key(nth: usize) -> Vec<u8> {
    format!("k/{nth:04}").into_bytes()
}

/// Applies the command of another client.
fn apply(member: &Member, command: Command<'_>) {
    member.apply(member.service.position().index + 1, Envelope { is_long: true, ..command.into() });
}

fn put(member: &Member, nth: usize) {
    apply(member, Command::Put { key: &key(nth), value: b"n" });
}

fn delete(member: &Member, keys: KeyRange<'_>) {
    apply(member, Command::Txn(vec![Block { then: vec![Op::Delete { keys, prev: false }], ..Block::default() }]));
}

/// Drops all changes so far from the history.
fn compact(member: &Member) {
    apply(member, Command::Put { key: b"other", value: b"n" });
    apply(member, Command::Compact { revision: member.service.position().revision });
}

/// Creates keys, of which the last has a lease, and deletes them. Returns the undo of that deletion.
fn delete_keys(count: usize) -> (Member, Undo) {
    let member = Member::start();
    apply(&member, Command::Grant { lease: LEASE, ttl_millis: 3_600_000 });
    let create = |nth| {
        let lease = if nth == count - 1 { LeaseOption::Lease(LEASE) } else { LeaseOption::None };
        Op::Put { key: key(nth).into(), value: Some(b"o"[..].into()), lease, prev: false }
    };
    for first in (0..count).step_by(1000) {
        let then = (first..count.min(first + 1000)).map(create).collect();
        apply(&member, Command::Txn(vec![Block { then, ..Block::default() }]));
    }
    delete(&member, KeyRange::Prefix(b"k/"[..].into()));
    let undo = Undo {
        revision: member.service.position().revision,
        keys: KeyRange::ALL,
        excluded: BTreeSet::new(),
        policy: Policy { leased: Leased::Include, excludes_changed: false },
        lists_skipped: false,
    };
    (member, undo)
}

/// Runs an undo. `before_write` gets the number of keys that are back, just before each of the undo's
/// transactions, and returns whether the disk accepts it.
async fn run(
    member: &mut Member,
    undo: Undo,
    mut before_write: impl FnMut(&Member, usize) -> bool,
) -> Result<UndoResult, UndoError> {
    let (service, caller) = (member.service.clone(), caller());
    let client = async { service.session(&caller).start_undo(undo).await?.result().await };
    let log = |member: &Member, request: Request<_>| {
        if matches!(request, Request::Write { .. }) && !before_write(member, restored(member)) {
            member.reject_for_full_disk(request);
        } else {
            member.commit(request);
        }
    };
    member.serve(client, log).await
}

fn restored(member: &Member) -> usize {
    member.service.state().unwrap().iter().filter(|(_, found)| found.value == "o").count()
}

fn skipped(result: &UndoResult) -> Vec<(Vec<u8>, &str)> {
    result.keys.iter().filter_map(|skipped| Some((skipped.key.clone(), skipped.reason.as_deref()?))).collect()
}

/// Only one undo runs at a time, but any number of previews.
#[tokio::test(start_paused = true)]
async fn check_does_not_keep_the_revision() {
    let (mut member, undo) = delete_keys(MANY);
    let (service, caller) = (member.service.clone(), caller());
    let owners = || Arc::strong_count(&service.state().unwrap().share_changes(undo.revision).unwrap());
    let (session, before) = (service.session(&caller), owners());
    let (mut source, _) = member.serve(session.check_undo(&undo), Member::commit).await.unwrap();
    assert_eq!(owners(), before);
    source.keep(session, &undo).unwrap();
    assert_eq!(owners(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn change_before_the_first_write_writes_nothing() {
    for count in [3, MANY] {
        let (mut member, undo) = delete_keys(count);
        let mut once = Some(1);
        let stopped = run(&mut member, undo, |member, _| {
            once.take().into_iter().for_each(|nth| put(member, nth));
            true
        });
        assert!(matches!(stopped.await, Err(UndoError::Conflict)));
        assert_eq!(restored(&member), 0);
    }
}

/// The writer's task first runs when the test awaits its result.
#[tokio::test(start_paused = true)]
async fn change_just_after_the_check_writes_nothing() {
    let (mut member, undo) = delete_keys(3);
    let (service, caller) = (member.service.clone(), caller());
    let running = member.serve(service.session(&caller).start_undo(undo), Member::commit).await.unwrap();
    put(&member, 1);
    assert!(matches!(member.serve(running.result(), Member::commit).await, Err(UndoError::Conflict)));
    assert_eq!(restored(&member), 0);
}

#[tokio::test(start_paused = true)]
async fn rejected_first_write_is_not_retried() {
    let (mut member, undo) = delete_keys(3);
    let mut is_full = true;
    let stopped = run(&mut member, undo, |_, _| !mem::take(&mut is_full)).await;
    assert!(matches!(stopped, Err(UndoError::Store(_))));
    assert_eq!(restored(&member), 0);
}

#[tokio::test(start_paused = true)]
async fn begun_undo_skips_what_others_change() {
    let (mut member, undo) = delete_keys(MANY);
    let (second, third) = (TXN_KEYS_MAX.normal, 2 * TXN_KEYS_MAX.normal);
    let mut steps = 0;
    let disturb = |member: &Member, restored: usize| {
        if restored > 0 && steps == 0 {
            put(member, second);
            put(member, third);
            compact(member);
            steps += 1;
        } else if restored > second && steps == 1 {
            apply(member, Command::Revoke { lease: LEASE });
            steps += 1;
        }
        true
    };
    let result = run(&mut member, undo, disturb).await.unwrap();
    assert_eq!(skipped(&result), [(key(second), "changed"), (key(third), "changed"), (key(third + 1), "lease_ended")]);
    assert_eq!((result.created, restored(&member), result.atomic), (MANY - 3, MANY - 3, false));
}

#[tokio::test(start_paused = true)]
async fn compaction_does_not_hide_a_later_deletion() {
    let (mut member, mut undo) = delete_keys(MANY);
    undo.policy.excludes_changed = true;
    put(&member, MANY - 2);
    delete(&member, KeyRange::One(key(MANY - 2).into()));
    let compacted = run(&mut member, undo, |member, _| {
        compact(member);
        true
    });
    assert_eq!(skipped(&compacted.await.unwrap()), [(key(MANY - 2), "changed")]);
    assert_eq!(restored(&member), MANY - 1);
}

#[tokio::test(start_paused = true)]
async fn stalled_undo_says_whether_a_repeat_can_work() {
    for (is_compacted, expected) in [(false, Repeat::Possible), (true, Repeat::Impossible)] {
        let (mut member, undo) = delete_keys(MANY);
        let mut rejections = 0;
        // The second transaction succeeds at its third attempt, and the last one never.
        let fail = |member: &Member, restored: usize| {
            if is_compacted && restored == 0 {
                compact(member);
            }
            rejections += usize::from(restored > 0);
            restored == 0 || rejections == 3
        };
        let Err(UndoError::Incomplete { written, repeat, .. }) = run(&mut member, undo, fail).await else {
            panic!("the undo must stop");
        };
        assert_eq!((written, restored(&member), repeat), (MANY - 2, MANY - 2, expected));
    }
}
