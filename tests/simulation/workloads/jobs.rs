//! A client that renews its lease with the loop of `raftkv lock`, while responses arrive late or not
//! at all. When the loop gives up, the lease must last until the job has been killed. Otherwise the
//! job would overlap with that of the next holder.

use std::time::Duration;

use fastrand::Rng;
use raftkv_base::rare_paths::count_reached;
use raftkv_client::{Error as ClientError, KeepAlive};
use raftkv_store::{ApplyError, Error};
use tokio::time::{sleep, timeout};

use crate::workloads::operations::{CLIENT_TIMEOUT, service};
use crate::workloads::users::caller;
use crate::world::{Millis, Shared, lock, sleep_random};

/// Starts the client. It stops at the time `until`.
pub fn start(world: &Shared, until: Millis) {
    let (world, mut rng) = (world.clone(), lock(world).rng.fork());
    tokio::spawn(async move {
        while lock(&world).now() < until {
            run_job(&world, until, &mut rng).await;
            sleep_random(&world, 1..500).await;
        }
    });
}

/// Returns `None` if the job could not start.
async fn run_job(world: &Shared, until: Millis, rng: &mut Rng) -> Option<()> {
    let quarter = Duration::from_millis(rng.u64(250..1000));
    let ttl_millis = 4 * quarter.as_millis() as u64;
    let granting = service(world, until, rng).await?;
    let lease = timeout(CLIENT_TIMEOUT, granting.session(&caller()).grant(0, ttl_millis, None)).await.ok()?.ok()?.value;
    let cut_off_at = until.min(lock(world).now() + rng.u64(1..ttl_millis));
    let mut renewal = |time_limit| renew(world, lease, cut_off_at, time_limit, rng.fork());
    let error = KeepAlive::start(renewal(quarter)).await.ok()?.until_lost(renewal).await;
    // No real job runs. This is the time that `raftkv lock` has to kill it.
    sleep(quarter).await;
    count_reached("jobs: the renewals fail, and the job is killed");
    let oracle = &mut lock(world).oracle;
    let has_lease = oracle.model().leases.contains_key(&lease);
    oracle.expect(has_lease, || format!("lease {lease} has ended while its job was still running: {error}"));
    Some(())
}

/// Sends one renewal, whose response is delayed. From `cut_off_at` on, no member is reachable.
async fn renew(
    world: &Shared,
    lease: u64,
    cut_off_at: Millis,
    time_limit: Duration,
    mut rng: Rng,
) -> Result<Duration, ClientError> {
    let request = async {
        let service = service(world, cut_off_at, &mut rng).await?;
        let response = service.session(&caller()).renew(lease).await;
        sleep(time_limit.mul_f64(1.2 * rng.f64())).await;
        Some(response.map_err(Error::from))
    };
    match timeout(time_limit, request).await {
        Ok(Some(Ok(ttl_millis))) => Ok(Duration::from_millis(ttl_millis.value)),
        Ok(Some(Err(error @ Error::Apply(ApplyError::LeaseNotFound(_))))) => {
            Err(ClientError::NotFound(error.to_string().into()))
        }
        _ => Err(ClientError::Unknown("no response".into())),
    }
}
