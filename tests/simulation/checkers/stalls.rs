//! Checks the liveness of a quiet cluster, where a checker's own request could cure a fault.
//!
//! The checker looks for *stalls* in the healthy majority, and sends nothing while there is one. A
//! stall begins when a member could first notice it. For example, the hung disk of an idle leader
//! becomes a stall with the first write that waits for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::MemberId;
use raftkv_store::Consistency;
use tokio::time::sleep;

use crate::checkers::progress::{ELECTION_MILLIS_MAX, Majority, demand_write, update_majority};
use crate::reached::Counts;
use crate::workloads::clients::read;
use crate::world::{Millis, Shared, World, faults, lock, run_for};

/// The time for recovery. At worst, a leader waits for one request timeout to call its disk hung,
/// and for another one to call its commits overdue. An election follows.
const STALL_MILLIS_MAX: Millis = 15_000;
const CHECK_MILLIS: Millis = 500;

const BLOCKED_LEADER: &str = "quiet: the leader's log takes no writes";
const REQUESTS: &str = "quiet: a read and a write after the time for recovery";

/// Returns the situations that a batch of quiet seeds must reach.
pub fn required() -> Counts {
    Counts::from([(BLOCKED_LEADER, 0), (REQUESTS, 0)])
}

/// Runs the world until `until`. A majority without stalls must also serve a read and a write, once
/// per time for recovery.
pub async fn watch_until(world: &Shared, until: Millis) {
    let mut stalls = Stalls::default();
    let mut silent_since = 0;
    while lock(world).now() < until && !lock(world).oracle.has_failed() {
        run_for(world, CHECK_MILLIS).await;
        let mut world = lock(world);
        stalls.check(&mut world);
        if let Some(majority) = world.majority.clone()
            && stalls.since.is_empty()
            && world.now() >= silent_since.max(majority.since) + STALL_MILLIS_MAX
        {
            silent_since = world.now();
            tokio::spawn(demand_read_and_write(world.shared(), majority));
        }
    }
}

/// Runs the world after the faults, until no healthy member has a stall.
pub async fn check_all_end(world: &Shared) {
    let mut stalls = Stalls { committed: lock(world).oracle.last(), ..Stalls::default() };
    // The next majority includes the repaired members.
    lock(world).majority = None;
    loop {
        run_for(world, CHECK_MILLIS).await;
        let mut world = lock(world);
        // A process that was frozen during its shutdown exits only now.
        faults::expected(&world).into_iter().for_each(|id| world.start(id));
        stalls.check(&mut world);
        if stalls.since.is_empty() || world.oracle.has_failed() {
            return;
        }
    }
}

#[derive(Default)]
struct Stalls {
    /// The description of each current stall, and when it began.
    since: BTreeMap<String, Millis>,
    /// The last committed entry at the previous check.
    committed: u64,
}

impl Stalls {
    /// Fails the run if a stall has outlasted the time for recovery.
    fn check(&mut self, world: &mut World) {
        update_majority(world);
        let current = self.find(world);
        self.committed = world.oracle.last();
        self.since.retain(|stall, _| current.contains(stall));
        let healthy_since = world.majority.as_ref().map_or(0, |majority| majority.since);
        for stall in current {
            let since = *self.since.entry(stall.clone()).or_insert(world.now());
            let millis = world.now() - since.max(healthy_since);
            world.oracle.expect(millis <= STALL_MILLIS_MAX, || format!("no recovery within {millis} ms: {stall}"));
        }
    }

    fn find(&self, world: &World) -> BTreeSet<String> {
        let mut stalls = BTreeSet::new();
        if world.are_faults_over {
            stalls.extend(faults::check_members(world).err());
            for id in faults::expected(world) {
                if world.hosts[&id].process.as_ref().is_some_and(|process| process.stopping) {
                    stalls.insert(format!("member {id} does not finish its shutdown"));
                }
            }
        }
        let healthy = world.majority.iter().flat_map(|majority| majority.processes.keys());
        for id in healthy.filter(|id| world.oracle.voters().contains(id)) {
            let process = world.hosts[id].process.as_ref().expect("a healthy member is running");
            let leader = MemberId::or_zero(process.service.leadership().leader);
            if leader == 0 || !world.leads(leader) {
                stalls.insert(format!("member {id} has no leader"));
            } else if is_log_blocked(world, leader) {
                count_reached(BLOCKED_LEADER);
                stalls.insert(format!("member {leader} leads, but its log takes no writes"));
            }
            let applied = process.view.state().summary().applied;
            if applied < self.committed {
                stalls.insert(format!("member {id} does not apply the entries after {applied}"));
            }
        }
        stalls
    }
}

/// Whether a running member has run into its hung or full disk.
fn is_log_blocked(world: &World, id: u64) -> bool {
    let host = &world.hosts[&id];
    let process = host.process.as_ref().expect("the member is running");
    *host.hung.borrow() && process.is_writing || process.metrics.wal_disk_full.get() == 1
}

/// The read comes first, because it must not depend on a new entry.
async fn demand_read_and_write(world: Shared, majority: Majority) {
    let id = *lock(&world).rng.choice(majority.processes.keys()).expect("a majority has a member");
    let began = lock(&world).now();
    loop {
        let outcome = read(&world, 3_000_000 + began, id, b"key0".to_vec(), Consistency::Linearizable).await;
        {
            let mut world = lock(&world);
            update_majority(&mut world);
            if world.majority.as_ref() != Some(&majority) {
                return;
            }
            let took = world.now() - began;
            if took > ELECTION_MILLIS_MAX {
                return world.oracle.fail(format!("a read at the healthy member {id} takes {took} ms: {outcome:?}"));
            }
            if outcome.is_ok() {
                count_reached(REQUESTS);
                return demand_write(&mut world, majority);
            }
        }
        sleep(Duration::from_millis(CHECK_MILLIS)).await;
    }
}
