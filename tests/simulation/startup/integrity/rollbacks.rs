//! A majority returns to earlier states of its disks, as after a restore of VM snapshots.
//!
//! The log then has two branches. The oracle does not see the *lost* one, which only the minority
//! keeps.

use std::time::Duration;

use raftkv_log::status::FindingKind;
use raftkv_store::{Consistency, Store};
use tokio::time::sleep;

use super::{COMPARED_MILLIS_MAX, Fault, OBSERVATION, Scenario};
use crate::startup::{Defect, wait_for};
use crate::workloads::users::caller;
use crate::world::{Millis, Shared, World, lock, sleep_random};

const LOST_KEY: &str = "lost";
const KEPT_KEY: &str = "kept";
/// Members compare their logs once they have a leader. Restarts and a split vote take this long.
const ELECTION_MILLIS_MAX: Millis = 4000;
/// The others verify themselves within this time after a finding.
const VERDICT_MILLIS_MAX: Millis = 2000;

impl Scenario {
    /// The minority serves no client, stops, and keeps its data. The majority keeps its later writes.
    pub async fn roll_back(&mut self) {
        let (minority, majority) = self.fork_log().await;
        let mut detected_millis_max = COMPARED_MILLIS_MAX;
        let has_election = matches!(self.fault, Fault::RollbackWithElection | Fault::OldRollback(3));
        if has_election {
            self.restart(&majority);
        }
        // The higher term of an old leader can depose the new one.
        if has_election || minority.iter().any(|host| lock(&self.world).leads(*host)) {
            detected_millis_max += ELECTION_MILLIS_MAX;
        }
        self.allow_exit(&minority);
        self.reconnect(&minority);
        // Until the majority has a leader, it may be unable to confirm its own log, and reports the
        // difference, too. It must not stop.
        let reporters = if has_election { self.hosts.clone() } else { minority.clone() };
        self.begin(&reporters, &[FindingKind::Log]);
        // A member that is already running, or finds no leader, serves stale reads at first.
        let stale_millis = if self.fault == Fault::Rollback { 0 } else { detected_millis_max };
        for host in &minority {
            tokio::spawn(expect_no_service(self.world.clone(), *host, self.injected_at + stale_millis, !self.is_idle));
        }
        self.detect(&minority, detected_millis_max).await;
        self.stop(&minority, detected_millis_max + VERDICT_MILLIS_MAX).await;
        for host in majority {
            let is_kept = serves(&self.world, host, KEPT_KEY, Consistency::Linearizable).await;
            self.expect(is_kept, &format!("host {host} does not serve the writes since the rollback"));
        }
    }

    /// No member stops while neither log has a quorum, and clients see at most one of them.
    pub async fn roll_back_without_quorum(&mut self) {
        let (minority, majority) = self.fork_log().await;
        let (present, absent) = majority.split_at(self.hosts.len() / 2);
        absent.iter().for_each(|host| lock(&self.world).keep_stopped(*host));
        self.reconnect(&minority);
        self.begin(&self.hosts.clone(), &[FindingKind::Log]);
        self.detect(&minority, ELECTION_MILLIS_MAX + COMPARED_MILLIS_MAX).await;
        sleep(OBSERVATION).await;
        for consistency in [Consistency::Linearizable, Consistency::Stale] {
            let served = tokio::join!(
                biased;
                serves(&self.world, minority[0], LOST_KEY, consistency),
                serves(&self.world, present[0], KEPT_KEY, consistency),
            );
            self.expect(served != (true, true), &format!("both logs serve {consistency:?} reads"));
        }

        self.allow_exit(&minority);
        self.reconnect(absent);
        self.begin(&minority, &[]);
        self.stop(&minority, ELECTION_MILLIS_MAX + COMPARED_MILLIS_MAX + VERDICT_MILLIS_MAX).await;
    }

