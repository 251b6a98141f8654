//! Checks the verdict against the truth under *gray* faults, which leave a member half working.
//!
//! A client writes at each member. After the faults have been steady for a while:
//!
//! 1. A healthy, connected majority accepts writes.
//! 2. If a member's writes fail, its verdict says so.
//! 3. If a verdict tolerates *n* failures, writes continue after any *n* voters are killed.
//!
//! Before the faults, no verdict may have a problem, even under full load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use fastrand::Rng;
use raftkv_base::rare_paths::set_threshold_seed;
use raftkv_cluster::MemberId;
use raftkv_diagnosis::Verdict;
use tokio::time::sleep;

use crate::checkers::recovery::check_recovery;
use crate::reached::count_exempt;
use crate::run::{RunResult, bootstrap_cluster, run_scenario};
use crate::workloads::clients::{self, ClientLoad, write};
use crate::workloads::users;
use crate::world::faults::{self, Parameters, pick};
use crate::world::network::{Link, LinkFault};
use crate::world::settings::Settings;
use crate::world::slow_link::SlowLink;
use crate::world::{Millis, Shared, World, lock, run_for, run_while};

/// The faults count as steady after this time. A disk must fill up, a stalled leader gets ten
/// election timeouts, and a stalled stream takes 5 s to close.
const STEADY_MILLIS: Millis = 30_000;
/// The checks look at the writes that ended within this time. It exceeds two request timeouts.
const WINDOW_MILLIS: Millis = 12_000;
const FULL_LOAD_MILLIS: Millis = 3000;
const WRITE_PAUSE: Duration = Duration::from_millis(200);
/// A link that loses large packets loses each of these writes.
const VALUE_BYTES: usize = 400;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Some links of a host fail, in one direction or in both.
    Links(LinkFault),
    /// The bandwidth to a host, from it, or both is limited.
    SlowLinks,
    FullDisk,
    HungDisk,
    /// A host restarts, and needs seconds for each connection.
    SlowDns,
    /// A host restarts, and completes no handshake.
    WrongSecret,
}

const FAULTS: [Fault; 8] = [
    Fault::Links(LinkFault::LosesLarge),
    Fault::Links(LinkFault::LosesLarge),
    Fault::Links(LinkFault::LosesAll),
    Fault::SlowLinks,
    Fault::FullDisk,
    Fault::HungDisk,
    Fault::SlowDns,
    Fault::WrongSecret,
];

/// When the last write at a member has succeeded, and when the last one has failed.
#[derive(Debug, Default, Clone, Copy)]
struct LastWrites {
    succeeded: Millis,
    failed: Millis,
}

#[derive(Default)]
struct Clients {
    last: BTreeMap<u64, LastWrites>,
    is_stopped: bool,
}

fn locked(clients: &Mutex<Clients>) -> MutexGuard<'_, Clients> {
    clients.lock().expect("no task panics with the lock")
}

struct Scenario<'a> {
    world: &'a Shared,
    voters: Vec<u64>,
    clients: Arc<Mutex<Clients>>,
    /// The hosts with a fault of their own, as opposed to one of their links.
    faulty: BTreeSet<u64>,
}

/// Runs one seed. Its duration is fixed.
pub fn run(seed: u64, _fault_millis: Millis, keep_events: bool) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    let parameters = Parameters {
        initial_members: pick(&mut rng, &[3, 3, 4, 5, 5]),
        settings: Settings { request_timeout: Duration::from_secs(pick(&mut rng, &[2, 5])), ..Settings::default() },
        settings_vary: false,
        store_lag_millis: 0,
        latency: pick(&mut rng, &[1, 5, 20]),
        jitter: 0,
        loss: 0,
        ..Parameters::for_races(&mut rng)
    };
    set_threshold_seed(None);
    users::HAS_USERS.set(false);
    let result = run_scenario(rng.u64(..), parameters.settings.clone(), keep_events, async |world| {
        bootstrap_cluster(&mut lock(world), &parameters);
        check_recovery(world, 1).await;
        let voters = Vec::from_iter(1..=parameters.initial_members);
        let mut scenario = Scenario { world, voters, clients: Arc::default(), faulty: BTreeSet::new() };
        scenario.start_clients();
        scenario.check_full_load(parameters.client_load).await;

        for _ in 0..rng.usize(1..=2) {
            scenario.inject(pick(&mut rng, &FAULTS), &mut rng);
        }
        run_for(world, STEADY_MILLIS + WINDOW_MILLIS).await;
        scenario.check_majority();
        scenario.check_failing_members().await;
        scenario.check_tolerance(&mut rng).await;

        locked(&scenario.clients).is_stopped = true;
        faults::repair(&mut lock(world), &parameters);
        check_recovery(world, 1).await;
        // A failed snapshot is retried only after a pause.
        run_for(world, WINDOW_MILLIS).await;
        scenario.check_no_problem("after the faults").await;
    });
    RunResult { command: "scripts/test simulation --gray", ..result }
}

