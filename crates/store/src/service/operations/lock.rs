//! Locks and elections, with the key layout of etcd's `concurrency` package.
//!
//! Each client joins a queue by creating the key `name/<lease ID>`. The oldest key holds the lock,
//! and every other client waits until all older keys are deleted. A key's value describes its
//! client. An election is a lock whose values are the candidates' proposals.
//!
//! All calls with the same lease share one key, for example an abandoned call and its retry through
//! another member. Two rules keep the cleanup of one call from deleting a lock that another has
//! won:
//!
//! - A call deletes the key only if the last write is its own, and the key did not hold the lock
//!   before.
//! - A call succeeds only if the last write is its own, or if it rewrote a key that held the lock.

use std::time::Duration;

use bytes::Bytes;
use raftkv_log::Rejection;
use tokio::time::{Instant, sleep, timeout_at};

use crate::command::{Block, Compare, KeyRange, LeaseOption, Op, Operand, Order, OrderBy, Query, Relation};
use crate::service::{Caller, Consistency, Error, Event, Login, Result, Revisioned, Service, Session, WatchPosition};
use crate::state::{ApplyError, KeyEntry, OpResult, Requirement};

/// TTL of the lease that a client gets if it supplies none.
const DEFAULT_TTL_MILLIS: u64 = 60_000;

/// Delay between attempts to delete the key of an abandoned call.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A client's key in the queue of a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockKey {
    /// The caller's key under the name of the lock.
    pub key: Bytes,
    /// Distinguishes the key from an earlier or later one with the same name.
    pub create_revision: u64,
    /// The lease of that key. The lock is released when it ends.
    pub lease: u64,
}

