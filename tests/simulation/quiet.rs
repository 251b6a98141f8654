//! Runs a seed with at most one client, or with only readers.
//!
//! In a busy cluster, the next request often repairs what a fault has left behind. Here the members
//! must recover without it, so the [checker](crate::checkers::stalls) observes them before it sends
//! anything.

use std::time::Duration;

use fastrand::Rng;
use raftkv_base::rare_paths::set_threshold_seed;
use tokio::time::sleep;

use crate::checkers::recovery::check_recovery;
use crate::checkers::{deletions, expiry, progress, stalls};
use crate::run::{RunResult, bootstrap_cluster, run_scenario};
use crate::workloads::clients::{self, ClientLoad};
use crate::workloads::users;
use crate::world::faults::{self, Parameters, pick};
use crate::world::{Millis, Shared, World, blocking, lock};

#[derive(Debug, Clone, Copy)]
enum Load {
    NoClient,
    OneWriter,
    Readers,
    OneLease,
}

#[derive(Debug, Clone, Copy)]
enum DiskFault {
    Hung,
    Full,
    /// Appends work, but the log gets no new file, as in a directory without write permission.
    NoSpareSegment,
}

/// Like [`crate::run::run_busy`], with one of the quiet loads.
pub fn run(seed: u64, fault_millis: Millis, keep_events: bool) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    // With steady loss, no majority would ever count as healthy.
    let parameters = Parameters { loss: 0, ..Parameters::random(&mut rng) };
    // The next fault can cure a stall, too, so the random faults often end early.
    let random_faults_until = fault_millis / pick(&mut rng, &[1, 2, 4, 8]);
    let disk_fault_at = rng.u64(0..=fault_millis / 2);
    let load = pick(&mut rng, &[Load::NoClient, Load::OneWriter, Load::Readers, Load::OneLease]);

    set_threshold_seed(parameters.threshold_seed);
    users::HAS_USERS.set(false);
    let outcome = run_scenario(rng.u64(..), parameters.settings.clone(), keep_events, async |world| {
        bootstrap_cluster(&mut lock(world), &parameters);
        blocking::slow_down(rng, parameters.blocking_millis);
        faults::inject_until(&mut lock(world), parameters.clone(), random_faults_until);
        lock(world).during_faults(disk_fault_at, break_leaders_disk);
        start_load(world, load, parameters.client_load, fault_millis);
        deletions::watch(&mut lock(world));
        stalls::watch_until(world, fault_millis).await;

        raftkv_base::blocking::in_place();
        faults::repair(&mut lock(world), &parameters);
        stalls::check_all_end(world).await;
        expiry::check_leases_end(world).await;
        check_recovery(world, parameters.client_load.keys).await;
    });
    RunResult { command: "scripts/test simulation --quiet", ..outcome }
}

/// Injects a fault without an end of its own, so that the cluster must work around it.
fn break_leaders_disk(world: &mut World) {
    let Some(id) = world.running().into_iter().find(|id| world.leads(*id)) else { return };
    let fault = pick(&mut world.rng, &[DiskFault::Hung, DiskFault::Full, DiskFault::NoSpareSegment]);
    world.note(format_args!("lasting disk fault {fault:?}: host {id}"));
    match fault {
        DiskFault::Hung => _ = world.host(id).hung.send_replace(true),
        DiskFault::Full => world.host(id).limit_disk(0),
        DiskFault::NoSpareSegment => world.host(id).prepares_spares = false,
    }
    progress::update_majority(world);
}

fn start_load(world: &Shared, load: Load, client_load: ClientLoad, until: Millis) {
    lock(world).note(format_args!("load: {load:?}"));
    let (shared, rng) = (world.clone(), lock(world).rng.fork());
    match load {
        Load::NoClient => {}
        Load::OneWriter => drop(tokio::spawn(async move { write_in_a_loop(&shared, until, rng).await })),
        Load::Readers => clients::start(world, ClientLoad { reads: 100, burst: 0, ..client_load }, until),
        Load::OneLease => drop(tokio::spawn(async move { expiry::hold_leases(&shared, until, rng).await })),
    }
}

/// Waits for each response, and uses either the leader or random members.
async fn write_in_a_loop(world: &Shared, until: Millis, mut rng: Rng) {
    let pause_millis = pick(&mut rng, &[50, 100, 3000]);
    let prefers_leader = rng.u32(0..3) > 0;
    while lock(world).now() < until {
        let running = lock(world).running();
        let leader = running.iter().copied().find(|id| prefers_leader && lock(world).leads(*id));
        if let Some(host) = leader.or_else(|| rng.choice(running)) {
            let value = format!("loop.{}", lock(world).now());
            // The history and the oracle record the outcome.
            clients::write(world, 1, host, b"key0".to_vec(), value.into()).await.ok();
        }
        sleep(Duration::from_millis(rng.u64(1..=pause_millis))).await;
    }
}

#[cfg(test)]
mod tests {
    use raftkv_store::Error;

    use super::*;
    use crate::checkers::progress::tests::healthy_cluster;
    use crate::world::{run_for, run_while};

    fn leader(world: &Shared) -> u64 {
        (1..=3).find(|id| lock(world).leads(*id)).expect("a member leads")
    }

    async fn write(world: &Shared, host: u64) -> Result<(), Error> {
        let (shared, value) = (world.clone(), format!("{:0300}", lock(world).now()));
        let write = tokio::spawn(async move { clients::write(&shared, 1, host, b"key0".to_vec(), value.into()).await });
        run_while(world, 10, |_| !write.is_finished()).await;
        assert_eq!(lock(world).oracle.failure(), None);
        write.await.unwrap()
    }

    #[test]
    fn leader_without_a_next_segment_hands_over() {
        let mut parameters = healthy_cluster(1);
        // A compaction would provide a segment.
        parameters.settings.snapshot_count = 1_000_000;
        let outcome = run_scenario(0, parameters.settings.clone(), false, async |world| {
            bootstrap_cluster(&mut lock(world), &parameters);
            run_for(world, 5000).await;
            let first = leader(world);
            lock(world).host(first).prepares_spares = false;
            while write(world, first).await.is_ok() && leader(world) == first {
                assert!(lock(world).now() < 20_000, "the log does not fill up");
            }
            run_for(world, 1000).await;
            assert_ne!(leader(world), first);
            assert_eq!(write(world, leader(world)).await, Ok(()));

            lock(world).host(first).prepares_spares = true;
            run_for(world, 2000).await;
            assert_eq!(write(world, first).await, Ok(()));
        });
        assert_eq!(outcome.failure, None);
    }
}
