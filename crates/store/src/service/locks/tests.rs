//! Tests calls that wait, repeat, overlap and are abandoned.

use std::cell::Cell;
use std::pin::pin;

use futures_util::FutureExt;
use raftkv_channels::{Request, respond};
use tokio::time::timeout;

use super::*;
use crate::state::STEPS;
use crate::testing::{Member, caller};

const WAIT: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn lock_skips_waiter_that_gave_up() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let lock = || session.lock(b"job", 0, Bytes::new());
    let clients = async {
        let first = lock().await.unwrap().value;
        assert!(timeout(WAIT, lock()).await.is_err(), "the second client waits and gives up");
        let mut third = pin!(lock());
        assert!(timeout(WAIT, &mut third).await.is_err(), "the first client still holds the lock");
        session.unlock(&first.key, None).await.unwrap();
        let third = timeout(WAIT, third).await.expect("the lock is free").unwrap().value;
        assert_eq!(session.holder(b"job").await.unwrap().value.unwrap().key, third.key);
        assert!(!session.proclaim(&first.key, first.create_revision, b"x").await.unwrap().value);
    };
    member.serve(clients, Member::commit).await;
}

/// The first call goes to a stalled member. It joins the queue after its retry, and is canceled
/// after the retry has won.
#[tokio::test(start_paused = true)]
async fn late_cleanup_keeps_lock_that_retry_won() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let lock = |lease| session.lock(b"job", lease, Bytes::new());
    let clients = async {
        let first = lock(0).await.unwrap().value;
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        let mut retry = Box::pin(lock(lease));
        let mut abandoned = Box::pin(lock(lease));
        assert!(timeout(WAIT, &mut retry).await.is_err(), "the first client holds the lock");
        assert!(timeout(WAIT, &mut abandoned).await.is_err(), "the first client holds the lock");
        session.unlock(&first.key, None).await.unwrap();
        let second = retry.await.unwrap().value;
        drop(abandoned);
        assert!(timeout(WAIT, lock(0)).await.is_err(), "the second client still holds the lock");
        assert_eq!(session.holder(b"job").await.unwrap().value.unwrap().key, second.key);
    };
    member.serve(clients, Member::commit).await;
}

/// The stalled member resumes before it notices that the client has left.
#[tokio::test(start_paused = true)]
async fn stalled_campaign_keeps_proclaimed_value() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let campaign = |lease| session.lock(b"job", lease, Bytes::from_static(b"a"));
    let clients = async {
        let first = campaign(0).await.unwrap().value;
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        let mut stalled = pin!(campaign(lease));
        assert!(timeout(WAIT, &mut stalled).await.is_err(), "the first client leads");
        session.unlock(&first.key, None).await.unwrap();
        let second = campaign(lease).await.unwrap().value;
        assert!(session.proclaim(&second.key, second.create_revision, b"b").await.unwrap().value);
        stalled.await.unwrap();
        assert_eq!(session.holder(b"job").await.unwrap().value.unwrap().found.value, "b");
    };
    member.serve(clients, Member::commit).await;
}

#[tokio::test(start_paused = true)]
async fn polling_client_stays_queued_until_its_lease_ends() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let clients = async {
        session.lock(b"job", 0, Bytes::new()).await.unwrap();
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        let poll = || session.try_lock(b"job", lease, Bytes::new(), 2 * WAIT);

        let mut waiting = pin!(poll());
        assert!(timeout(WAIT, &mut waiting).await.is_err());
        let enqueuing = session.enqueue(b"job", lease, Bytes::new(), true);
        assert!(enqueuing.now_or_never().is_none(), "this poll is abandoned before its write commits");
        assert_eq!(waiting.await.unwrap().value, None);

        let mut waiting = pin!(poll());
        assert!(timeout(WAIT, &mut waiting).await.is_err());
        session.revoke(lease, None).await.unwrap();
        assert_eq!(waiting.await.unwrap_err().error, Error::Apply(ApplyError::LeaseNotFound(lease)));
    };
    member.serve(clients, Member::commit).await;
}

#[tokio::test(start_paused = true)]
async fn lock_without_retry_writes_once() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let client = async {
        let held = service.session(&caller).lock(b"job", 0, Bytes::new()).await.unwrap().value;
        assert_eq!(service.position().revision, held.create_revision);
    };
    member.serve(client, Member::commit).await;
}

/// Returns a service on the same store that knows nothing of the earlier calls.
fn other_member(service: &Service) -> Service {
    Service::new(service.id, service.log.clone(), service.value_bytes_max())
}

