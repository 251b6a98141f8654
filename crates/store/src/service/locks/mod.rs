//! Locks and elections, with the key layout of etcd's `concurrency` package.
//!
//! Each client joins a queue by creating the key `name/<lease ID>`. The oldest key holds the lock,
//! and every other client waits until all older keys are deleted. A key's value describes its
//! client. An election is a lock whose values are the candidates' proposals.
//!
//! All calls with the same lease share one key. An example is an abandoned call and its retry
//! through another member. Two rules keep the cleanup of one call from deleting a lock that another
//! call has acquired:
//!
//! - A call deletes the key only if that call made the last write to the key, and the key did not
//!   already hold the lock.
//! - A call succeeds only if no other call can still delete the key. If the call cannot be sure, it
//!   rewrites the key, so that its own write is the last.
//!
//! A *poll* is a call that waits for a limited time, and leaves its key in the queue. A repeated
//! poll only reads, so a client can wait for days without adding to the history.

mod names;
mod queue;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_log::Rejection;
use tokio::time::{Instant, sleep, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use self::queue::{Place, Queues};
use crate::command::{Block, Compare, KeyRange, LeaseOption, Op, Operand, Query, Relation};
use crate::service::session::Guarded;
use crate::service::{
    Caller, Consistency, Error, Event, Failed, Login, Result, Revisioned, Service, Session, WatchPosition,
};
use crate::state::{ApplyError, KeyEntry, OpResult, Requirement, Revisions, WorkLimit};

/// TTL of the lease that a client gets if it supplies none.
const DEFAULT_TTL_MILLIS: u64 = 60_000;

/// Delay between attempts to delete the key of an abandoned call.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The capacity of [`PollWrites`]. Forgetting a revision is harmless: a later poll just rewrites
/// its key once.
const POLL_WRITES_MAX: usize = 4096;

/// What a member remembers about locks.
#[derive(Default)]
pub(crate) struct Locks {
    queues: Queues,
    poll_writes: PollWrites,
}

/// A client's key in the queue of a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockKey {
    /// The caller's key under the name of the lock.
    pub key: Bytes,
    /// Distinguishes the key from an earlier or later one with the same name.
    pub create_revision: u64,
    /// The lease of the key. The lock is released when the lease ends.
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
    /// The lease must exist.
    ///
    /// Unless `wait` is zero, the caller then stays in the queue, so that it can poll. The caller
    /// leaves the queue with [`Session::leave_queue`], or when its lease ends. If another request
    /// deletes the caller's key during the wait, the result is also `None`, and the next poll joins
    /// the back of the queue.
    pub async fn try_lock(&self, name: &[u8], lease: u64, value: Bytes, wait: Duration) -> Result<Option<LockKey>> {
        let key = queue_key(name, lease);
        self.authorize(Requirement::Write(&KeyRange::One(key[..].into()))).await?;
        let queued = self.get(&key, None, Consistency::Linearizable).await?.value;
        let gives_up = wait.is_zero() && self.is_held_by_other(name, &key).await?.value;
        if gives_up && queued.is_none() {
            return self.not_acquired(lease).await;
        }

        let unchanged = queued.filter(|queued| queued.value == value && queued.revisions.lease == lease);
        // A repeated poll reuses its key without a write, if it can.
        let mut waiter = match unchanged {
            Some(queued) if !gives_up && !self.must_take_over(queued.revisions) => {
                let key = LockKey { key, create_revision: queued.revisions.create, lease };
                LockWaiter { service: self.service.clone(), caller: self.caller.clone(), key, cleanup_revision: None }
            }
            Some(_) | None => self.enqueue(name, lease, value, !wait.is_zero()).await?,
        };
        let held = match self.wait_in_queue(name, &mut waiter, Some(Instant::now() + wait)).await {
            // The key is gone, but the lease may still be alive.
            Err(failed) if matches!(failed.error, Error::Apply(ApplyError::LeaseNotFound(_))) => {
                self.not_acquired(lease).await?
            }
            // A read has failed, but the key stays in the queue. So the call must not report that
            // nothing was applied.
            Err(failed) if matches!(failed.error, Error::NotApplied(_)) => return Err(Error::Unknown.into()),
            held => held?,
        };

        // Clean up before responding. A later cleanup could delete the key while the client's next
        // poll relies on it.
        if let Some(revision) = waiter.cleanup_revision {
            self.delete_if(&waiter.key.key, Some(Operand::ModRevision(revision))).await?;
            waiter.cleanup_revision = None;
        }
        Ok(held)
    }

    /// Returns `None`, or fails if the lease has ended.
    async fn not_acquired(&self, lease: u64) -> Result<Option<LockKey>> {
        let found = self.lease(lease, false).await?;
        found.map(|found| found.map(|_| None).ok_or(ApplyError::LeaseNotFound(lease))).split()
    }

    /// Releases the lock that a lease holds or waits for.
    ///
    /// Calls for this lock and lease with the same `idempotency_key` take effect only once. Without
    /// an idempotency key, a delayed call also releases a lock that the lease has since acquired
    /// again.
    pub async fn leave_queue(&self, name: &[u8], lease: u64, idempotency_key: Option<&[u8]>) -> Result<()> {
        let key = queue_key(name, lease);
        // Scope the idempotency key to this lock and lease. A client may use the same one for other
        // requests. Their stored results cannot collide with this one, because a client's
        // idempotency key never contains a space.
        let scoped = idempotency_key.map(|id| [id, format!(" {:x}", xxh3_64(&key)).as_bytes()].concat());
        let then = vec![Op::Delete { keys: KeyRange::One(key[..].into()), prev: false }];
        let block = Block { when: Vec::new(), then, or_else: Vec::new() };
        Ok(self.transact(vec![block], scoped.as_deref()).await?.map(drop))
    }

    /// Returns whether a key other than `own_key` holds the lock. Call it after a read barrier.
    async fn is_held_by_other(&self, name: &[u8], own_key: &[u8]) -> Result<bool> {
        let found = self.find_in_queue(name, Place::Front, Consistency::Stale).await?;
        Ok(found.map(|holder| holder.is_some_and(|holder| holder.key != own_key)))
    }

    /// Returns whether a poll must rewrite its key to keep its place, because the call that created
    /// the key may still delete it. This happens once per key, no matter how often the client
    /// switches members.
    fn must_take_over(&self, revisions: Revisions) -> bool {
        revisions.modify == revisions.create && !self.service.locks.poll_writes.contains(revisions.modify)
    }

    /// Returns whether the call that last wrote a key is known not to delete it. That is the case
    /// if the call was a poll, or if the key already held the lock.
    async fn is_kept(&self, name: &[u8], revisions: Revisions) -> Result<bool> {
        if self.service.locks.poll_writes.contains(revisions.modify) {
            return Ok(self.now(true));
        }
        if revisions.modify == revisions.create {
            return Ok(self.now(false));
        }
        let is_same_key = |holder: &KeyEntry| holder.found.revisions.create == revisions.create;
        let query = Query { revision: Some(revisions.modify), ..holder_query(name) };
        match self.range(query, Consistency::Linearizable).await {
            Ok(found) => Ok(found.map(|list| list.page.entries.iter().any(is_same_key))),
            Err(failed) if matches!(failed.error, Error::Apply(ApplyError::Compacted { .. })) => Ok(self.now(false)),
            Err(error) => Err(error),
        }
    }

    /// Joins the queue. The key of a poll stays there even if this call is abandoned.
    async fn enqueue(
        &self,
        name: &[u8],
        lease: u64,
        value: Bytes,
        is_poll: bool,
    ) -> std::result::Result<LockWaiter, Failed> {
        let enqueuing = LockWaiter::enqueue(self.service.clone(), self.caller.clone(), name.to_vec(), lease, value);
        // The task completes the write even if this future is dropped. It then drops the waiter,
        // which cleans up the key.
        let enqueued = tokio::spawn(async move {
            let mut waiter = enqueuing.await?;
            if is_poll && let Some(revision) = waiter.cleanup_revision.take() {
                waiter.service.locks.poll_writes.insert(revision);
            }
            Ok(waiter)
        });
        enqueued.await.map_err(|_| Error::Unknown)?
    }

    /// Waits until all older keys are deleted. Returns `None` if the deadline passes first.
    async fn wait_in_queue(
        &self,
        name: &[u8],
        waiter: &mut LockWaiter,
        deadline: Option<Instant>,
    ) -> Result<Option<LockKey>> {
        let own = waiter.key.clone();
        let own_key = KeyRange::One(own.key.to_vec().into());
        let predecessor = || self.find_in_queue(name, Place::Before(own.create_revision), Consistency::Linearizable);
        while let Revisioned { header, value: Some(previous) } = predecessor().await? {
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
            Some(revisions) if Some(revisions.modify) == waiter.cleanup_revision => found.map(|_| true),
            Some(revisions) if self.is_kept(name, revisions).await?.value => found.map(|_| true),
            // Another call wrote the key last and may still delete it. A new mod revision prevents
            // that. Keep the stored value: this call may be the abandoned one, whose own value is
            // outdated.
            Some(_) => self.rewrite(&own.key, own.create_revision, None).await?,
            None => found.map(|_| false),
        };
        if !is_held.value {
            return Err(Failed::from(ApplyError::LeaseNotFound(own.lease)).at(is_held.header));
        }
        waiter.cleanup_revision = None;
        Ok(is_held.map(|_| Some(own)))
    }

    /// Fails if a key has left the queue, usually because its lease has ended.
    async fn check_queued(&self, own: &LockKey) -> Result<()> {
        let found = self.get(&own.key, None, Consistency::Stale).await?;
        if found.value.is_none() {
            return Err(Failed::from(ApplyError::LeaseNotFound(own.lease)).at(found.header));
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
        self.find_in_queue(name, Place::Front, Consistency::Linearizable).await
    }

    /// Returns the key that holds the lock `name`, if it is not a regular queue key of the form
    /// `name/<lease ID>`. Such a key may block the lock forever. The read may be stale.
    pub async fn foreign_holder(&self, name: &[u8]) -> Result<Option<KeyEntry>> {
        let is_foreign = |holder: &KeyEntry| holder.key != queue_key(name, holder.found.revisions.lease);
        let found = self.find_in_queue(name, Place::Front, Consistency::Stale).await?;
        Ok(found.map(|holder| holder.filter(is_foreign)))
    }

    /// Waits until the lock has a holder other than `known`, or the holder has written its key.
    pub async fn next_holder(&self, name: &[u8], known: Option<&KeyEntry>) -> Result<KeyEntry> {
        let queue = queue_keys(name);
        loop {
            let Revisioned { header, value } = self.holder(name).await?;
            let keys = match value {
                Some(value) if Some(&value) != known => return Ok(Revisioned { header, value }),
                // A new key joins behind the holder, so only a change of the holder's key matters.
                Some(holder) => KeyRange::One(holder.key.to_vec().into()),
                None => queue.clone(),
            };
            self.wait_for_event(keys, header.revision, Requirement::Read(&queue), |_| true).await?;
        }
    }

    /// Returns the key at a place in the queue of the lock `name`.
    async fn find_in_queue(&self, name: &[u8], place: Place, consistency: Consistency) -> Result<Option<KeyEntry>> {
        self.wait_for(consistency).await?;
        let (service, queue) = (self.service.clone(), queue_keys(name));
        self.read(move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Read(&queue))?;
            Ok(service.locks.queues.find(state, &queue, place, work_limit)?)
        })
        .await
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

/// The latest revisions at which polls through this member have written their keys. The member
/// tracks them itself, because the store does not record what kind of call wrote a key.
#[derive(Default)]
struct PollWrites(Mutex<BTreeSet<u64>>);

impl PollWrites {
    fn insert(&self, revision: u64) {
        let mut revisions = self.0.lock();
        revisions.insert(revision);
        if revisions.len() > POLL_WRITES_MAX {
            revisions.pop_first();
        }
    }

    fn contains(&self, revision: u64) -> bool {
        self.0.lock().contains(&revision)
    }
}

/// A call in the queue of a lock. Dropping a call that still waits deletes its key,
/// which would otherwise block the clients behind it.
struct LockWaiter {
    service: Service,
    caller: Caller,
    key: LockKey,
    /// The revision at which this call wrote the key. A retry writes the key again, possibly
    /// through another member. The revision then no longer matches, so this call's cleanup keeps
    /// the key.
    ///
    /// `None` if the key stays when this call ends: the call is a poll, or a client may have been
    /// told that it holds the lock.
    cleanup_revision: Option<u64>,
}

impl LockWaiter {
    /// Joins the queue. A client that is already in it keeps its position.
    async fn enqueue(
        service: Service,
        caller: Caller,
        name: Vec<u8>,
        lease: u64,
        value: Bytes,
    ) -> std::result::Result<Self, Failed> {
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
        Ok(LockWaiter { service, caller, key, cleanup_revision: (!keeps_key).then_some(header.revision) })
    }
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        let Some(revision) = self.cleanup_revision else { return };
        let service = self.service.clone();
        // The call may have ended because its token or password was revoked. So the cleanup uses a
        // certificate login for the same user, which depends on neither.
        let caller = Caller { login: self.caller.user().map(Login::certificate), ..self.caller.clone() };
        let key = self.key.key.clone();
        let is_unchanged = Some(Operand::ModRevision(revision));
        tokio::spawn(async move {
            // Retry, because the cluster may have no leader at the moment. If the user has lost the
            // permission, give up: the key then stays until its lease expires.
            while let Err(failed) = service.session(&caller).delete_if(&key, is_unchanged.clone()).await {
                if matches!(failed.error, Error::NotApplied(Rejection::Stopping) | Error::Apply(ApplyError::Denied(_)))
                {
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

/// Returns the range of all keys in the queue of a lock.
fn queue_keys(name: &[u8]) -> KeyRange<'static> {
    KeyRange::Prefix([name, b"/"].concat().into())
}

/// Returns the query for the oldest key in the queue of a lock.
fn holder_query(name: &[u8]) -> Query<'static> {
    Place::Front.query(queue_keys(name))
}

fn equals<'a>(key: &'a [u8], operand: Operand<'a>) -> Compare<'a> {
    Compare { keys: KeyRange::One(key.into()), relation: Relation::Equal, operand }
}

#[cfg(test)]
mod tests;
