//! The limits of the scheduler. `tests/simulation/workloads/redis_scripts.rs` checks the results of scripts.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc;

use futures_util::future::{join, join_all};
use raftkv_channels::{Commit, Request};
use raftkv_log::{Failure, LogPosition, MemberId, Timestamp};

use super::*;
use crate::clocks::StoreInstant;
use crate::command::{Command, Envelope, LeaseOption, RANGE_COMPARES_MAX};
use crate::testing::{Member, caller, payload};
use crate::{Block, Caller, KeyRange, Login, Op, OpResult, Query, Service};

async fn run_as<T: Send + 'static>(
    service: &Service,
    user: &str,
    count: usize,
    script: impl Fn(&mut TxnContext<'_>, usize) -> T + Send + Sync + 'static,
) -> Vec<Result<T, Error>> {
    let caller = Caller { login: Some(Login::certificate(user)), ..caller() };
    service.session(&caller).run_scripts(count, script).await
}

fn increment(context: &mut TxnContext<'_>, key: u8) -> Vec<OpResult> {
    let then = vec![Op::Add { key: vec![key].into(), by: 1 }];
    context.run(Block { then, ..Block::default() }).unwrap().results
}

/// Another member writes the key of the second script before the batch commits.
#[tokio::test(start_paused = true)]
async fn conflict_repeats_only_the_rest_of_a_batch() {
    raftkv_base::blocking::in_place();
    let (mut member, mut requests) = (Member::start(), 0);
    let service = member.service.clone();
    let scripts = run_as(&service, "", 3, |context, nth| increment(context, b"aba"[nth]));
    let results = member.serve(scripts, |member, request: Request<_>| {
        requests += 1;
        if requests == 1 {
            member.apply(2, Command::Put { key: b"b", value: b"7" });
        }
        member.commit(request);
    });
    assert_eq!(results.await, [1, 8, 2].map(|number| Ok(vec![OpResult::Added { number }])));
    assert_eq!((requests, service.scripts.claims.exist()), (2, false));
}

/// Every second script of a pipeline writes and then fails.
#[tokio::test(start_paused = true)]
async fn failed_scripts_share_one_log_entry() {
    raftkv_base::blocking::in_place();
    let (mut member, mut entries) = (Member::start(), 0);
    let service = member.service.clone();
    let scripts = run_as(&service, "", 7, |context, nth| {
        if nth % 2 == 1 {
            context.abort();
        }
        increment(context, b'a')
    });
    let results = member.serve(scripts, |member, request: Request<_>| {
        entries += 1;
        member.commit(request);
    });
    assert_eq!(results.await, [1, 2, 2, 3, 3, 4, 4].map(|number| Ok(vec![OpResult::Added { number }])));
    assert_eq!(entries, 1);
}

/// Of a minute without entries, 6 s have counted. So the store's clock is behind the cluster's.
#[tokio::test(start_paused = true)]
async fn ttl_of_script_after_a_gap_is_whole() {
    raftkv_base::blocking::in_place();
    let mut member = Member::start();
    member.apply(2, Command::Grant { lease: 7, ttl_millis: 100_000 });
    let payload = payload(3, Timestamp::default().after(60_000), &Envelope::default());
    member
        .applier
        .apply([Commit::Apply { position: LogPosition { index: 3, term: 1 }, payload, replies: vec![None] }])
        .unwrap();

    let service = member.service.clone();
    let script = run_as(&service, "", 1, |context, _| {
        let lease = LeaseOption::TtlMillis(1000);
        let then = vec![Op::Put { key: b"k".into(), value: Some(b"v".into()), lease, prev: false }];
        context.run(Block { then, ..Block::default() }).unwrap();
    });
    assert_eq!(member.serve(script, Member::commit).await, [Ok(())]);
    assert_eq!(member.applier.view().state().expect_loaded().next_clock_entry(), Some(StoreInstant(6000 + 1000 + 1)));
}

