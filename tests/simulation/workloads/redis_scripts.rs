//! Clients that run random Redis scripts on few keys, against plain writers.
//!
//! The serial order is that of the log. A script that commits ends with a unique marker, which
//! shows its revision. Its replies and its writes must equal those of the model on the revision
//! before. A script that fails writes nothing. Its replies must match some revision between its
//! request and its response.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use raftkv_base::rare_paths::count_reached;
use raftkv_redis::testing::{Reply, run_programs};
use raftkv_store::{Block, Error, LeaseOption, Op, PipelineError, Service};
use tokio::task::JoinSet;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use crate::models::redis::{COMMANDS, Keys, normalize};
use crate::models::store::StoreModel;
use crate::reached::count_exempt;
use crate::workloads::operations::service;
use crate::workloads::users::caller;
use crate::world::faults::{Parameters, pick};
use crate::world::{Millis, Shared, lock, run_while};

const DATABASE: u8 = 1;
const PREFIX: &str = "redis/db1/";
const KEYS: [&str; 3] = ["a", "b", "c"];
const PAUSE_MILLIS_MAX: Millis = 3000;

/// A script whose commands depend on the replies that it gets.
#[derive(Debug, Clone, Copy)]
struct Program {
    seed: u64,
    commits: bool,
}

/// The commands that a program has called, with their replies.
type Trace = Vec<(String, Reply)>;

impl Program {
    fn run(self, call: &mut dyn FnMut(&str) -> Reply) -> Trace {
        let (mut rng, mut trace) = (Rng::with_seed(self.seed), Trace::new());
        let forms = Vec::from_iter(COMMANDS.split("; "));
        for _ in 0..rng.u32(1..6) {
            let words = pick(&mut rng, &forms).split(' ').map(|word| match word {
                "K" => pick(&mut rng, &KEYS).to_owned(),
                "V" => rng.u32(1..).to_string(),
                "T" => pick(&mut rng, &[1, 20, 2000]).to_string(),
                word => word.to_owned(),
            });
            let line = Vec::from_iter(words).join(" ");
            let reply = normalize(&line, call(&line));
            rng.seed(rng.get_seed() ^ xxh3_64(format!("{reply:?}").as_bytes()));
            trace.push((line, reply));
        }
        call(&format!("SET marker {}", self.seed));
        trace
    }

    /// Returns the revisions that have this program's marker.
    fn revisions(self, model: &StoreModel) -> Vec<u64> {
        model.revisions_of(format!("{PREFIX}marker").as_bytes(), self.seed.to_string().as_bytes())
    }

    /// Returns the revision, from `first` on, that explains this trace of the program.
    fn find_revision(self, model: &StoreModel, trace: &Trace, first: u64) -> Result<u64, String> {
        let run_after = |revision| {
            let mut keys = keys_at(model, revision);
            (self.run(&mut |line| keys.call(line)), keys)
        };
        match (self.commits, &self.revisions(model)[..]) {
            (true, &[revision]) if revision > first => {
                let (expected, found) = (run_after(revision - 1), (trace.clone(), keys_at(model, revision)));
                if found == expected { Ok(revision) } else { Err(format!("{found:?} is not {expected:?}")) }
            }
            (false, []) => (first..=model.revision)
                .find(|revision| run_after(*revision).0 == *trace)
                .ok_or_else(|| format!("no revision from {first} on explains {trace:?}")),
            (_, revisions) => Err(format!("it is applied at {revisions:?}, and was sent after revision {first}")),
        }
    }
}

fn keys_at(model: &StoreModel, revision: u64) -> Keys {
    let keys = KEYS.into_iter().chain(["marker"]).filter_map(|key| {
        let found = model.get_at(format!("{PREFIX}{key}").as_bytes(), revision)?;
        Some((key.to_owned(), (String::from_utf8_lossy(&found.value).into_owned(), found.revisions.lease != 0)))
    });
    Keys(keys.collect())
}

/// Starts the clients. They stop at the time `until`.
pub fn start(world: &Shared, until: Millis) {
    let (world, rng) = (world.clone(), lock(world).rng.fork());
    tokio::spawn(async move { send_rounds(&world, until, rng).await });
}