#[tokio::test(start_paused = true)]
async fn repeated_polls_add_no_revision() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let clients = async {
        let first = session.lock(b"job", 0, Bytes::new()).await.unwrap().value;
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        // Returns whether the client holds the lock, and the number of new revisions.
        let poll = async |service: &Service, value: &'static str, wait| {
            let before = service.position().revision;
            let held = service.session(&caller).try_lock(b"job", lease, value.into(), wait).await.unwrap().value;
            (held.is_some(), service.position().revision - before)
        };
        let wait = Duration::from_secs(1);
        assert_eq!(poll(&service, "a", Duration::ZERO).await, (false, 0), "it only tries");
        assert_eq!(poll(&service, "a", wait).await, (false, 1), "it joins the queue");
        assert_eq!(poll(&service, "a", wait).await, (false, 0));
        assert_eq!(poll(&service, "a", Duration::ZERO).await, (false, 2), "it has left before the response");
        assert_eq!(poll(&service, "a", wait).await, (false, 1), "it joins again");
        assert_eq!(poll(&other_member(&service), "a", wait).await, (false, 1), "it takes over");
        assert_eq!(poll(&other_member(&service), "a", wait).await, (false, 0));
        assert_eq!(poll(&service, "b", wait).await, (false, 1), "it changes its value");

        session.unlock(&first.key, None).await.unwrap();
        assert_eq!(poll(&other_member(&service), "b", wait).await, (true, 1), "it wins");
        assert_eq!(poll(&other_member(&service), "b", wait).await, (true, 0));
        assert_eq!(poll(&service, "b", Duration::ZERO).await, (true, 0));

        let revision = session.put(b"other", b"1").await.unwrap().header.revision;
        session.compact(revision, None).await.unwrap();
        assert_eq!(poll(&service, "b", wait).await, (true, 1), "the history no longer shows that it has won");
        assert_eq!(poll(&service, "b", wait).await, (true, 0));

        let without_lease = session.try_lock(b"job", lease + 1, Bytes::new(), Duration::ZERO).await;
        assert_eq!(without_lease.unwrap_err().error, Error::Apply(ApplyError::LeaseNotFound(lease + 1)));
    };
    member.serve(clients, Member::commit).await;
}

#[tokio::test(start_paused = true)]
async fn late_cleanup_keeps_place_and_lock_of_poll() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let clients = async {
        let first = session.lock(b"job", 0, Bytes::new()).await.unwrap().value;
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        let poll = async || session.try_lock(b"job", lease, Bytes::new(), WAIT).await.unwrap().value;
        let stalled_call = async || session.enqueue(b"job", lease, Bytes::new(), false).await.unwrap();

        let creator = stalled_call().await;
        let place = creator.key.clone();
        assert_eq!(poll().await, None);
        drop(creator);
        assert_eq!(poll().await, None);

        let rewriter = stalled_call().await;
        session.unlock(&first.key, None).await.unwrap();
        assert_eq!(poll().await, Some(place));
        drop(rewriter);
        assert!(timeout(WAIT, session.lock(b"job", 0, Bytes::new())).await.is_err(), "the poll still holds the lock");
    };
    member.serve(clients, Member::commit).await;
}

#[tokio::test(start_paused = true)]
async fn late_copy_of_release_keeps_the_next_tenure() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let clients = async {
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        let acquire = async |name| session.try_lock(name, lease, Bytes::new(), WAIT).await.unwrap().value.unwrap();
        let release = async |name| session.leave_queue(name, lease, Some(b"id")).await.unwrap();
        let is_held = async |name| session.holder(name).await.unwrap().value.is_some();

        acquire(b"job").await;
        release(b"job").await;
        assert!(!is_held(b"job").await);
        acquire(b"job").await;
        release(b"job").await;
        assert!(is_held(b"job").await);

        acquire(b"log").await;
        release(b"log").await;
        assert!(!is_held(b"log").await, "the same key works for another lock");
    };
    member.serve(clients, Member::commit).await;
}

