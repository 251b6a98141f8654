//! Checks that a single fault of up to half the request timeout only delays requests.

use std::time::Duration;

use futures_util::future::{join, join_all};
use raftkv_store::testing::caller;
use raftkv_store::{Consistency, Error, Rejection};
use tokio::time::sleep;

use crate::disk_stalls::{leader, open_lease, put, renew, set_hung};
use crate::latency::round_trips::{check_cluster, service};
use crate::world::{Millis, Shared, lock};

/// Each member gets each kind of request at this interval, however slow the responses are.
const INTERVAL_MILLIS: Millis = 130;
/// The requests begin this long before the fault, and end this long after it.
const MARGIN_MILLIS: Millis = 500;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    StalledDisk,
    /// The disks of all members stall.
    StalledDisks,
    Pause,
    Partition,
    Crash,
}

const FAULTS: [Fault; 5] = [Fault::StalledDisk, Fault::StalledDisks, Fault::Pause, Fault::Partition, Fault::Crash];

impl Fault {
    fn begin(self, world: &Shared, victim: u64, members: &[u64]) {
        match self {
            Fault::StalledDisk => set_hung(world, victim, true),
            Fault::StalledDisks => members.iter().for_each(|id| set_hung(world, *id, true)),
            Fault::Pause => lock(world).freeze(victim),
            Fault::Partition => lock(world).net.separate(victim, members),
            Fault::Crash => lock(world).kill(victim),
        }
    }

    fn end(self, world: &Shared, victim: u64, members: &[u64]) {
        match self {
            Fault::StalledDisk | Fault::StalledDisks => members.iter().for_each(|id| set_hung(world, *id, false)),
            Fault::Pause => lock(world).thaw(victim),
            Fault::Partition => lock(world).net.cut.clear(),
            Fault::Crash => lock(world).start(victim),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Request {
    Write,
    Read,
    Renewal,
}

impl Request {
    async fn send(self, world: &Shared, at: u64, lease: u64) -> Result<(), Error> {
        match self {
            Request::Write => put(world, at).await,
            Request::Read => {
                service(world, at).session(&caller()).get(b"k", None, Consistency::Linearizable).await?;
                Ok(())
            }
            Request::Renewal => renew(world, at, lease).await.map(drop),
        }
    }
}

/// Gives one member a fault while all members have clients, and returns the failed requests.
async fn failures(world: &Shared, fault: Fault, hits_leader: bool, fault_millis: Millis) -> Vec<String> {
    let members = lock(world).running();
    let leader = leader(world);
    let victim = if hits_leader { leader } else { leader % members.len() as u64 + 1 };
    let lease = open_lease(world, leader).await;

    let send = async |request: Request, at: u64, millis: Millis| {
        sleep(Duration::from_millis(millis)).await;
        let error = request.send(world, at, lease).await.err()?;
        // The first renewal after the handover needs the log, so its client must try another
        // member.
        let must_move = (fault, request, at) == (Fault::StalledDisk, Request::Renewal, leader)
            && error == Error::NotApplied(Rejection::DiskHung);
        let failure = format!("{request:?} at member {at}, sent at {millis} ms: {error:?}");
        (!must_move).then(|| format!("{fault:?} of member {victim} for {fault_millis} ms, leader {leader}: {failure}"))
    };
    let mut requests = Vec::new();
    for millis in (0..fault_millis + 2 * MARGIN_MILLIS).step_by(INTERVAL_MILLIS as usize) {
        for &at in members.iter().filter(|id| fault != Fault::Crash || **id != victim) {
            requests.extend([Request::Write, Request::Read, Request::Renewal].map(|request| send(request, at, millis)));
        }
    }

    let inject = async {
        sleep(Duration::from_millis(MARGIN_MILLIS)).await;
        fault.begin(world, victim, &members);
        sleep(Duration::from_millis(fault_millis)).await;
        fault.end(world, victim, &members);
    };
    let (failures, ()) = join(join_all(requests), inject).await;
    failures.into_iter().flatten().collect()
}

async fn check_faults(members: u64, fault_millis: Millis) {
    for fault in FAULTS {
        for hits_leader in [true, false] {
            check_cluster(members, async |world| failures(world, fault, hits_leader, fault_millis).await).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn short_fault_fails_no_request() {
    check_faults(3, 2500).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_short_fault_fails_no_request() {
    for fault_millis in (100..=2500).step_by(400) {
        check_faults(3, fault_millis).await;
        check_faults(5, fault_millis).await;
    }
}
