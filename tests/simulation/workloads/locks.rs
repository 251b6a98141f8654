//! Clients that contend for one lock or election, and the check of mutual exclusion.
//!
//! A client holds the lock from the response to its call until it starts to unlock, or until its
//! lease ends in the reference model. During that time its key must exist, and no other client may
//! acquire the lock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raftkv_store::LockKey;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::workloads::operations::service;
use crate::workloads::users::caller;
use crate::world::faults::pick;
use crate::world::{Millis, Shared, lock};

const NAME: &[u8] = b"lock";
const PAUSE_MILLIS_MAX: Millis = 2000;
const HOLD_MILLIS_MAX: Millis = 1500;
/// A client retries a call after at most this time.
const RETRY_MILLIS_MAX: Millis = 1500;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);

/// Starts the contenders. They stop at the time `until`.
pub fn start(world: &Shared, contenders: u64, until: Millis) {
    let holder = Arc::default();
    let is_election = contenders > 0 && lock(world).rng.bool();
    for id in 1..=contenders {
        let rng = lock(world).rng.fork();
        tokio::spawn(
            Contender { world: world.clone(), holder: Arc::clone(&holder), id, is_election, until, rng }.run(),
        );
    }
}

/// A client. Its methods return `None` when the run is over, or when it needs a new lease.
struct Contender {
    world: Shared,
    /// The lease of the last client that acquired the lock, until that client starts to unlock.
    holder: Arc<Mutex<Option<u64>>>,
    id: u64,
    is_election: bool,
    until: Millis,
    rng: Rng,
}

impl Contender {
    async fn run(mut self) {
        while let Some(service) = service(&self.world, self.until, &mut self.rng).await {
            // The client does not renew its lease, so that some locks end by expiry.
            let ttl_millis = self.rng.u64(2000..15_000);
            if let Ok(Ok(lease)) = timeout(CLIENT_TIMEOUT, service.session(&caller()).grant(0, ttl_millis, None)).await
            {
                while self.take_turn(lease.value).await.is_some() {}
            }
            sleep(self.time_up_to(PAUSE_MILLIS_MAX)).await;
        }
    }

    /// Acquires the lock, holds it and releases it.
    async fn take_turn(&mut self, lease: u64) -> Option<()> {
        sleep(self.time_up_to(PAUSE_MILLIS_MAX)).await;
        let held = self.acquire(lease).await?;
        self.check_acquired(&held)?;
        sleep(self.time_up_to(HOLD_MILLIS_MAX)).await;
        if self.is_election {
            self.proclaim(&held).await?;
        }
        let service = service(&self.world, self.until, &mut self.rng).await?;
        self.check_key(&held);
        self.holder.lock().expect("no panic").take_if(|holder| *holder == lease);
        // An unlock with an unknown outcome could release a later lock with the same lease.
        let create_revision = self.is_election.then_some(held.create_revision);
        timeout(CLIENT_TIMEOUT, service.session(&caller()).unlock(&held.key, create_revision))
            .await
            .ok()?
            .ok()
            .map(drop)
    }

    /// Calls random members with the same lease until a call succeeds.
    async fn acquire(&mut self, lease: u64) -> Option<LockKey> {
        let mut calls = JoinSet::new();
        while self.has_lease(lease) {
            let service = service(&self.world, self.until, &mut self.rng).await?;
            let value = if self.is_election { self.id.to_string().into() } else { Bytes::new() };
            let retry_after = self.time_up_to(RETRY_MILLIS_MAX);
            // A call may reach its member after the retry, and the member may notice late that the
            // client has given up.
            let [delay, overlap] = [[0, 0, RETRY_MILLIS_MAX], [0, 3000, 3000]].map(|bounds| {
                let millis_max = pick(&mut self.rng, &bounds);
                self.time_up_to(millis_max)
            });
            // etcd's calls wait without a limit, while HTTP clients poll or only try.
            let wait =
                pick(&mut self.rng, &[None, None, None, Some(retry_after), Some(retry_after), Some(Duration::ZERO)]);
            let call = async move {
                match wait {
                    None => Some(service.session(&caller()).lock(NAME, lease, value).await.ok()?.value),
                    Some(wait) => service.session(&caller()).try_lock(NAME, lease, value, wait).await.ok()?.value,
                }
            };
            calls.spawn(async move {
                sleep(delay).await;
                timeout(retry_after + overlap, call).await.ok()?
            });
            let first_success = async {
                while let Some(result) = calls.join_next().await {
                    if let Some(held) = result.expect("a call does not panic") {
                        return held;
                    }
                }
                std::future::pending().await
            };
            if let Ok(held) = timeout(retry_after, first_success).await {
                // The other calls are canceled now, or continue until their timeout.
                if self.rng.u32(0..4) == 0 {
                    calls.detach_all();
                }
                return Some(held);
            }
        }
        None
    }

    async fn proclaim(&mut self, held: &LockKey) -> Option<()> {
        let service = service(&self.world, self.until, &mut self.rng).await?;
        let caller = caller();
        let result =
            timeout(CLIENT_TIMEOUT, service.session(&caller).proclaim(&held.key, held.create_revision, b"new")).await;
        if result.is_ok_and(|result| result.is_ok_and(|is_leader| !is_leader.value)) && self.has_lease(held.lease) {
            self.fail(format!("lease {} won the election, but cannot proclaim", held.lease));
        }
        Some(())
    }

    /// Checks that no other client holds the lock, and records the new holder.
    fn check_acquired(&self, held: &LockKey) -> Option<()> {
        // The lease may have ended before the response arrived.
        if !self.has_lease(held.lease) {
            return None;
        }
        lock(&self.world).digest_numbers(&[self.id, held.create_revision]);
        let previous = self.holder.lock().expect("no panic").replace(held.lease);
        if let Some(other) = previous.filter(|other| self.has_lease(*other)) {
            self.fail(format!("lease {} acquires the lock while lease {other} holds it", held.lease));
        }
        Some(())
    }

    /// Checks that the holder's key exists as long as its lease.
    fn check_key(&self, held: &LockKey) {
        let created = lock(&self.world).oracle.model().newest.get(&held.key[..]).map(|found| found.revisions.create);
        if created != Some(held.create_revision) && self.has_lease(held.lease) {
            self.fail(format!("lease {} holds the lock, but its key was deleted", held.lease));
        }
    }

    fn has_lease(&self, lease: u64) -> bool {
        lock(&self.world).oracle.model().leases.contains_key(&lease)
    }

    fn fail(&self, why: String) {
        lock(&self.world).oracle.fail(why);
    }

    fn time_up_to(&mut self, millis_max: Millis) -> Duration {
        Duration::from_millis(self.rng.u64(0..=millis_max))
    }
}
