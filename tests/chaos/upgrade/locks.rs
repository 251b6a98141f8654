//! Clients of `/v1/locks`. One holds its lock during the whole upgrade, and three take turns with
//! another lock to increment a number.
//!
//! They use the client library, which fails over between the members. So a restart must not fail
//! their requests.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures_util::future::try_join_all;
use raftkv_client::{Client, Error, Lock};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::cluster::TIMEOUT;
use crate::run::Run;

/// The counter of completed turns.
pub const COUNTER: &str = "locked increments";
/// The key that the holders set to 1, 2, 3 and so on.
pub const NUMBER_KEY: &str = "locks/number";
const HELD_LOCK: &str = "locks/held";
const CONTENDED_LOCK: &str = "locks/contended";
const CONTENDERS: usize = 3;
/// Much shorter than the upgrade, so the held lock depends on its renewals.
const HELD_TTL: Duration = Duration::from_secs(15);
/// How long a contender holds the lock, and how long one request waits for it.
const HOLD_TIME: Duration = Duration::from_millis(50);
const WAIT_TIME: Duration = Duration::from_secs(1);

/// A lock that was acquired before the upgrade.
pub struct HeldLock(Lock);

impl HeldLock {
    pub async fn acquire(client: &Client) -> anyhow::Result<Self> {
        let lease = client.grant(HELD_TTL).await?;
        client.lock(HELD_LOCK, lease, "holder", Duration::ZERO).await?.context("an unused lock is taken")?;
        Ok(HeldLock(client.lock_holder(HELD_LOCK).await?))
    }

    /// Renews the lease. Returns only if it is lost.
    pub async fn keep(&self, client: &Client) -> anyhow::Result<()> {
        let until_lost = client.keep_alive(self.0.lease).await?;
        bail!("the held lock was lost: {}", until_lost.await)
    }

    /// Checks that the lock has its first holder and fencing token, and excludes another client.
    pub async fn check(&self, client: &Client) -> anyhow::Result<()> {
        let holder = client.lock_holder(HELD_LOCK).await.context("read the held lock")?;
        ensure!(holder == self.0, "the held lock has changed from {:?} to {holder:?}", self.0);
        let lease = client.grant(TIMEOUT).await?;
        let rival = client.lock(HELD_LOCK, lease, "rival", Duration::ZERO).await?;
        ensure!(rival.is_none(), "another client got the held lock: {rival:?}");
        Ok(client.revoke(lease).await?)
    }
}

/// What the contended lock protects.
#[derive(Default)]
struct Resource {
    fencing_token: u64,
    number: u64,
}

/// Runs the contenders until `stop_clients`. Returns the last number that they wrote.
pub async fn count(run: &Run, client: &Client) -> anyhow::Result<u64> {
    let resource = Mutex::default();
    try_join_all((0..CONTENDERS).map(|_| contend(run, client, &resource))).await.context("a lock client failed")?;
    Ok(resource.into_inner().number)
}

async fn contend(run: &Run, client: &Client, resource: &Mutex<Resource>) -> anyhow::Result<()> {
    while !run.stop_clients.is_sent() {
        let lease = client.grant(TIMEOUT).await?;
        let lock = wait_for_turn(run, client, lease).await?;

        let mut resource = resource.try_lock().context("two clients hold the lock")?;
        ensure!(lock.token > resource.fencing_token, "{lock:?} follows the token {}", resource.fencing_token);
        resource.fencing_token = lock.token;
        resource.number += 1;
        client.put(NUMBER_KEY, resource.number.to_string()).await?;
        sleep(HOLD_TIME).await;
        drop(resource);

        client.revoke(lease).await?;
        run.count(COUNTER, 1);
    }
    Ok(())
}

/// Repeats the lock request until it succeeds. The lease keeps its position in the queue.
async fn wait_for_turn(run: &Run, client: &Client, lease: u64) -> anyhow::Result<Lock> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        match client.lock(CONTENDED_LOCK, lease, "contender", WAIT_TIME).await {
            Ok(Some(lock)) => return Ok(lock),
            Ok(None) => {}
            // The cluster was unavailable at the end of the wait. The call is safe to repeat.
            Err(Error::Unknown(_)) => run.count("unknown lock requests", 1),
            Err(error) => return Err(error).context("wait for the lock"),
        }
    }
    bail!("a contender did not get the lock within {} s", TIMEOUT.as_secs())
}
