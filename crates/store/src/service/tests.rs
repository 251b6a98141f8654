//! The operations of a session, as a front end calls them.

mod after_failure;
mod erasure;
mod loading;
mod securing;

use std::time::Duration;

use bytes::Bytes;
use raftkv_channels::Request;
use raftkv_interleavings::{block_on, explore, spawn};
use raftkv_log::MemberId;
use raftkv_memory_budget::SMALL_BYTES_MAX;
use tokio::time::{Instant, sleep, timeout};

use crate::Consistency::Stale;
use crate::command::{Command, OPS_MAX, PASSWORD_BYTES_MAX, ROOT};
use crate::testing::{Member, caller};
use crate::{
    Access, ApplyError, AuthChange, AuthError, AuthStatus, Block, Bounds, Caller, Denial, Error, KEY_BYTES_MAX,
    KeyRange, Login, Moment, Op, PipelineError, Query, Rejection, Requirement, Session,
};

const WAIT: Duration = Duration::from_secs(5);
const FORBIDDEN: Error = Error::Apply(ApplyError::Denied(Denial::Forbidden));

fn user(name: &str) -> Caller {
    Caller { login: Some(Login::certificate(name)), ..caller() }
}

/// Runs a client of a new, healthy cluster with authentication.
async fn as_root(client: impl AsyncFnOnce(Session<'_>)) {
    let mut member = Member::start_with_auth();
    let (service, root) = (member.service.clone(), user(ROOT));
    member.serve(service.caught_up(), Member::commit).await.unwrap();
    member.serve(client(service.session(&root)), Member::commit).await;
}

async fn add_user(root: Session<'_>, name: &str) -> Caller {
    root.change_auth(AuthChange::AddUser { user: name.into(), password: None }).await.unwrap();
    user(name)
}

#[tokio::test]
async fn new_member_admits_only_root_until_caught_up() {
    let mut member = Member::start_without_users();
    let service = member.service.clone();
    let callers = [user(ROOT), user("app"), Caller { login: None, ..user(ROOT) }];
    let sessions = callers.each_ref().map(|caller| service.session(caller));
    let admitted = || sessions.map(|session| session.is_permitted(Requirement::User));
    assert_eq!(admitted(), [true, false, false]);
    member
        .serve(sessions[2].authorize(Requirement::User), Member::commit)
        .await
        .expect("the cluster turns out to be open");
    assert_eq!(admitted(), [true; 3]);
}

/// The empty store of a new member admits everyone, unlike the store of its cluster.
#[test]
fn race_with_catching_up_admits_no_stranger() {
    explore(|| {
        let mut member = Member::start_without_users();
        let service = member.service.clone();
        let asked = service.clone();
        let stranger = spawn(move || asked.session(&caller()).is_permitted(Requirement::User));
        let caught_up = member.serve(service.caught_up(), |member, barrier| {
            member.apply(2, Command::Auth(AuthChange::Bootstrap.into()));
            member.commit(barrier);
        });
        block_on(caught_up).unwrap();
        assert!(!stranger.join().unwrap());
    });
}

#[tokio::test(start_paused = true)]
async fn reads_report_present_and_deleted_keys() {
    as_root(async |root| {
        assert_eq!(root.random_key(&[KeyRange::ALL], crate::Consistency::Linearizable).await.unwrap().value, None);
        root.put(b"a", b"1").await.unwrap();
        root.put(b"b", b"2").await.unwrap();
        let then = vec![Op::Delete { keys: KeyRange::One(b"a".into()), prev: false }];
        root.transact(vec![Block { then, ..Block::default() }], None).await.unwrap();
        assert_eq!(
            root.random_key(&[KeyRange::ALL], crate::Consistency::Linearizable).await.unwrap().value.unwrap(),
            "b"
        );
        assert_eq!(root.count_stale(&KeyRange::ALL).unwrap().value.keys, 1);
        assert_eq!(root.get(b"a", Some(2), Stale).await.unwrap().value.unwrap().value, "1");
        assert!(root.exists_or_existed(b"a").await.unwrap().value);
        assert!(!root.exists_or_existed(b"c").await.unwrap().value);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn hash_of_many_keys_identifies_the_revision() {
    as_root(async |root| {
        let mut hashes = Vec::new();
        for key in 0..40 {
            root.put(&[key], b"v").await.unwrap();
            let hash = root.hash(None).await.unwrap().value;
            assert!(!hashes.contains(&hash), "key {key} changes the hash");
            hashes.push(hash);
        }
        assert_eq!(root.hash(Some(2)).await.unwrap().value, hashes[0]);
        let future = Error::Apply(ApplyError::FutureRevision { revision: 42, newest: 41 });
        assert_eq!(root.hash(Some(42)).await.unwrap_err().error, future);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn result_in_full_budget_is_charged_until_dropped() {
    let (member, value) = (Member::start(), vec![7; SMALL_BYTES_MAX * 3 / 4]);
    member.apply(2, Command::Put { key: b"k", value: &value });
    let session = member.session();
    let account = session.account();
    let _full = account.charge(account.budget().large_bytes_max());
    let before = account.bytes();
    let copies = || (account.bytes() - before) / value.len();
    assert_eq!(session.get(b"k", None, Stale).await.unwrap().value.unwrap().value, value);

    let list = session.list(Query::new(KeyRange::ALL), Stale).await.unwrap();
    assert_eq!(copies(), 2);
    drop(list);
    let nested = Block { then: vec![Op::Get(Query::new(KeyRange::ALL))], ..Block::default() };
    let result = session.read_stale(vec![Block { then: vec![Op::Txn(1)], ..Block::default() }, nested]).await.unwrap();
    assert_eq!(copies(), 2);
    drop(result);
    assert_eq!(copies(), 0);
}

#[tokio::test]
async fn stale_read_on_stopped_member_is_rejected() {
    let member = Member::start();
    let (service, caller) = (member.service.clone(), caller());
    drop(member);
    let read = service.session(&caller).get(b"k", None, Stale).await;
    assert_eq!(read.unwrap_err().error, Error::NotApplied(Rejection::Stopping));
}

/// This member has revision 2, and the cluster has revision 3.
#[tokio::test(start_paused = true)]
async fn watch_catches_up_only_for_unknown_revision() {
    let future = Error::Apply(ApplyError::FutureRevision { revision: 5, newest: 3 });
    let cases =
        [(None, Ok(4), 3), (Some(2), Ok(2), 2), (Some(3), Ok(3), 2), (Some(4), Ok(4), 3), (Some(5), Err(future), 3)];
    for (from, start, applied) in cases {
        let mut member = Member::start();
        let (service, caller) = (member.service.clone(), caller());
        let session = service.session(&caller);
        member.apply(2, Command::Put { key: b"k", value: b"1" });
        let watch = member.serve(session.watch(KeyRange::ALL, from), |member, barrier| {
            member.apply(3, Command::Put { key: b"k", value: b"2" });
            member.commit(barrier);
        });
        let started = watch.await.map(|mut watch| watch.value.position().revision).map_err(Error::from);
        assert_eq!((started, service.position().revision), (start, applied), "from {from:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn moment_outside_the_history_is_rejected() {
    as_root(async |root| {
        for value in 0..3 {
            root.put(b"k", &[value]).await.unwrap();
        }
        root.compact(3, None).await.unwrap();
        sleep(WAIT).await;
        let at = async |moment: Moment| Ok::<_, Error>(root.revision_at(&KeyRange::ALL, moment).await?.value);
        assert!(matches!(at(Moment::Revision(2)).await, Err(Error::BeforeHistory(oldest)) if oldest.revision == 3));
        assert_eq!(at(Moment::Revision(3)).await, Ok(3));
        assert_eq!(at(Moment::Revision(4)).await, Ok(4));
        assert_eq!(at(Moment::Revision(5)).await, Err(ApplyError::FutureRevision { revision: 5, newest: 4 }.into()));
        let now_millis = root.time().unix_millis;
        assert_eq!(at(Moment::UnixMillis(now_millis + 1000)).await, Ok(4));
        assert_eq!(at(Moment::UnixMillis(now_millis + 1001)).await, Err(Error::FutureTime { now_millis }));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lease_is_listed_and_renewed_until_revoked() {
    as_root(async |root| {
        root.grant(7, 90_000, None).await.unwrap();
        root.grant(8, 60_000, None).await.unwrap();
        assert_eq!(root.leases().await.unwrap().value, [8, 7]);
        assert_eq!(root.renew(7).await.unwrap().value, 90_000);
        root.revoke(7, None).await.unwrap();
        assert_eq!(root.lease(7, false).await.unwrap().value, None);
        assert_eq!(root.renew(7).await.unwrap_err().error, Error::Apply(ApplyError::LeaseNotFound(7)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lease_hides_owner_and_keys_from_other_users() {
    as_root(async |root| {
        let held = root.lock(b"job", 0, Bytes::new()).await.unwrap().value;
        let status = root.lease(held.lease, true).await.unwrap().value.unwrap();
        assert_eq!((status.owner.as_deref(), status.ttl_millis), (Some(ROOT), 60_000));
        assert_eq!(status.keys, [held.key.to_vec()]);

        let app = add_user(root, "app").await;
        let app = root.service.session(&app);
        let status = app.lease(held.lease, false).await.unwrap().value.unwrap();
        assert_eq!((status.owner, status.keys.len()), (None, 0));
        assert_eq!(app.lease(held.lease, true).await.unwrap_err().error, FORBIDDEN);
        assert_eq!(app.leases().await.unwrap_err().error, FORBIDDEN);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn try_lock_stays_in_queue_only_if_it_waits() {
    as_root(async |root| {
        let queued = || root.count_stale(&KeyRange::ALL).unwrap().value.keys;
        let lease = root.grant((-26_i64).cast_unsigned(), 60_000, None).await.unwrap().value;
        let first = root.try_lock(b"job", lease, Bytes::new(), Duration::ZERO).await.unwrap().value.unwrap();
        assert_eq!(first.key, "job/-1a");
        root.grant(26, 60_000, None).await.unwrap();
        for (wait, keys) in [(Duration::ZERO, 1), (WAIT, 2), (Duration::ZERO, 1), (WAIT, 2)] {
            let start = Instant::now();
            assert_eq!(root.try_lock(b"job", 26, Bytes::new(), wait).await.unwrap().value, None);
            assert_eq!(start.elapsed(), wait);
            sleep(WAIT).await;
            assert_eq!(queued(), keys);
        }
        root.leave_queue(b"job", lease, None).await.unwrap();
        assert_eq!(root.holder(b"job").await.unwrap().value.unwrap().key, "job/1a");
    })
    .await;
}

/// The keys sort in the opposite order of their arrival.
#[tokio::test(start_paused = true)]
async fn observer_sees_holders_in_order_of_arrival() {
    as_root(async |root| {
        for lease in [3, 2, 1] {
            root.grant(lease, 60_000, None).await.unwrap();
            root.try_lock(b"job", lease, Bytes::new(), WAIT).await.unwrap();
        }
        let first = timeout(WAIT, root.next_holder(b"job", None)).await.unwrap().unwrap().value;
        assert_eq!(first.key, "job/3");
        let mut next = Box::pin(root.next_holder(b"job", Some(&first)));
        assert!(timeout(WAIT, &mut next).await.is_err(), "the holder has not changed");
        root.revoke(3, None).await.unwrap();
        assert_eq!(timeout(WAIT, next).await.unwrap().unwrap().value.key, "job/2");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn waiter_that_lost_its_place_gets_no_lock() {
    for joins_again in [false, true] {
        as_root(async |root| {
            let first = root.lock(b"job", 0, Bytes::new()).await.unwrap().value;
            root.grant(7, 60_000, None).await.unwrap();
            let mut waiter = Box::pin(root.lock(b"job", 7, Bytes::new()));
            assert!(timeout(WAIT, &mut waiter).await.is_err(), "the first client holds the lock");
            root.leave_queue(b"job", 7, None).await.unwrap();
            if joins_again {
                root.try_lock(b"job", 7, Bytes::new(), WAIT).await.unwrap();
            }
            root.unlock(&first.key, None).await.unwrap();
            let error = timeout(WAIT, waiter).await.unwrap().unwrap_err().error;
            assert_eq!(error, Error::Apply(ApplyError::LeaseNotFound(7)));
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn lock_cleanup_is_retried_unless_member_stops() {
    for (rejection, keys) in [(Rejection::NoLeader, 1), (Rejection::Stopping, 2)] {
        let mut member = Member::start();
        let (service, caller) = (member.service.clone(), caller());
        let session = service.session(&caller);
        for is_granted in [true, false] {
            let call = timeout(WAIT, session.lock(b"job", 0, Bytes::new()));
            assert_eq!(member.serve(call, Member::commit).await.is_ok(), is_granted);
        }
        let outage = member.serve(sleep(WAIT), |_, request| match request {
            Request::Write { reply, .. } => drop(reply.send(Err(raftkv_log::Failure::Rejected(rejection)))),
            other => panic!("{other:?}"),
        });
        outage.await;
        member.serve(sleep(WAIT), Member::commit).await;
        assert_eq!(service.stats().keys, keys, "{rejection}");
    }
}

#[tokio::test(start_paused = true)]
async fn auth_change_beyond_a_limit_is_rejected() {
    as_root(async |root| {
        root.change_auth(AuthChange::AddRole { role: "app".into() }).await.unwrap();
        let too_long = Some(Error::KeyTooLong { max: KEY_BYTES_MAX });
        for (role, start_bytes, end_bytes, expected) in [
            ("app", KEY_BYTES_MAX, Some(KEY_BYTES_MAX + 1), None),
            ("app", KEY_BYTES_MAX + 1, None, too_long),
            ("app", 1, Some(KEY_BYTES_MAX + 2), too_long),
            ("app", 1, Some(1), Some(Error::EmptyRange)),
            ("a\n", 1, None, Some(Error::InvalidName)),
        ] {
            let keys = Bounds { start: vec![7; start_bytes], end: end_bytes.map(|bytes| vec![7; bytes]) };
            let grant = AuthChange::GrantPermission { role: role.into(), keys, access: Access::Read };
            assert_eq!(root.change_auth(grant).await.err().map(Error::from), expected);
        }
        for bytes in [0, PASSWORD_BYTES_MAX + 1] {
            assert_eq!(
                root.hash_password(&"x".repeat(bytes)).await.unwrap_err().error,
                Error::InvalidPassword { max: 1024 }
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_root_reads_other_users_and_roles() {
    as_root(async |root| {
        let app = add_user(root, "app").await;
        let app = root.service.session(&app);
        root.change_auth(AuthChange::AddRole { role: "reader".into() }).await.unwrap();
        assert_eq!(root.users().await.unwrap().value.len(), 2);
        assert_eq!(root.roles().await.unwrap().value[0].0, "reader");
        let implied = root.role(ROOT).await.unwrap().value;
        assert_eq!(implied.permissions()[&Bounds::of(&KeyRange::ALL)], Access::ReadWrite);
        assert_eq!(root.role("other").await.unwrap_err().error, Error::Apply(AuthError::RoleNotFound.into()));

        assert_eq!([root, app].map(|session| session.is_permitted(Requirement::Root)), [true, false]);
        assert_eq!(app.auth_status(Stale).await.unwrap().value, AuthStatus { is_enabled: true, version: 3 });
        assert!(app.user("app").await.unwrap().value.roles.is_empty());
        assert_eq!(app.user(ROOT).await.unwrap_err().error, FORBIDDEN);
        assert_eq!(app.role("reader").await.unwrap_err().error, FORBIDDEN);
        assert_eq!(app.users().await.unwrap_err().error, FORBIDDEN);
    })
    .await;
}

/// The member knows no leader.
#[tokio::test(start_paused = true)]
async fn denials_catch_up_once_and_only_with_a_login() {
    let mut member = Member::start();
    let service = member.service.clone();
    member.apply(2, Command::Auth(AuthChange::Bootstrap.into()));
    for (caller, denial, expected) in [(caller(), Denial::NoCredentials, 0), (user("app"), Denial::UnknownUser, 1)] {
        let mut pipeline = service.session(&caller).pipeline();
        let mut barriers = 0;
        for _ in 0..2 {
            let authorized = member.serve(pipeline.authorize(Requirement::User), |member, barrier| {
                barriers += 1;
                member.commit(barrier);
            });
            assert_eq!(authorized.await, Err(PipelineError::Failed(ApplyError::Denied(denial).into())));
        }
        assert_eq!(barriers, expected, "{caller}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_after_lost_auth_bootstrap_is_not_applied() {
    let mut member = Member::start_with_auth();
    let (service, caller) = (member.service.clone(), caller());
    let written = member.serve(service.session(&caller).put(b"k", b"v"), |_, _| {}).await;
    assert_eq!(written.unwrap_err().error, Error::NotApplied(Rejection::NoLeader));
}

#[tokio::test(start_paused = true)]
async fn rejected_auth_bootstrap_reports_its_reason() {
    let mut member = Member::start_with_auth();
    let (service, caller) = (member.service.clone(), caller());
    let session = service.session(&caller);
    let written = member.serve(session.put(b"k", b"v"), Member::reject_for_full_disk);
    assert_eq!(written.await.unwrap_err().error, Error::NotApplied(Rejection::DiskFull { member: MemberId(1) }));
}

#[tokio::test]
async fn txn_with_too_many_operations_is_rejected() {
    let member = Member::start();
    for (count, expected) in [(OPS_MAX, Ok(())), (OPS_MAX + 1, Err(Error::TxnTooLarge))] {
        let then = vec![Op::Add { key: b"k".into(), by: 1 }; count];
        assert_eq!(member.service.check_txn(&[Block { then, ..Block::default() }]), expected);
    }
}

#[tokio::test]
async fn pipeline_after_unknown_outcome_skips_scans() {
    let member = Member::start();
    let mut pipeline = member.session().pipeline();
    pipeline.run(async { Err::<(), _>(Error::Unknown) }).await.unwrap_err();
    assert_eq!(pipeline.run(async { Ok(()) }).await, Err(PipelineError::Skipped));
}

#[tokio::test]
async fn caller_is_logged_with_its_proven_user() {
    assert_eq!(caller().to_string(), "127.0.0.1:1 over simulation");
    assert_eq!(user("app").to_string(), "user \"app\" at 127.0.0.1:1 over simulation");
}
