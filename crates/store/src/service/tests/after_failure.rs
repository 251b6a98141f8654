//! Requests that fail or whose clients leave, and the next ones, which must succeed.

use raftkv_channels::{Failure, StateCopy, respond};
use tokio::sync::oneshot;

use super::*;
use crate::state::Results;

/// The ways in which the log can fail a write, and what the client gets.
const FAILURES: [(Failure, Error); 2] =
    [(Failure::Unknown, Error::Unknown), (Failure::Rejected(Rejection::Busy), Error::NotApplied(Rejection::Busy))];

fn fail(request: Request<Results>, failure: Failure) {
    let Request::Write { reply, .. } = request else { panic!("unexpected request: {request:?}") };
    respond(reply, Err(failure));
}

fn fail_barrier(_: &Member, request: Request<Results>) {
    let Request::Read { reply } = request else { panic!("unexpected request: {request:?}") };
    respond(reply, Err(Rejection::NoLeader));
}

async fn put_large(session: Session<'_>) -> Result<(), Error> {
    let value = vec![0; 300_000];
    session.write(Command::Put { key: b"k", value: &value }, None).await.map(drop).map_err(Error::from)
}

/// The quota has room for only one such write.
#[tokio::test(start_paused = true)]
async fn large_write_succeeds_after_an_abandoned_one() {
    let mut member = Member::start();
    let (service, caller) = (member.service.clone().quota(500_000), caller());
    let session = service.session(&caller);
    let mut abandoned = None;
    let served = member.serve(timeout(WAIT, put_large(session)), |_, request| abandoned = Some(request));
    served.await.expect_err("the client leaves");
    fail(abandoned.unwrap(), Failure::Unknown);
    assert_eq!(member.serve(put_large(session), Member::commit).await, Ok(()));
}

/// A member has only one long write in flight.
#[tokio::test(start_paused = true)]
async fn compaction_succeeds_after_a_failed_one() {
    for (failure, error) in FAILURES {
        let mut member = Member::start();
        member.apply(2, Command::Put { key: b"k", value: b"v" });
        let (service, caller) = (member.service.clone(), caller());
        let compact = async || timeout(WAIT, service.session(&caller).compact(2, None)).await.unwrap();
        let failed = member.serve(compact(), |_, request| fail(request, failure)).await;
        assert_eq!(failed.unwrap_err().error, error);
        member.serve(compact(), Member::commit).await.unwrap();
    }
}

/// The log holds back the first compaction, so the others wait for their turn.
#[tokio::test(start_paused = true)]
async fn long_write_with_a_key_stops_waiting_in_time() {
    let mut member = Member::start();
    let (service, caller) = (member.service.clone(), caller());
    let compact = async |key| timeout(6 * WAIT, service.session(&caller).compact(1, key)).await.ok();
    let mut held = Vec::new();
    let clients = async { tokio::join!(compact(None), compact(None), compact(Some(b"once"))) };
    let (_, without_key, with_key) = member.serve(clients, |_, request| held.push(request)).await;
    assert!(without_key.is_none(), "it still waits");
    assert_eq!(with_key.unwrap().unwrap_err().error, Error::NotApplied(Rejection::Busy));
}

/// Authentication is off in the member's empty store, but on in its cluster.
#[tokio::test(start_paused = true)]
async fn new_member_awaits_users_after_a_failed_barrier() {
    let mut member = Member::start_without_users();
    let service = member.service.clone();
    let (anonymous, app) = (caller(), user("app"));
    let authorize = async |caller| service.session(caller).authorize(Requirement::User).await.map_err(Error::from);
    for _ in 0..2 {
        let failed = member.serve(authorize(&anonymous), fail_barrier).await;
        assert_eq!(failed, Err(Error::NotApplied(Rejection::NoLeader)));
    }

    let denied = member.serve(authorize(&anonymous), |member, barrier| {
        member.apply(2, Command::Auth(AuthChange::Bootstrap.into()));
        member.commit(barrier);
    });
    assert_eq!(denied.await, Err(ApplyError::Denied(Denial::NoCredentials).into()));
    let root = user(ROOT);
    member.serve(add_user(service.session(&root), "app"), Member::commit).await;
    assert_eq!(member.serve(authorize(&app), fail_barrier).await, Ok(()), "the member needs no more barriers");
}

#[tokio::test(start_paused = true)]
async fn auth_is_enabled_after_a_failed_bootstrap() {
    for (failure, _) in FAILURES {
        let mut member = Member::start_with_auth();
        let (service, caller) = (member.service.clone(), caller());
        let put = async || service.session(&caller).put(b"k", b"v").await;
        member.serve(put(), |_, request| fail(request, failure)).await.unwrap_err();
        let denied = member.serve(put(), Member::commit).await;
        assert_eq!(denied.unwrap_err().error, ApplyError::Denied(Denial::NoCredentials).into());
    }
}

/// A member serves one download at a time.
#[tokio::test(start_paused = true)]
async fn download_starts_after_failed_and_abandoned_ones() {
    let mut member = Member::start();
    let (service, caller) = (member.service.clone(), caller());
    let download = async || timeout(WAIT, service.session(&caller).backup()).await.expect("no other download runs");
    assert!(member.serve(download(), fail_barrier).await.is_err());
    for _ in 0..2 {
        let backup = member.serve(download(), |member, request| {
            let Request::Copy { reply } = request else { return member.commit(request) };
            let (state, data) = oneshot::channel::<raftkv_log::WriteSnapshot>();
            respond(state, Box::new(|_| Ok(())));
            let members = Vec::new();
            respond(
                reply,
                Ok(StateCopy {
                    position: raftkv_log::LogPosition { index: 1, term: 1 },
                    cluster_id: None,
                    command_format: 1,
                    members,
                    data,
                }),
            );
        });
        // The client leaves without reading.
        drop(backup.await.unwrap().value.parts());
    }
}
