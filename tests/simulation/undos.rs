//! Seeds in which an operator undoes revisions, beside other writers and compactions, under the
//! usual faults. See [`crate::workloads::undos`] for the checks.

use fastrand::Rng;
use raftkv_base::rare_paths::set_threshold_seed;
use raftkv_store::undo::TXN_KEYS_MAX;

use crate::checkers::recovery::check_recovery;
use crate::run::{RunResult, bootstrap_cluster, run_scenario};
use crate::workloads::{clients, undos, users};
use crate::world::faults::{self, Parameters};
use crate::world::{Millis, blocking, lock, run_until};

/// Runs one seed on this thread.
pub fn run(seed: u64, fault_millis: Millis, keep_events: bool) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    let parameters = Parameters::random(&mut rng);
    // A few keys must take several transactions.
    loop {
        set_threshold_seed(Some(rng.u64(..)));
        if TXN_KEYS_MAX.is_tiny() {
            break;
        }
    }
    users::HAS_USERS.set(false);
    let result = run_scenario(rng.u64(..), parameters.settings.clone(), keep_events, async |world| {
        bootstrap_cluster(&mut lock(world), &parameters);
        blocking::slow_down(rng, parameters.blocking_millis);
        faults::inject_until(&mut lock(world), parameters.clone(), fault_millis);
        clients::start(world, clients::ClientLoad { burst: 0, ..parameters.client_load }, fault_millis);
        undos::start(world, fault_millis);
        run_until(world, fault_millis).await;

        raftkv_base::blocking::in_place();
        faults::repair(&mut lock(world), &parameters);
        check_recovery(world, parameters.client_load.keys).await;
    });
    RunResult { command: "scripts/test simulation --undo", ..result }
}

#[cfg(test)]
fn check_seeds(seeds: std::ops::Range<u64>, fault_millis: Millis, required: &[&str]) {
    let mut counts = crate::reached::Counts::new();
    for seed in seeds {
        let outcome = run(seed, fault_millis, true);
        assert!(outcome.failure.is_none(), "{}", outcome.report(seed, fault_millis));
        crate::reached::add_counts(&mut counts, &outcome.counts);
    }
    assert!(required.iter().all(|name| counts.contains_key(name)), "{required:?} are not all in {counts:#?}");
}

#[test]
fn undo_under_faults_matches_model() {
    check_seeds(3..4, 12_000, &[undos::OUTLIVES_HISTORY]);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_undo_under_faults_matches_model() {
    check_seeds(0..16, 20_000, &[undos::OUTLIVES_HISTORY, undos::SKIPS_KEY, undos::STOPS, undos::RESUMES]);
}
