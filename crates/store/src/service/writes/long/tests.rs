//! Concurrent transactions that exceed the ordinary work limit.

use futures_util::future::join_all;
use raftkv_channels::Failure;

use std::time::Duration;

use raftkv_channels::Request;
use tokio::time::{sleep, timeout};

use crate::Consistency::Stale;
use crate::command::Command;
use crate::command::Envelope;
use crate::state::Results;
use crate::testing::{Member, caller};
use crate::{Block, Caller, Error, KeyRange, Login, Op, Rejection, Session};
use crate::{Compare, LeaseOption, OpResult, Operand, Relation};

const WAIT: Duration = Duration::from_secs(5);

/// The ordinary limit allows about 130 keys, and the long one 100,000.
const KEYS: u64 = 800;

fn user(name: &str) -> Caller {
    Caller { login: Some(Login::certificate(name)), ..caller() }
}

fn start() -> Member {
    let member = Member::start();
    for number in 0..KEYS {
        member.apply(2 + number, Command::Put { key: format!("queue/{number}").as_bytes(), value: b"" });
    }
    member
}

/// Visits all keys `passes` times, and then counts itself. Returns its number.
async fn count(session: Session<'_>, passes: usize) -> Result<i64, Error> {
    let keys = KeyRange::Prefix(b"queue/".into());
    let when = vec![Compare { keys, relation: Relation::Equal, operand: Operand::Version(1) }; passes];
    let then = vec![Op::Add { key: b"count".into(), by: 1 }];
    let done = session.transact(vec![Block { when, then, or_else: Vec::new() }], None).await?;
    let [OpResult::Added { number }] = done.value.results[..] else { panic!("{done:?}") };
    Ok(number)
}

/// Returns the user and the number of commands if the request has a long envelope.
fn long_envelope(request: &Request<Results>) -> Option<(String, usize)> {
    let Request::Write { command, .. } = request else { return None };
    let envelope = Envelope::decode(command).unwrap();
    let user = envelope.identity.map_or("", |identity| identity.user);
    envelope.is_long.then(|| (user.to_owned(), envelope.commands.len()))
}

/// Runs a transaction for each caller. All of them wait before the first gets the permit.
async fn run_together(
    member: &mut Member,
    callers: &[Caller],
    passes: usize,
    log: impl FnMut(&Member, Request<Results>),
) -> Vec<Result<i64, Error>> {
    let service = member.service.clone();
    let permit = service.long_writes.permit.acquire(&callers[0].account).await;
    let clients = join_all(callers.iter().map(|caller| count(service.session(caller), passes)));
    let release = async {
        sleep(WAIT).await;
        drop(permit);
    };
    member.serve(async { tokio::join!(clients, release).0 }, log).await
}

/// Like [`run_together`] on a healthy log, where each transaction must count once. Returns the long
/// envelopes.
async fn commit_together(mut member: Member, callers: &[Caller], passes: usize) -> Vec<(String, usize)> {
    let mut envelopes = Vec::new();
    let results = run_together(&mut member, callers, passes, |member, request| {
        envelopes.extend(long_envelope(&request));
        member.commit(request);
    })
    .await;
    let mut numbers = Vec::from_iter(results.into_iter().map(Result::unwrap));
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=callers.len() as i64));
    envelopes
}

#[tokio::test(start_paused = true)]
async fn waiting_long_writes_share_one_envelope() {
    let envelopes = commit_together(start(), &[(); 10].map(|()| caller()), 1).await;
    assert_eq!(envelopes, [(String::new(), 10)]);
}

#[tokio::test(start_paused = true)]
async fn long_writes_of_two_users_stay_apart() {
    let mut envelopes = commit_together(start(), &["a", "b", "a", "b", "a"].map(user), 1).await;
    envelopes.sort();
    assert_eq!(envelopes, [("a".to_owned(), 3), ("b".to_owned(), 2)]);
}

