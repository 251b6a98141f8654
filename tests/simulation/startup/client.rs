//! The client and the monitoring of each process in the cluster with the data.

use raftkv_cluster::BOOTSTRAP;
use raftkv_log::{Handle, Rejection};
use raftkv_store::Store;

use super::Defect;
use super::environment::describe;
use crate::workloads::clients;
use crate::world::{Shared, lock, sleep_random};

/// Writes new keys and reads the acknowledged ones. Faults may fail any request.
pub async fn send_requests(world: Shared, host: u64, handle: Handle<Store>) {
    loop {
        let pause_millis_max = lock(&world).deployment.client_pause_millis_max;
        let is_active =
            pause_millis_max.is_some() && lock(&world).hosts[&host].directory.defect != Some(Defect::Diverged);
        let key = format!("{host}.{}", lock(&world).now());
        if is_active
            && check_read(&world, host, &handle).await.is_ok()
            && clients::write(&world, host, host, key.clone().into(), key.clone().into()).await.is_ok()
        {
            lock(&world).oracle.permanent_keys.push(key);
        }
        sleep_random(&world, 1..pause_millis_max.unwrap_or(500)).await;
    }
}

/// Shows a linearizable read to the oracle.
pub async fn check_read(world: &Shared, host: u64, handle: &Handle<Store>) -> Result<(), Rejection> {
    let count = lock(world).oracle.permanent_keys.len();
    let check = |state: &_| lock(world).oracle.read_permanent_keys(host, count, state);
    handle.read(|store| check(store.expect_loaded())).await
}

/// Keeps the directory's view of the cluster up to date.
pub async fn record_views(world: Shared, host: u64) {
    loop {
        // A joiner knows the cluster ID while its directory is still empty.
        let view = describe(&world, host).await;
        if let Some(view) = view.filter(|view| view.cluster_id.is_some() && view.commit > BOOTSTRAP.index) {
            lock(&world).host(host).directory.view = Some(view);
        }
        sleep_random(&world, 100..500).await;
    }
}
