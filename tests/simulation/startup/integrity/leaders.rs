//! Slow disks, full disks and priorities: the best member leads, and leadership does not flap.

use std::time::Duration;

use raftkv_log::Change;
use tokio::time::sleep;

use super::{OBSERVATION, SYNC_MILLIS, Scenario};
use crate::startup::wait_for;
use crate::world::faults::pick;
use crate::world::network::LinkFault;
use crate::world::{Millis, World, lock};

/// A better member takes over within this time.
const TRANSFERRED_MILLIS_MAX: Millis = 12_000;
/// A leader with priority 0 hands over within this time.
const HANDED_OVER_MILLIS_MAX: Millis = 1600;
/// A member with priority 0 wins within this time if no other member can. It covers a restart and a
/// split vote.
const LATE_ELECTION_MILLIS_MAX: Millis = 6000;
/// A member that has failed as the leader is passed over for this time.
const FAILED_MILLIS: Millis = 600_000;

impl Scenario {
    pub async fn slow_down_leader(&mut self) {
        let slow = self.leader().await;
        let millis = self.rng.u64(100..400);
        self.set_latency(slow, millis);
        self.begin(&[slow], &[]);
        let has_moved = |world: &World| world.leader().is_some_and(|leader| leader != slow);
        self.reach("repaired", TRANSFERRED_MILLIS_MAX, has_moved).await;
        self.expect_stable_leader().await;
    }

    /// The leader's disk fills up. Another member takes over, so the cluster still accepts writes.
    pub async fn fill_disk_of_leader(&mut self) {
        let full = self.leader().await;
        let follower = *self.hosts.iter().find(|host| **host != full).expect("there are several hosts");
        lock(&self.world).host(full).limit_disk(0);
        self.begin(&[full], &[]);
        let fill = async {
            for number in 0.. {
                self.write(follower, &format!("{number:.<500}")).await;
            }
        };
        let has_moved = |world: &World| world.leader().is_some_and(|leader| leader != full);
        tokio::select! {
            biased;
            () = self.reach("handed over", TRANSFERRED_MILLIS_MAX, has_moved) => {}
            () = fill => {}
        }
        self.write(follower, "served").await;
        self.expect_stable_leader().await;
        lock(&self.world).host(full).disk.set_capacity(None);
    }

    /// The leader stays while all disks slow down together, and while they recover.
    pub async fn slow_down_all(&mut self) {
        for millis in [self.rng.u64(100..400), SYNC_MILLIS] {
            self.hosts.iter().for_each(|host| self.set_latency(*host, millis));
            self.expect_stable_leader().await;
        }
    }

    /// A higher priority waits while all disks are too slow for an election.
    pub async fn slow_down_before_transfer(&mut self) {
        let leader = self.leader().await;
        let preferred = *self.hosts.iter().find(|host| **host != leader).expect("there are several hosts");
        self.hosts.iter().for_each(|host| self.set_latency(*host, 900));
        sleep(Duration::from_secs(5)).await;
        lock(&self.world).host(preferred).settings.leader_priority = 2;
        self.restart(&[preferred]);
        self.expect_stable_leader().await;
        self.hosts.iter().for_each(|host| self.set_latency(*host, SYNC_MILLIS));
        self.wait_until_leading(preferred).await;
    }

    /// The preferred member's disk is slow whenever it leads. It gives up leadership, gets it back
    /// after ten minutes, and gives it up again.
    pub async fn slow_down_while_leading(&mut self) {
        let preferred = self.hosts[0];
        self.prefer(preferred).await;
        let before = lock(&self.world).oracle.elections();
        // The clients pause for most of the time, because their history would slow down the run.
        for (seconds, is_idle, expected) in [(30, false, 1), (FAILED_MILLIS / 1000 - 30, true, 1), (50, false, 3)] {
            self.pause_clients(is_idle);
            for _ in 0..seconds {
                let is_leader = self.leader().await == preferred;
                self.set_latency(preferred, if is_leader { 200 } else { SYNC_MILLIS });
                sleep(Duration::from_secs(1)).await;
            }
            let changes = lock(&self.world).oracle.elections() - before;
            self.expect(changes == expected, &format!("the leader has changed {changes} times instead of {expected}"));
        }
    }

    /// The member with the highest priority leads, also after a graceful restart. An operator's
    /// transfer overrules it until the next election.
    pub async fn vary_priorities(&mut self) {
        let (preferred, other) = (self.hosts[0], self.hosts[1]);
        for host in &self.hosts {
            lock(&self.world).host(*host).settings.leader_priority = self.rng.u8(0..3);
        }
        self.pause_clients(self.is_idle);
        self.restart(&self.hosts);
        self.prefer(preferred).await;
        self.prefer(preferred).await;
        self.expect_stable_leader().await;
        self.transfer_as_operator(other).await;
        self.expect_stable_leader().await;
        self.expect(self.leader().await == other, "the operator's transfer does not hold");
        self.restart(&[other]);
        self.wait_until_leading(preferred).await;
    }