    /// Gives a minority and the majority different committed entries, and returns both groups.
    async fn fork_log(&mut self) -> (Vec<u64>, Vec<u64>) {
        let mut minority = self.hosts.clone();
        let majority = minority.split_off(self.rng.usize(1..=(self.hosts.len() - 1) / 2));
        self.hide_from_oracle().await;
        let disks = Vec::from_iter(majority.iter().map(|host| lock(&self.world).hosts[host].disk.fork()));
        // After one election, both branches use the same term. After more, the lost one can win.
        let elections = if let Fault::OldRollback(elections) = self.fault { elections } else { self.rng.u32(0..=3) };
        for _ in 0..elections {
            self.restart(&self.hosts);
            self.write_unchecked(minority[0], "election").await;
        }
        if self.fault == Fault::RollbackUnderLeader {
            for host in &self.hosts {
                self.write_unchecked(*host, "filler").await;
            }
            self.transfer_as_operator(minority[0]).await;
        }
        self.write_unchecked(minority[0], LOST_KEY).await;
        for _ in 0..self.rng.u32(2..20) {
            self.write_unchecked(minority[0], "filler").await;
        }
        // Each commit index reaches the disk with the next append.
        for host in minority.iter().chain(&minority) {
            self.write_unchecked(*host, "filler").await;
        }
        for host in &minority {
            match self.fault {
                Fault::RollbackBehindPartition => lock(&self.world).net.separate(*host, &majority),
                // A paused leader does not step down, and remembers what the others have acknowledged.
                Fault::RollbackUnderLeader => {
                    lock(&self.world).net.separate(*host, &majority);
                    lock(&self.world).freeze(*host);
                }
                _ => lock(&self.world).keep_stopped(*host),
            }
        }
        for (host, disk) in majority.iter().zip(disks) {
            let mut world = lock(&self.world);
            world.roll_back(*host, disk, Defect::RolledBack);
            world.host(*host).directory.defect = None;
        }
        self.pause_clients(self.is_idle);
        let is_far_ahead = matches!(self.fault, Fault::OldRollback(0 | 1));
        if is_far_ahead {
            // The leader keeps more entries for a member that has been silent only briefly.
            sleep(Duration::from_secs(15)).await;
        }
        for _ in 0..if is_far_ahead { 30 } else { self.rng.u32(1..8) } {
            for host in &majority {
                self.write(*host, KEPT_KEY).await;
            }
        }
        sleep_random(&self.world, 200..2000).await;
        (minority, majority)
    }

    async fn hide_from_oracle(&self) {
        self.pause_clients(true);
        sleep(Duration::from_secs(1)).await;
        wait_for(&self.world, "all writes have ended", |world| world.open.is_empty()).await;
        self.hosts.iter().for_each(|host| lock(&self.world).set_defect(*host, Defect::Diverged));
    }

    fn reconnect(&self, hosts: &[u64]) {
        let mut world = lock(&self.world);
        world.net.cut.clear();
        for host in hosts {
            world.host(*host).state = crate::world::host::State::Healthy;
            world.start(*host);
            world.thaw(*host);
        }
    }

    /// Waits until the hosts have stopped, and checks that restarts leave their data alone. The
    /// operator then moves it aside.
    async fn stop(&self, hosts: &[u64], millis_max: Millis) {
        let have_stopped = |world: &World| hosts.iter().all(|host| world.hosts[host].directory.is_unsafe);
        self.reach("stopped", millis_max, have_stopped).await;
        sleep(Duration::from_secs(2)).await;
        for host in hosts {
            let salvaged = lock(&self.world).data_dir(*host).salvage::<Store>().expect("the files are readable");
            let has = |key: &str| salvaged.state.expect_loaded().get(key.as_bytes()).is_some();
            self.expect(has(LOST_KEY), &format!("host {host} has lost its data"));
            self.expect(!has(KEPT_KEY), &format!("host {host} has entries of both logs"));
            lock(&self.world).move_aside(*host);
        }
    }

    async fn write_unchecked(&self, host: u64, key: &str) {
        while !accepts(&self.world, host, key).await {
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Sends requests to a diverged host until it has stopped. None may see its log.
async fn expect_no_service(world: Shared, host: u64, stale_until: Millis, writes: bool) {
    while !lock(&world).hosts[&host].directory.is_unsafe {
        for consistency in [Consistency::Linearizable, Consistency::Stale] {
            let world = world.clone();
            tokio::spawn(async move {
                let is_served = serves(&world, host, LOST_KEY, consistency).await;
                let is_exempt = consistency == Consistency::Stale && lock(&world).now() < stale_until;
                if is_served && !is_exempt {
                    lock(&world).oracle.fail(format!("diverged host {host} serves a {consistency:?} read"));
                }
            });
        }
        let writer = world.clone();
        tokio::spawn(async move {
            // The leader may still apply a forwarded write.
            lock(&writer).oracle.sent_write(&"diverged".into());
            if writes && accepts(&writer, host, "diverged").await {
                lock(&writer).oracle.fail(format!("diverged host {host} acknowledges a write"));
            }
        });
        sleep_random(&world, 1..200).await;
    }
}

/// Whether the host responds to a read with a value.
async fn serves(world: &Shared, host: u64, key: &str, consistency: Consistency) -> bool {
    let Some(service) = lock(world).service(host) else { return false };
    service.session(&caller()).get(key.as_bytes(), None, consistency).await.is_ok_and(|read| read.value.is_some())
}

/// Whether the host acknowledges a write, whose value is its key.
async fn accepts(world: &Shared, host: u64, key: &str) -> bool {
    let Some(service) = lock(world).service(host) else { return false };
    service.session(&caller()).put(key.as_bytes(), key.as_bytes()).await.is_ok()
}