impl Session<'_> {
    /// Waits until the caller holds the lock `name`. Grants a 60 s lease if `lease` is 0.
    ///
    /// Dropping the future removes the caller from the queue, unless a retry has taken its place.
    /// Fails with [`ApplyError::LeaseNotFound`] if the caller's key was deleted during the wait.
    pub async fn lock(&self, name: &[u8], lease: u64, value: Bytes) -> Result<LockKey> {
        let mut waiter = self.enqueue(name, lease, value, false).await?;
        Ok(self.wait_in_queue(name, &mut waiter, None).await?.map(|held| held.expect("there is no deadline")))
    }

    /// Like [`Session::lock`], but returns `None` if other clients are still ahead after `wait`.
    ///
    /// Unless `wait` is zero, the caller then stays in the queue, so that it can poll. It leaves
    /// with [`Session::leave_queue`], or when its lease ends.
    pub async fn try_lock(&self, name: &[u8], lease: u64, value: Bytes, wait: Duration) -> Result<Option<LockKey>> {
        let mut waiter = self.enqueue(name, lease, value, !wait.is_zero()).await?;
        self.wait_in_queue(name, &mut waiter, Some(Instant::now() + wait)).await
    }

    /// Releases the lock that a lease holds or waits for.
    pub async fn leave_queue(&self, name: &[u8], lease: u64) -> Result<()> {
        self.unlock(&queue_key(name, lease), None).await
    }

    /// Joins the queue. With `keeps_place`, the key stays there even if this call is abandoned.
    async fn enqueue(
        &self,
        name: &[u8],
        lease: u64,
        value: Bytes,
        keeps_place: bool,
    ) -> std::result::Result<Waiter, Revisioned<Error>> {
        let enqueuing = Waiter::enqueue(self.service.clone(), self.caller.clone(), name.to_vec(), lease, value);
        // The task completes the write even if this future is dropped, and then drops the waiter.
        let enqueued = tokio::spawn(async move {
            let mut waiter = enqueuing.await?;
            waiter.keeps_key |= keeps_place;
            Ok(waiter)
        });
        enqueued.await.map_err(|_| self.reject(Error::Unknown))?
    }

    /// Waits until all older keys are deleted. Returns `None` if the deadline passes first.
    async fn wait_in_queue(
        &self,
        name: &[u8],
        waiter: &mut Waiter,
        deadline: Option<Instant>,
    ) -> Result<Option<LockKey>> {
        let own = waiter.key.clone();
        let own_key = KeyRange::One(own.key.to_vec().into());
        let order = Order { by: OrderBy::CreateRevision, descending: true };
        let predecessor_query = Query { created: 0..=own.create_revision - 1, order, ..holder_query(name) };
        while let Revisioned { header, value: Some(previous) } = self.first(predecessor_query.clone()).await? {
            let key = KeyRange::One(previous.key.to_vec().into());
            let deleted =
                self.wait_for_event(key, header.revision, Requirement::Write(&own_key), |event| event.after.is_none());
            match deadline {
                None => deleted.await?,
                Some(deadline) => match timeout_at(deadline, deleted).await {
                    Ok(outcome) => outcome?,
                    Err(_elapsed) => return Ok(self.check_queued(&own).await?.map(|()| None)),
                },
            };
        }

        // The lease may have expired, or another call may have re-created the key at the back.
        let found = self.get(&own.key, None, Consistency::Stale).await?;
        let is_held = match found.value.as_ref().map(|found| found.revisions) {
            Some(revisions) if revisions.create != own.create_revision => found.map(|_| false),
            // Another call wrote the key last and may still delete it. A new mod revision prevents
            // that. The value stays, because this may be the abandoned call, and its value
            // outdated.
            Some(revisions) if revisions.modify != waiter.mod_revision => {
                self.rewrite(&own.key, own.create_revision, None).await?
            }
            Some(_) => found.map(|_| true),
            None => found.map(|_| false),
        };
        if !is_held.value {
            return Err(is_held.map(|_| ApplyError::LeaseNotFound(own.lease).into()));
        }
        waiter.keeps_key = true;
        Ok(is_held.map(|_| Some(own)))
    }

    /// Fails if a key has left the queue, usually because its lease has ended.
    async fn check_queued(&self, own: &LockKey) -> Result<()> {
        let found = self.get(&own.key, None, Consistency::Stale).await?;
        if found.value.is_none() {
            return Err(found.map(|_| ApplyError::LeaseNotFound(own.lease).into()));
        }
        Ok(found.map(drop))
    }

    /// Releases a lock. With `create_revision`, a later key with the same name is kept.
    pub async fn unlock(&self, key: &[u8], create_revision: Option<u64>) -> Result<()> {
        self.delete_if(key, create_revision.map(Operand::CreateRevision)).await
    }

    /// Changes the value of a lock's key. Returns false if the key no longer exists.
    pub async fn proclaim(&self, key: &[u8], create_revision: u64, value: &[u8]) -> Result<bool> {
        self.rewrite(key, create_revision, Some(value)).await
    }

    /// Returns the key that holds the lock `name`, or `None` if the lock is free.
    pub async fn holder(&self, name: &[u8]) -> Result<Option<KeyEntry>> {
        self.first(holder_query(name)).await
    }

    /// Waits until the lock has a holder other than `known`, or the holder has written its key.
    pub async fn next_holder(&self, name: &[u8], known: Option<&KeyEntry>) -> Result<KeyEntry> {
        loop {
            let Revisioned { header, value } = self.holder(name).await?;
            if let Some(value) = value
                && Some(&value) != known
            {
                return Ok(Revisioned { header, value });
            }
            self.wait_for_event(holder_query(name).keys, header.revision, Requirement::User, |_| true).await?;
        }
    }

    async fn first(&self, query: Query<'static>) -> Result<Option<KeyEntry>> {
        Ok(self.range(query, Consistency::Linearizable).await?.map(|list| list.page.entries.into_iter().next()))
    }

    /// Waits for a matching event after `revision`, or until a compaction may have hidden one.
    /// Fails once the caller no longer meets the requirement.
    async fn wait_for_event(
        &self,
        keys: KeyRange<'static>,
        revision: u64,
        requirement: Requirement<'_>,
        matches: fn(&Event) -> bool,
    ) -> Result<()> {
        let mut watcher = self.resume(keys, WatchPosition::start_of(revision + 1)).await?.value;
        while watcher.read().is_ok_and(|found| !found.events.iter().any(matches)) {
            watcher.changed().await;
            self.authorize(requirement).await?;
        }
        Ok(self.now(()))
    }

    /// Writes a key again, by default with its current value. Returns false if it no longer exists.
    async fn rewrite(&self, key: &[u8], create_revision: u64, value: Option<&[u8]>) -> Result<bool> {
        let lease = LeaseOption::Keep { must_exist: true };
        let then = vec![Op::Put { key: key.into(), value: value.map(Into::into), lease, prev: false }];
        let when = vec![equals(key, Operand::CreateRevision(create_revision))];
        let result = self.transact(vec![Block { when, then, or_else: Vec::new() }], None).await?;
        Ok(result.map(|result| result.succeeded))
    }

    async fn delete_if(&self, key: &[u8], condition: Option<Operand<'_>>) -> Result<()> {
        let when = condition.into_iter().map(|operand| equals(key, operand)).collect();
        let then = vec![Op::Delete { keys: KeyRange::One(key.into()), prev: false }];
        Ok(self.transact(vec![Block { when, then, or_else: Vec::new() }], None).await?.map(drop))
    }
}