/// Each transaction visits 12,000 keys, so the work limit ends the envelope after eight.
#[tokio::test(start_paused = true)]
async fn long_writes_past_the_shared_limit_run_later() {
    let envelopes = commit_together(start(), &[(); 10].map(|()| caller()), 15).await;
    assert_eq!(Vec::from_iter(envelopes.iter().map(|(_, commands)| *commands)), [10, 1, 1]);
}

/// The log holds the envelope for longer than the others would wait for the permit.
#[tokio::test(start_paused = true)]
async fn shared_write_is_never_reported_as_busy() {
    let results = run_together(&mut start(), &[(); 3].map(|()| caller()), 1, |member, request| {
        if long_envelope(&request).is_none() {
            return member.commit(request);
        }
        let Request::Write { reply, .. } = request else { unreachable!() };
        tokio::spawn(async move {
            sleep(2 * WAIT).await;
            drop(reply.send(Err(Failure::Unknown)));
        });
    })
    .await;
    assert_eq!(results, [Err(Error::Unknown); 3]);
}

#[tokio::test(start_paused = true)]
async fn long_write_that_gave_up_is_not_taken_along() {
    let mut member = start();
    let (service, caller) = (member.service.clone(), caller());
    let permit = service.long_writes.permit.acquire(&caller.account).await;
    let session = service.session(&caller);
    assert_eq!(member.serve(count(session, 1), Member::commit).await, Err(Error::NotApplied(Rejection::Busy)));
    member.serve(timeout(WAIT, count(session, 1)), Member::commit).await.expect_err("the client leaves");
    drop(permit);
    assert_eq!(member.serve(count(session, 1), Member::commit).await, Ok(1));
    let stored = member.serve(session.get(b"count", None, Stale), Member::commit).await.unwrap();
    assert_eq!(stored.value.unwrap().value, "1");
}

fn only(op: Op<'_>) -> Block<'_> {
    Block { then: vec![op], ..Block::default() }
}

/// Sends a transaction from each of ten clients, with idempotency keys of `key_bytes`. Returns how
/// many long envelopes reach the log before it commits one.
async fn long_envelopes_in_flight(block: Block<'_>, key_bytes: usize) -> usize {
    let mut member = start();
    member.apply(2 + KEYS, Command::Put { key: b"large", value: &[0; 100_000] });
    let service = member.service.clone();
    let clients = join_all((0..10).map(async |number| {
        let key = vec![b'0' + number; key_bytes];
        service.session(&caller()).transact(vec![block.clone()], Some(&key)).await
    }));
    let mut held = Vec::new();
    let log = |member: &Member, request| match long_envelope(&request) {
        Some(_) => held.push(request),
        None => member.commit(request),
    };
    member.serve(timeout(WAIT, clients), log).await.expect_err("the log holds the long envelopes");
    held.len()
}

#[tokio::test(start_paused = true)]
async fn only_simple_writes_with_keys_commit_together() {
    let (queue, large) = (KeyRange::Prefix(b"queue/".into()), KeyRange::One(b"large".into()));
    let delete = |keys: &KeyRange<'static>, prev| only(Op::Delete { keys: keys.clone(), prev });
    let swap = Op::Put { key: b"large".into(), value: Some(b"1".into()), lease: LeaseOption::None, prev: true };
    let when = vec![Compare { keys: queue.clone(), relation: Relation::Equal, operand: Operand::Version(1) }];
    for (story, block, key_bytes, in_flight) in [
        ("a prefix deletion", delete(&queue, false), 36, 10),
        ("a deletion that returns a large value", delete(&large, true), 36, 10),
        ("a put that returns a large value", only(swap), 36, 10),
        ("a deletion that returns a range", delete(&queue, true), 36, 1),
        ("a condition on a range", Block { when, ..delete(&large, false) }, 36, 1),
        ("a deletion whose result may find no space", delete(&queue, false), 89, 1),
    ] {
        assert_eq!(long_envelopes_in_flight(block, key_bytes).await, in_flight, "{story}");
    }
}