/// One Lua instruction can run for minutes.
#[tokio::test]
async fn stuck_script_delays_no_other_user() {
    let (member, (is_running, started), (release, released)) = (Member::start(), oneshot::channel(), mpsc::channel());
    let (is_running, released) = (Mutex::new(Some(is_running)), Mutex::new(released));
    let stuck = run_as(&member.service, "stuck", 1, move |context, _| {
        context.ask_for_higher_limits();
        if !context.is_fast() {
            is_running.lock().take().unwrap().send(()).unwrap();
            released.lock().recv().unwrap()
        }
    });
    let other = async {
        started.await.unwrap();
        let slow = run_as(&member.service, "other", 1, |context, _| context.ask_for_higher_limits()).await;
        release.send(()).unwrap();
        slow
    };
    assert_eq!(join(stuck, other).await, (vec![Ok(())], vec![Ok(())]));
}

/// With authentication off, a client can choose any number of names.
#[tokio::test(start_paused = true)]
async fn many_users_share_few_threads() {
    let (member, running) = (Member::start(), Arc::new(AtomicUsize::new(0)));
    let names = Vec::from_iter((0..100).map(|number| format!("user{number}")));
    let scripts = names.iter().map(|name| {
        let running = running.clone();
        run_as(&member.service, name, 1, move |_, _| {
            let count = running.fetch_add(1, SeqCst) + 1;
            (0..100).for_each(|_| std::thread::yield_now());
            running.fetch_sub(1, SeqCst);
            count
        })
    });
    let counts = join_all(scripts).await.into_iter().flatten().map(Result::unwrap);
    assert!(counts.max() <= Some(FAST_THREADS_MAX));
}

#[tokio::test(start_paused = true)]
async fn script_without_a_thread_fails_as_busy() {
    let member = Member::start();
    let _busy = member.service.scripts.fast_threads.acquire_many(FAST_THREADS_MAX as u32).await.unwrap();
    let results = run_as(&member.service, "", 2, |_, _| ()).await;
    assert_eq!(results, [Err(Error::NotApplied(crate::Rejection::Busy))]);
}

#[tokio::test(start_paused = true)]
async fn script_during_alarm_cannot_write() {
    let mut member = Member::start();
    let service = member.service.clone();
    member.apply(2, Command::Alarm { member: Some(MemberId(1)) });
    let script = run_as(&service, "", 1, |context, _| {
        let then = vec![Op::Add { key: b"k".into(), by: 1 }];
        context.run(Block { then, ..Block::default() }).err()
    });
    assert_eq!(member.serve(script, Member::commit).await, [Ok(Some(Error::Apply(crate::ApplyError::NoSpace)))]);
}

#[tokio::test(start_paused = true)]
async fn script_cannot_read_too_many_ranges() {
    raftkv_base::blocking::in_place();
    let member = Member::start();
    let first_failure = run_as(&member.service, "", 1, |context, _| {
        (0..=RANGE_COMPARES_MAX).find_map(|nth| {
            let then = vec![Op::Get(Query::new(KeyRange::Prefix(format!("{nth}/").into_bytes().into())))];
            context.run(Block { then, ..Block::default() }).err().map(|error| (nth, error))
        })
    });
    assert_eq!(first_failure.await, [Ok(Some((RANGE_COMPARES_MAX, Error::TxnTooLarge)))]);
}

/// The disk rejects the batch because of the increment, so the deletion is proposed again alone.
#[tokio::test(start_paused = true)]
async fn unknown_retry_affects_only_the_retried_script() {
    raftkv_base::blocking::in_place();
    let mut member = Member::start();
    let service = member.service.clone();
    member.apply(2, Command::Put { key: b"a", value: b"v" });
    let deletes = run_as(&service, "", 1, |context, _| {
        let then = vec![Op::Delete { keys: KeyRange::One(b"a".into()), prev: false }];
        context.run(Block { then, ..Block::default() }).unwrap();
    });
    let increments = run_as(&service, "", 1, |context, _| increment(context, b'b'));
    let mut failures =
        [Failure::Rejected(crate::Rejection::DiskFull { member: MemberId(1) }), Failure::Unknown].into_iter();
    let results = member.serve(join(deletes, increments), |member, request| match (failures.next(), request) {
        (Some(failure), Request::Write { reply, .. }) => reply.send(Err(failure)).unwrap(),
        (_, request) => member.commit(request),
    });
    let (deleted, incremented) = results.await;
    assert_eq!(deleted, [Err(Error::Unknown)]);
    assert_eq!(incremented, [Ok(vec![OpResult::Added { number: 1 }])]);
}