/// A call in the queue of a lock. Dropping a call that still waits deletes its key,
/// which would otherwise block the clients behind it.
struct Waiter {
    service: Service,
    caller: Caller,
    key: LockKey,
    /// The revision at which this call wrote the key. A retry writes it again, possibly through
    /// another member, and the cleanup of this call then leaves it alone.
    mod_revision: u64,
    /// Whether the key stays when this call ends: a client may have been told that it holds the
    /// lock, or `try_lock` keeps its place in the queue.
    keeps_key: bool,
}

impl Waiter {
    /// Joins the queue. A client that is already in it keeps its position.
    async fn enqueue(
        service: Service,
        caller: Caller,
        name: Vec<u8>,
        lease: u64,
        value: Bytes,
    ) -> std::result::Result<Self, Revisioned<Error>> {
        let session = service.session(&caller);
        let lease = if lease == 0 { session.grant(0, DEFAULT_TTL_MILLIS, None).await?.value } else { lease };
        let key = queue_key(&name, lease);

        let attach = LeaseOption::Lease(lease);
        let put = |prev| Op::Put { key: key[..].into(), value: Some(value[..].into()), lease: attach, prev };
        let or_else = vec![put(true), Op::Get(holder_query(&name))];
        // A missing key has create revision 0, so `then` creates the key and `or_else` rewrites it.
        let block = Block { when: vec![equals(&key, Operand::CreateRevision(0))], then: vec![put(false)], or_else };
        let Revisioned { header, value: result } = session.transact(vec![block], None).await?;

        let (create_revision, keeps_key) = match &result.results[..] {
            // The key existed. It must stay if it already holds the lock.
            [OpResult::Put { prev: Some(previous) }, OpResult::Got(holder)] => {
                (previous.revisions.create, holder.entries.iter().any(|holder| holder.key == key))
            }
            // This transaction has created the key.
            _ => (header.revision, false),
        };
        let key = LockKey { key, create_revision, lease };
        Ok(Waiter { service, caller, key, mod_revision: header.revision, keeps_key })
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.keeps_key {
            return;
        }
        let service = self.service.clone();
        // The call may have ended because its token or password was revoked. So the cleanup uses a
        // certificate login for the same user, which depends on neither.
        let caller = Caller { login: self.caller.user().map(Login::certificate), ..self.caller.clone() };
        let key = self.key.key.clone();
        let is_unchanged = Some(Operand::ModRevision(self.mod_revision));
        tokio::spawn(async move {
            // The cluster may have no leader at the moment. Without the permission, the key stays
            // until its lease expires.
            while let Err(error) = service.session(&caller).delete_if(&key, is_unchanged.clone()).await {
                if matches!(error.value, Error::NotApplied(Rejection::Stopping) | Error::Apply(ApplyError::Denied(_))) {
                    break;
                }
                sleep(CLEANUP_RETRY_DELAY).await;
            }
        });
    }
}

/// Returns a client's key. etcd formats the lease ID as a signed hexadecimal number.
fn queue_key(name: &[u8], lease: u64) -> Bytes {
    let lease = lease.cast_signed();
    let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    [name, suffix.as_bytes()].concat().into()
}

/// Returns the query for the oldest key in the queue of a lock.
fn holder_query(name: &[u8]) -> Query<'static> {
    let order = Order { by: OrderBy::CreateRevision, descending: false };
    Query { limit: 1, order, ..Query::new(KeyRange::Prefix([name, b"/"].concat().into())) }
}

fn equals<'a>(key: &'a [u8], operand: Operand<'a>) -> Compare<'a> {
    Compare { keys: KeyRange::One(key.into()), relation: Relation::Equal, operand }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::time::timeout;

    use super::*;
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
            assert!(poll().now_or_never().is_none(), "this request is abandoned before its write commits");
            assert_eq!(waiting.await.unwrap().value, None);

            let mut waiting = pin!(poll());
            assert!(timeout(WAIT, &mut waiting).await.is_err());
            session.revoke(lease, None).await.unwrap();
            assert_eq!(waiting.await.unwrap_err().value, Error::Apply(ApplyError::LeaseNotFound(lease)));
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
}
