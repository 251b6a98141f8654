//! Runs all kinds of clients while a scenario disturbs the cluster.

use std::time::Duration;

use crate::clients::caches::Caches;
use crate::clients::{self, Client, Command, Protocol, scripts, transactions};
use crate::history::Call;
use crate::options::Options;
use crate::random::Random;
use crate::run::{Run, combine};

/// Runs the clients until `scenario` returns and no request is in flight. Returns the errors of
/// both, because a failed client often explains why the scenario is stuck.
pub fn during(run: &Run, options: &Options, scenario: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let seed = options.seed;
    let pace = Duration::from_secs(options.clients).div_f64(options.rate as f64);
    let mut caches = Caches::new(run, seed);
    let mut exchanges = Vec::new();
    std::thread::scope(|scope| {
        let stop_clients = run.stop_clients.send_on_drop();
        for id in 0..options.clients {
            scope.spawn(move || Client::new(run, id).generate_load(pace, Random::new(seed, 100 + id)));
        }
        let transactions = scope.spawn(|| transactions::run_and_check(run, seed).map(|sent| exchanges = sent));
        let watches = scope.spawn(|| caches.follow());
        let scripts = scripts::HAS_REDIS_PY.then(|| scope.spawn(|| scripts::run_and_check(run)));
        let result = scenario();
        drop(stop_clients);
        let checks = scripts.into_iter().chain([transactions, watches]);
        checks.map(|check| check.join().expect("a client thread panicked")).fold(result, combine)
    })?;
    caches.check(exchanges)
}

/// Returns the names of the counters for each protocol's completed reads and writes.
pub fn protocol_counters() -> Vec<String> {
    Protocol::ALL.iter().flat_map(|protocol| [protocol.counter("reads"), protocol.counter("writes")]).collect()
}

/// Returns the names of the counters that all grow while every kind of client makes progress.
pub fn progress_counters() -> Vec<String> {
    let mut counters = protocol_counters();
    counters.extend(transactions::COUNTERS.map(str::to_owned));
    if *scripts::HAS_REDIS_PY {
        counters.extend(scripts::COUNTERS.map(str::to_owned));
    }
    counters
}

/// Reads every key at every member, so that the history shows any lost write.
pub fn read_all_keys(run: &Run) {
    for member in run.members() {
        let mut client = Client::new(run, 1_000 + member.id);
        for key in clients::all_keys(run) {
            client.send(member, &[Command { key, call: Call::Get }]);
        }
    }
}
