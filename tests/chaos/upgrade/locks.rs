//! Clients of `/v1/locks`. Two hold their locks during the whole upgrade, and three take turns with
//! another lock to increment a number.
//!
//! The client library fails over between the members. So a restart must not fail its requests.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures_util::future::try_join_all;
use raftkv_client::{Client, Error, Lock};
use raftkv_etcd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use raftkv_test_support::grpc::Error as GrpcError;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::clients::grpc::{self, unless_unavailable};
use crate::cluster::TIMEOUT;
use crate::run::{Endpoint, Run};

/// The counter of completed turns.
pub const COUNTER: &str = "locked increments";
/// The key that the holders set to 1, 2, 3 and so on.
pub const NUMBER_KEY: &str = "locks/number";
const HTTP_LOCK: &str = "locks/http";
const ETCD_LOCK: &str = "locks/etcd";
const CONTENDED_LOCK: &str = "locks/contended";
const CONTENDERS: usize = 3;
/// Much shorter than the upgrade, so the held locks depend on their renewals.
pub const HELD_TTL: Duration = Duration::from_secs(15);
/// How long the etcd client waits for one member, and how long it pauses after asking all of them.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
const RENEWAL_PAUSE: Duration = Duration::from_millis(200);
/// How long a contender holds the lock, and how long one request waits for it.
const HOLD_TIME: Duration = Duration::from_millis(50);
const WAIT_TIME: Duration = Duration::from_secs(1);

/// Two locks that were acquired before the upgrade.
pub struct HeldLocks {
    /// The client library renews this one every third of its TTL.
    http: Lock,
    /// An etcd client renews this one at each member in turn, and so through both versions.
    etcd: Lock,
}

impl HeldLocks {
    pub async fn acquire(client: &Client) -> anyhow::Result<Self> {
        Ok(HeldLocks { http: acquire(client, HTTP_LOCK).await?, etcd: acquire(client, ETCD_LOCK).await? })
    }

    /// Renews the leases. Returns only if one is lost.
    pub async fn keep(&self, run: &Run, client: &Client) -> anyhow::Result<()> {
        let until_lost = client.keep_alive(self.http.lease).await?;
        tokio::select! {
            why = until_lost => bail!("the lock {HTTP_LOCK} was lost: {why}"),
            result = renew_at_each_member(run, self.etcd.lease) => result.context(ETCD_LOCK),
        }
    }

    /// Checks that each lock has its first holder and fencing token, and excludes another client.
    pub async fn check(&self, client: &Client) -> anyhow::Result<()> {
        let lease = client.grant(TIMEOUT).await?;
        for (name, first) in [(HTTP_LOCK, &self.http), (ETCD_LOCK, &self.etcd)] {
            let holder = client.lock_holder(name).await.with_context(|| format!("read the lock {name}"))?;
            ensure!(holder == *first, "the lock {name} has changed from {first:?} to {holder:?}");
            let rival = client.lock(name, lease, "rival", Duration::ZERO).await?;
            ensure!(rival.is_none(), "another client got the lock {name}: {rival:?}");
        }
        Ok(client.revoke(lease).await?)
    }
}

async fn acquire(client: &Client, name: &str) -> anyhow::Result<Lock> {
    let lease = client.grant(HELD_TTL).await?;
    client.lock(name, lease, "holder", Duration::ZERO).await?.context("an unused lock is taken")?;
    Ok(client.lock_holder(name).await?)
}

/// Returns the name of the counter of the etcd renewals that a member has confirmed.
pub fn renewal_counter(member: Endpoint) -> String {
    format!("etcd renewals at member {}", member.id)
}

/// Like etcd's own client, this one gives up after a TTL without a confirmed renewal.
async fn renew_at_each_member(run: &Run, lease: u64) -> anyhow::Result<()> {
    let mut renewed = Instant::now();
    loop {
        for member in run.members() {
            let sent = Instant::now();
            if let Ok(result) = timeout(RENEWAL_TIMEOUT, renew(run, member, lease)).await
                && let Some(response) = unless_unavailable(result)?.flatten()
            {
                ensure!(response.ttl > 0, "member {} reports that the lease has expired", member.id);
                renewed = sent;
                run.count(&renewal_counter(member), 1);
            }
            ensure!(renewed.elapsed() < HELD_TTL, "no member has confirmed a renewal for a whole TTL");
        }
        sleep(RENEWAL_PAUSE).await;
    }
}

async fn renew(run: &Run, member: Endpoint, lease: u64) -> Result<Option<LeaseKeepAliveResponse>, GrpcError> {
    let request = LeaseKeepAliveRequest { id: lease.cast_signed() };
    let client = grpc::connect(member.port, run.login.as_ref()).await?;
    client.open("/etcdserverpb.Lease/LeaseKeepAlive", &[request]).await?.next().await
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