impl Scenario<'_> {
    fn start_clients(&self) {
        for &id in &self.voters {
            let (world, clients) = (self.world.clone(), self.clients.clone());
            tokio::spawn(async move {
                while !locked(&clients).is_stopped {
                    let now = lock(&world).now();
                    let value = format!("{:VALUE_BYTES$}", format!("gray.{id}.{now}"));
                    let result = write(&world, 5_000_000 + id, id, format!("gray{id}").into(), value.into()).await;
                    let now = lock(&world).now();
                    match result {
                        Ok(()) => locked(&clients).last.entry(id).or_default().succeeded = now,
                        Err(_) => locked(&clients).last.entry(id).or_default().failed = now,
                    }
                    sleep(WRITE_PAUSE).await;
                }
            });
        }
    }

    /// Returns whether any write at a member has succeeded within the window, and whether any has
    /// failed.
    fn recent_writes(&self, id: u64) -> (bool, bool) {
        let since = lock(self.world).now() - WINDOW_MILLIS;
        let last = locked(&self.clients).last[&id];
        (last.succeeded > since, last.failed > since)
    }

    /// Returns the verdict of a member, unless it is down.
    async fn verdict(&self, id: u64) -> Option<Verdict> {
        let service = lock(self.world).service(id)?;
        let request = tokio::spawn(async move { service.verdict().await });
        run_while(self.world, 10, |_| !request.is_finished()).await;
        if request.is_finished() { request.await.expect("the request does not panic").ok() } else { None }
    }

    fn fail(&self, why: String) {
        lock(self.world).oracle.fail(why);
    }

    async fn check_full_load(&self, load: ClientLoad) {
        let until = lock(self.world).now() + FULL_LOAD_MILLIS;
        let load = ClientLoad { clients: 4, pause_millis: 200, burst: 100, ..load };
        clients::start(self.world, load, until);
        while lock(self.world).now() < until && !lock(self.world).oracle.has_failed() {
            self.check_no_problem("without faults").await;
            run_for(self.world, 200).await;
        }
    }

    async fn check_no_problem(&self, when: &str) {
        for &id in &self.voters {
            let verdict = self.verdict(id).await;
            let expected = (self.voters.len() - 1) / 2;
            if !verdict.as_ref().is_some_and(|it| it.problems.is_empty() && it.tolerated_failures == expected) {
                self.fail(format!("{when}, member {id} has the verdict {verdict:?}"));
            }
        }
    }

    /// Gives the leader a fault in half of the cases, and otherwise any member.
    fn inject(&mut self, fault: Fault, rng: &mut Rng) {
        let mut world = lock(self.world);
        let leader = self.voters.iter().copied().find(|id| world.leads(*id));
        let id = leader.filter(|_| rng.bool()).unwrap_or_else(|| pick(rng, &self.voters));
        let mut others = Vec::from_iter(self.voters.iter().copied().filter(|other| *other != id));
        let (is_inbound, is_outbound) = pick(rng, &[(true, false), (false, true), (true, true)]);
        world.note(format_args!("fault {fault:?}: host {id}"));
        match fault {
            Fault::Links(fault) => {
                rng.shuffle(&mut others);
                others.truncate(rng.usize(1..=others.len() + 1));
                let inbound = others.iter().filter(|_| is_inbound).map(|other| Link { from: *other, to: id });
                let outbound = others.iter().filter(|_| is_outbound).map(|other| Link { from: id, to: *other });
                let links = Vec::from_iter(inbound.chain(outbound));
                world.note(format_args!("{links:?} fail"));
                return world.net.faulty.extend(links.into_iter().map(|link| (link, fault)));
            }
            Fault::SlowLinks => {
                let link = SlowLink::new(pick(rng, &[1000, 10_000]));
                world.net.slow.extend(is_inbound.then(|| (id, link.clone())));
                world.net.slow_outbound.extend(is_outbound.then_some((id, link)));
            }
            Fault::FullDisk => world.host(id).limit_disk(0),
            Fault::HungDisk => drop(world.host(id).hung.send_replace(true)),
            Fault::SlowDns => {
                world.host(id).dns.delay_millis = 3000;
                return restart(&mut world, id);
            }
            Fault::WrongSecret => {
                world.host(id).has_wrong_secret = true;
                restart(&mut world, id);
            }
        }
        self.faulty.insert(id);
    }

    /// Whether the links between these members work in both directions.
    fn are_connected(&self, members: &[u64]) -> bool {
        let world = lock(self.world);
        members.iter().all(|one| members.iter().all(|other| !world.net.is_faulty(*one, *other)))
    }

    fn leader(&self) -> Option<u64> {
        self.voters.iter().copied().find(|id| lock(self.world).leads(*id))
    }

    /// Checks that, if there are healthy, connected majorities, all writes at one of them succeed.
    fn check_majority(&self) {
        let healthy = Vec::from_iter(self.voters.iter().copied().filter(|id| !self.faulty.contains(id)));
        let subsets = (0_u32..1 << healthy.len()).map(|subset| {
            Vec::from_iter(healthy.iter().enumerate().filter(|(at, _)| subset & 1 << at != 0).map(|(_, id)| *id))
        });
        let majorities =
            Vec::from_iter(subsets.filter(|ids| ids.len() > self.voters.len() / 2 && self.are_connected(ids)));
        // The members that accept writes may also include one whose fault does them no harm.
        let accepting = self.voters.iter().filter(|id| self.recent_writes(**id) == (true, false)).count();
        if majorities.is_empty() || accepting > self.voters.len() / 2 {
            return;
        }

        let is_slow = |id| lock(self.world).net.is_slow(id);
        let leader = self.leader();
        if leader.is_some_and(is_slow) || (leader.is_some() && self.voters.iter().any(|id| is_slow(*id))) {
            return count_exempt("exempt: a leader stays while the links that it needs advance slowly");
        }
        let last = &locked(&self.clients).last;
        self.fail(format!("{majorities:?} are healthy, but writes fail under leader {leader:?}: {last:?}"));
    }

    async fn check_failing_members(&self) {
        for &id in &self.voters {
            let verdict = self.verdict(id).await;
            let admits = |verdict: &Verdict| !verdict.accepts_writes_at(MemberId(id)) && !verdict.problems.is_empty();
            if self.recent_writes(id) == (false, true) && verdict.as_ref().is_some_and(|verdict| !admits(verdict)) {
                self.fail(format!("all writes at member {id} fail, but its verdict is {verdict:?}"));
            }
        }
    }

    fn faults_between_followers(&self) -> Vec<(Link, LinkFault)> {
        let leader = self.leader();
        let faults = lock(self.world).net.faulty.clone();
        faults.into_iter().filter(|(link, _)| Some(link.from) != leader && Some(link.to) != leader).collect()
    }

    /// Kills as many voters as the most confident verdict allows, and healthy ones first.
    async fn check_tolerance(&self, rng: &mut Rng) {
        let link_faults = self.faults_between_followers();
        // The transport closes streams whose keepalives are lost, but the simulated network has none.
        for (Link { from, to }, _) in link_faults.iter().filter(|(_, fault)| *fault == LinkFault::LosesAll) {
            lock(self.world).close_stalled(Link { from: *from, to: *to });
            lock(self.world).close_stalled(Link { from: *to, to: *from });
        }
        let mut tolerated = 0;
        for &id in &self.voters {
            tolerated = tolerated.max(self.verdict(id).await.map_or(0, |verdict| verdict.tolerated_failures));
        }
        if tolerated == 0 {
            return;
        }
        if link_faults.iter().any(|(_, fault)| *fault == LinkFault::LosesLarge) {
            return count_exempt("exempt: followers send each other no large packets, so their loss is unknown");
        }

        let mut victims = self.voters.clone();
        rng.shuffle(&mut victims);
        let has_faulty_link = |id: u64| link_faults.iter().any(|(link, _)| link.from == id || link.to == id);
        victims.sort_by_key(|id| (self.faulty.contains(id), has_faulty_link(*id)));
        let (victims, survivors) = victims.split_at(tolerated);
        victims.iter().for_each(|id| lock(self.world).kill(*id));
        run_for(self.world, STEADY_MILLIS).await;
        if !survivors.iter().any(|id| self.recent_writes(*id).0) {
            self.fail(format!(
                "a verdict has tolerated {tolerated} failures, but no write succeeds without {victims:?}"
            ));
        }
    }
}

fn restart(world: &mut World, id: u64) {
    // A process cannot start on a hung disk.
    if !*world.hosts[&id].hung.borrow() {
        world.kill(id);
        world.start(id);
    }
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_verdict_is_true_under_gray_faults() {
    // Seed 3 breaks a link between two followers.
    for seed in 0..4 {
        let result = run(seed, 0, true);
        assert!(result.failure.is_none(), "{}", result.report(seed, 0));
    }
}