#[tokio::test(start_paused = true)]
async fn poll_without_its_key_reports_no_ended_lease() {
    let mut member = Member::start();
    let service = member.service.clone();
    let caller = caller();
    let session = service.session(&caller);
    let clients = async {
        session.lock(b"job", 0, Bytes::new()).await.unwrap();
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        let poll = || session.try_lock(b"job", lease, Bytes::new(), 2 * WAIT);

        let mut waiting = pin!(poll());
        assert!(timeout(WAIT, &mut waiting).await.is_err());
        // A delayed request without a wait removes the lease from the queue.
        assert_eq!(session.try_lock(b"job", lease, Bytes::new(), Duration::ZERO).await.unwrap().value, None);
        assert_eq!(waiting.await.unwrap().value, None);
    };
    member.serve(clients, Member::commit).await;
}

/// "Not applied" would be false, because the lease stays in the queue and can get the lock.
#[tokio::test(start_paused = true)]
async fn poll_that_loses_its_leader_is_unknown() {
    let mut member = Member::start();
    let (service, caller) = (member.service.clone(), caller());
    let session = service.session(&caller);
    let client = async {
        let lease = session.grant(0, DEFAULT_TTL_MILLIS, None).await.unwrap().value;
        session.try_lock(b"job", lease, Bytes::new(), WAIT).await.unwrap_err().error
    };
    let log = |member: &Member, request| match request {
        Request::Read { reply } if member.service.stats().keys > 0 => respond(reply, Err(Rejection::NoLeader)),
        request => member.commit(request),
    };
    assert_eq!(member.serve(client, log).await, Error::Unknown);
}

/// Returns the steps of the store while a client joins a queue of `len` keys and gives up, and
/// while the lock then passes to a waiting client.
async fn steps_beside_queue(len: u32) -> [usize; 2] {
    let mut member = Member::start();
    let (service, caller) = (member.service.clone(), caller());
    let session = service.session(&caller);
    let lock = || session.lock(b"job", 0, Bytes::new());
    let clients = async {
        let first = lock().await.unwrap().value;
        let mut second = pin!(lock());
        assert!(timeout(WAIT, &mut second).await.is_err());
        for number in 0..len {
            session.put(format!("job/waiter-{number}").as_bytes(), b"").await.unwrap();
        }
        assert_eq!(session.holder(b"job").await.unwrap().value.unwrap().key, first.key);

        STEPS.set(0);
        assert!(timeout(WAIT, lock()).await.is_err());
        sleep(WAIT).await;
        let waiting = STEPS.replace(0);
        session.unlock(&first.key, None).await.unwrap();
        second.await.unwrap();
        [waiting, STEPS.get()]
    };
    member.serve(clients, Member::commit).await
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(debug_assertions), ignore = "only a debug build counts steps")]
async fn longer_queue_adds_no_work() {
    let (short, long) = (steps_beside_queue(100).await, steps_beside_queue(1000).await);
    assert!(long[0] < short[0] + 50 && long[1] < short[1] + 50, "{short:?} steps, and then {long:?}");
}

#[tokio::test(start_paused = true)]
async fn observer_sleeps_while_candidates_join() {
    let mut member = Member::start();
    let (service, caller) = (member.service.clone(), caller());
    let session = service.session(&caller);
    let barriers = Cell::new(0);
    let clients = async {
        // Returns the next leader after `change`, which must be the first change that is observed.
        let observe = async |known: Option<&KeyEntry>, change: Op<'static>| {
            let mut next = pin!(session.next_holder(b"job", known));
            assert!(timeout(WAIT, &mut next).await.is_err());
            if known.is_some() {
                barriers.set(0);
                session.put(b"job/a", b"").await.unwrap();
                assert!(timeout(WAIT, &mut next).await.is_err());
                assert_eq!(barriers.get(), 0, "the observer does not read the queue");
            }
            session.transact(vec![Block { then: vec![change], ..Block::default() }], None).await.unwrap();
            timeout(WAIT, next).await.expect("the change wakes the observer").unwrap().value
        };
        let put = |value: &'static [u8]| Op::Put {
            key: b"job/b".into(),
            value: Some(value.into()),
            lease: LeaseOption::None,
            prev: false,
        };
        let elected = observe(None, put(b"1")).await;
        let proclaimed = observe(Some(&elected), put(b"2")).await;
        assert_eq!([&elected.found.value, &proclaimed.found.value], ["1", "2"]);
        let resignation = Op::Delete { keys: KeyRange::One(b"job/b".into()), prev: false };
        assert_eq!(observe(Some(&proclaimed), resignation).await.key, "job/a");
    };
    let log = |member: &Member, request| {
        barriers.set(barriers.get() + usize::from(matches!(request, Request::Read { .. })));
        member.commit(request);
    };
    member.serve(clients, log).await;
}