    /// The preferred member leads only after its link to another follower is repaired.
    pub async fn break_link_of_preferred(&mut self, fault: LinkFault) {
        let leader = self.leader().await;
        let followers = Vec::from_iter(self.hosts.iter().copied().filter(|host| *host != leader));
        let (preferred, other) = (followers[0], followers[1]);
        self.pause_clients(self.is_idle);
        lock(&self.world).net.break_link(preferred, other, fault);
        lock(&self.world).host(preferred).settings.leader_priority = 2;
        self.restart(&[preferred]);
        for _ in 0..3 {
            self.expect_stable_leader().await;
        }
        self.write(other, "served").await;
        lock(&self.world).net.faulty.clear();
        self.wait_until_leading(preferred).await;
    }

    /// The preferred member crashes as the leader, and leads again after ten minutes.
    pub async fn crash_preferred_leader(&mut self) {
        let preferred = self.hosts[0];
        self.prefer(preferred).await;
        self.pause_clients(true);
        lock(&self.world).keep_stopped(preferred);
        let crashed_at = lock(&self.world).now();
        self.leader().await;
        self.restart(&[preferred]);
        while lock(&self.world).now() < crashed_at + FAILED_MILLIS {
            self.expect(self.leader().await != preferred, "the failed member leads again too early");
            sleep(Duration::from_secs(1)).await;
        }
        self.wait_until_leading(preferred).await;
    }

    /// A member with priority 0 wins each election in which no other member can, and hands over
    /// promptly each time. A cluster in which all have priority 0 elects a leader, too.
    pub async fn elect_priority_zero(&mut self) {
        let (zero, others) = (self.hosts[0], self.hosts[1..].to_vec());
        lock(&self.world).host(zero).settings.leader_priority = 0;
        self.restart_gracefully(zero).await;
        self.converge().await;
        self.pause_clients(self.is_idle);
        for _ in 0..6 {
            // The member leads before the election, so that no other one has a newer log or fails.
            self.transfer_as_operator(zero).await;
            lock(&self.world).message_rules.holds_pre_votes = true;
            lock(&self.world).net.separate(zero, &others);
            wait_for(&self.world, "the leader steps down", |world| world.leader().is_none()).await;
            lock(&self.world).net.cut.clear();
            let deadline = lock(&self.world).now() + LATE_ELECTION_MILLIS_MAX;
            while lock(&self.world).leader() != Some(zero) {
                let is_in_time = lock(&self.world).now() < deadline;
                self.expect(is_in_time, "the member with priority 0 does not win");
                lock(&self.world).release_pre_votes(&[zero]);
                sleep(Duration::from_millis(20)).await;
            }
            lock(&self.world).message_rules.holds_pre_votes = false;
            self.begin(&[zero], &[]);
            let has_moved = |world: &World| world.leader().is_some_and(|leader| leader != zero);
            self.reach("handed over", HANDED_OVER_MILLIS_MAX, has_moved).await;
            sleep(Duration::from_millis(200)).await;
        }

        others.iter().for_each(|host| lock(&self.world).host(*host).settings.leader_priority = 0);
        self.restart(&self.hosts);
        self.begin(&[], &[]);
        self.reach("elected", LATE_ELECTION_MILLIS_MAX, |world| world.leader().is_some()).await;
        self.expect_stable_leader().await;
    }

    /// Requests a transfer through a random member.
    pub async fn transfer_as_operator(&mut self, host: u64) {
        let through = pick(&mut self.rng, &self.hosts);
        let handle = lock(&self.world).process_mut(through).handle.clone();
        let member = lock(&self.world).process_mut(host).member;
        let result = handle.reconfigure(Change::Lead(member)).await;
        self.expect(result.is_ok(), &format!("the operator's transfer returns {result:?}"));
    }

    /// Restarts a host with the highest priority, and waits until it leads.
    async fn prefer(&mut self, host: u64) {
        lock(&self.world).host(host).settings.leader_priority = 3;
        self.restart_gracefully(host).await;
        self.wait_until_leading(host).await;
    }

    /// Returns when the old process has ended.
    async fn restart_gracefully(&self, host: u64) {
        if lock(&self.world).hosts[&host].process.is_none() {
            return self.restart(&[host]);
        }
        lock(&self.world).stop(host);
        while lock(&self.world).hosts[&host].process.is_some() {
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn wait_until_leading(&mut self, host: u64) {
        self.begin(&[host], &[]);
        self.reach("led by the preferred member", TRANSFERRED_MILLIS_MAX, |world| world.leader() == Some(host)).await;
        // The oracle learns of a leader from its messages.
        sleep(Duration::from_millis(200)).await;
    }

    async fn expect_stable_leader(&self) {
        let leader = self.leader().await;
        let handle = lock(&self.world).process_mut(leader).handle.clone();
        let before = handle.leadership();
        sleep(OBSERVATION).await;
        self.expect(handle.leadership() == before, &format!("host {leader} has given up leadership"));
    }

    fn set_latency(&self, host: u64, millis: Millis) {
        let mut world = lock(&self.world);
        world.host(host).sync_millis_min = millis * 3 / 4;
        world.host(host).sync_millis = millis;
    }
}