/// Lets a few clients start at the same moment, so that they conflict, and repeats that.
async fn send_rounds(world: &Shared, until: Millis, mut rng: Rng) {
    // The newest revision that any of the clients has seen.
    let (seen, mut rejected) = (Arc::new(AtomicU64::new(1)), Vec::new());
    loop {
        sleep(Duration::from_millis(rng.u64(1..PAUSE_MILLIS_MAX))).await;
        let mut clients = JoinSet::new();
        for _ in 0..rng.u32(2..6) {
            let Some(service) = service(world, until, &mut rng).await else { return };
            let (world, seen, mut rng) = (world.clone(), seen.clone(), rng.fork());
            clients.spawn(async move {
                if rng.u32(0..3) > 0 {
                    return send_scripts(&world, &service, &seen, rng).await;
                }
                for _ in 0..3 {
                    let revision = put(&service, pick(&mut rng, &KEYS), rng.u32(..)).await;
                    seen.fetch_max(revision.unwrap_or(0), Ordering::Relaxed);
                }
                Vec::new()
            });
        }
        while let Some(ended) = clients.join_next().await {
            rejected.extend(ended.unwrap_or_else(|_| {
                lock(world).oracle.fail(format!("a script has panicked: {}", crate::world::panics::last()));
                Vec::new()
            }));
        }
        let mut world = lock(world);
        if let Some(program) = rejected.iter().find(|program| !program.revisions(world.oracle.model()).is_empty()) {
            world.oracle.fail(format!("{program:?} is applied, but its client was told that it is not"));
        }
    }
}

async fn put(service: &Service, key: &str, value: u32) -> Result<u64, Error> {
    let (key, value) = (format!("{PREFIX}{key}").into_bytes().into(), Some(value.to_string().into_bytes().into()));
    let then = vec![Op::Put { key, value, lease: LeaseOption::None, prev: false }];
    Ok(service.session(&caller()).transact(vec![Block { then, ..Block::default() }], None).await?.header.revision)
}

/// Sends a pipeline of scripts, and checks their replies. Returns those that were not applied.
async fn send_scripts(world: &Shared, service: &Service, seen: &AtomicU64, mut rng: Rng) -> Vec<Program> {
    let programs = (0..rng.u32(1..5)).map(|_| Program { seed: rng.u64(..), commits: rng.u32(0..4) > 0 });
    let (mut programs, mut rejected, caller) = (Vec::from_iter(programs), Vec::new(), caller());
    let (mut pipeline, mut last) = (service.session(&caller).pipeline(), seen.load(Ordering::Relaxed));
    while !programs.is_empty() {
        let sent = programs.clone();
        let results = run_programs(&mut pipeline, DATABASE, sent.len(), move |nth, call| {
            (sent[nth].run(call), sent[nth].commits)
        })
        .await;
        let mut world = lock(world);
        for (program, result) in programs.drain(..results.len()).zip(results) {
            match result.map(|trace| program.find_revision(world.oracle.model(), &trace, last)) {
                Ok(Ok(revision)) => last = revision,
                Ok(Err(why)) => world.oracle.fail(format!("{program:?} has no place in the serial order: {why}")),
                Err(PipelineError::Failed(Error::Unknown)) => {}
                Err(_) => rejected.push(program),
            }
        }
        seen.fetch_max(last, Ordering::Relaxed);
    }
    rejected
}

/// Checks that a script gets its turn on a key that clients of all members keep writing.
pub async fn check_turn(world: &Shared, parameters: &Parameters) {
    let (services, began) = {
        let world = lock(world);
        let members = world.running().into_iter().filter(|id| world.oracle.members().contains(id));
        (Vec::from_iter(members.filter_map(|id| world.service(id))), world.now())
    };
    // The recovery does not wait for a member whose removal is in doubt, so its last slow sync may run.
    if lock(world)
        .hosts
        .values()
        .any(|host| host.process.is_some() && host.syncs_until > began + parameters.sync_millis)
    {
        return count_exempt("exempt: a script would wait for a slow sync");
    }
    let mut writers = JoinSet::new();
    for service in services.clone() {
        writers.spawn(async move {
            while put(&service, KEYS[0], 1).await.is_ok() {
                sleep(Duration::from_millis(1)).await;
            }
        });
    }
    let Some(service) = lock(world).rng.choice(services) else { return };
    let (before, scripted) = (service.leadership(), service.clone());
    let installed = || lock(world).hosts[&service.id().0].process.as_ref().map(|process| process.snapshots_installed);
    let installed_before = installed();
    let script = tokio::spawn(async move {
        let caller = caller();
        run_programs(&mut scripted.session(&caller).pipeline(), DATABASE, 1, |_, call| (call("GETSET a 2"), true)).await
    });
    // A barrier and three attempts, each behind a commit of the writers.
    let commit_millis = 10 + 4 * (parameters.latency + parameters.jitter) + 2 * parameters.sync_millis;
    run_while(world, 10, |world| !script.is_finished() && world.now() < began + 8 * commit_millis).await;
    let is_done = script.is_finished() && script.await.is_ok_and(|results| results[0].is_ok());
    if service.leadership() != before {
        return;
    }
    // A member learns no result from an entry that reaches it inside a snapshot.
    if !is_done && installed() > installed_before {
        return count_exempt("exempt: a snapshot may have covered a script's attempt");
    }
    count_reached("check: a script gets its turn");
    if !is_done {
        lock(world).oracle.fail(format!("plain writers have starved a script for {} ms", 8 * commit_millis));
    }
}
