//! Slow disks, full disks and last resorts: the best voter leads, and leadership does not flap.

use std::time::Duration;

use raftkv_cluster::MemberId;
use raftkv_log::{ChangeFailure, ClusterChange, Conflict, LeaderPriority};
use tokio::time::sleep;

use super::{OBSERVATION, SYNC_MILLIS, Scenario};
use crate::startup::wait_for;
use crate::world::faults::pick;
use crate::world::network::LinkFault;
use crate::world::{Millis, World, lock};

/// A higher-priority voter takes over within this time.
const TRANSFERRED_MILLIS_MAX: Millis = 12_000;
/// A last resort hands over within this time.
const HANDED_OVER_MILLIS_MAX: Millis = 1600;
/// A last resort wins within this time if no other member can. It covers a restart and a
/// split vote.
const LATE_ELECTION_MILLIS_MAX: Millis = 6000;
/// The first backoff of a member.
const BACKOFF_MILLIS: Millis = 60_000;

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

    /// A last resort stays the leader while all disks are too slow for an election.
    pub async fn slow_down_before_transfer(&mut self) {
        let (_, followers) = self.restart_as_last_resorts().await;
        self.hosts.iter().for_each(|host| self.set_latency(*host, 900));
        sleep(Duration::from_secs(5)).await;
        self.restart_as_fit(followers[0]);
        self.expect_stable_leader().await;
        self.hosts.iter().for_each(|host| self.set_latency(*host, SYNC_MILLIS));
        self.wait_until_leading(followers[0]).await;
    }

    /// The disk of the only fit voter is slow whenever it leads. It gives up leadership, gets it
    /// back after one minute, gives it up again, and gets it back after two more.
    pub async fn slow_down_while_leading(&mut self) {
        let fit = self.elect_only_fit_voter().await;
        let before = lock(&self.world).oracle.elections();
        // The clients pause for most of the time, because their history would slow down the run.
        for (seconds, is_idle, expected) in
            [(20, false, 1), (40, true, 1), (30, false, 3), (95, true, 3), (40, false, 5)]
        {
            self.pause_clients(is_idle);
            for _ in 0..seconds {
                let is_leader = self.leader().await == fit;
                self.set_latency(fit, if is_leader { 200 } else { SYNC_MILLIS });
                sleep(Duration::from_secs(1)).await;
            }
            let changes = lock(&self.world).oracle.elections() - before;
            self.expect(changes == expected, &format!("the leader has changed {changes} times instead of {expected}"));
        }
    }

    /// The only fit voter leads again within seconds of a graceful restart, and an operator cannot
    /// transfer leadership to a last resort.
    pub async fn restart_only_fit_voter(&mut self) {
        let fit = self.elect_only_fit_voter().await;
        self.pause_clients(self.is_idle);
        for _ in 0..2 {
            self.restart_gracefully(fit).await;
            self.wait_until_leading(fit).await;
        }
        self.converge().await;

        let other = *self.hosts.iter().find(|host| **host != fit).expect("there are several hosts");
        let result = self.request_transfer(other).await;
        let is_refused = matches!(
            result,
            Err(ChangeFailure::Conflict(Conflict::LowerPriority { priority: LeaderPriority::LastResort, .. }))
        );
        self.expect(is_refused, &format!("the operator's transfer returns {result:?}"));
        self.expect_stable_leader().await;
    }

    /// The only fit voter takes over and stays the leader, although its link to a follower is
    /// faulty.
    pub async fn break_link_of_fit_voter(&mut self, fault: LinkFault) {
        let (leader, followers) = self.restart_as_last_resorts().await;
        let (fit, other) = (followers[0], followers[1]);
        self.pause_clients(self.is_idle);
        lock(&self.world).net.break_link(fit, other, fault);
        self.restart_as_fit(fit);
        self.wait_until_leading(fit).await;
        for _ in 0..3 {
            self.expect_stable_leader().await;
        }
        self.write(leader, "served").await;
        lock(&self.world).net.faulty.clear();
    }

    /// The only fit voter reaches only the leader, so it cannot win. That costs one election.
    pub async fn fail_transfer(&mut self) {
        let (leader, followers) = self.restart_as_last_resorts().await;
        let fit = followers[0];
        self.pause_clients(true);
        lock(&self.world).net.separate(fit, &followers[1..]);
        self.restart_as_fit(fit);
        let handle = lock(&self.world).process_mut(leader).handle.clone();
        let term = handle.leadership().term;
        self.begin(&[fit], &[]);
        self.reach("attempted", TRANSFERRED_MILLIS_MAX, |_| handle.leadership().term > term).await;

        // Only the old leader could repeat the transfer.
        self.leader().await;
        self.transfer_as_operator(leader).await;
        self.expect_stable_leader().await;
        lock(&self.world).net.cut.clear();
        self.begin(&[fit], &[]);
        let millis_max = BACKOFF_MILLIS + TRANSFERRED_MILLIS_MAX;
        self.reach("repeated", millis_max, |world| world.leader() == Some(fit)).await;
    }

    /// The only fit voter crashes twice as the leader. It leads again after one minute, and then
    /// after two.
    pub async fn crash_fit_leader(&mut self) {
        let fit = self.elect_only_fit_voter().await;
        self.pause_clients(true);
        for backoff_millis in [BACKOFF_MILLIS, 2 * BACKOFF_MILLIS] {
            lock(&self.world).keep_stopped(fit);
            let crashed_at = lock(&self.world).now();
            self.leader().await;
            self.restart(&[fit]);
            while lock(&self.world).now() < crashed_at + backoff_millis {
                self.expect(self.leader().await != fit, "the failed member leads again too early");
                sleep(Duration::from_secs(1)).await;
            }
            self.wait_until_leading(fit).await;
        }
    }

    /// A last resort wins each election in which no other member can, and hands over promptly each
    /// time. A cluster of only last resorts elects a leader, too.
    pub async fn elect_last_resort(&mut self) {
        let last_resort = self.hosts[0];
        lock(&self.world).host(last_resort).settings.is_last_resort = true;
        self.restart_gracefully(last_resort).await;
        self.converge().await;
        for _ in 0..6 {
            // Without writes, no other member has a newer log at the election.
            self.pause_clients(true);
            self.expect_stable_leader().await;
            let leader = self.leader().await;
            let followers = self.hosts_except(leader);
            lock(&self.world).message_rules.holds_pre_votes = true;
            lock(&self.world).net.separate(leader, &followers);
            wait_for(&self.world, "the leader steps down", |world| world.leader().is_none()).await;
            lock(&self.world).net.cut.clear();
            let deadline = lock(&self.world).now() + LATE_ELECTION_MILLIS_MAX;
            while lock(&self.world).leader() != Some(last_resort) {
                let is_in_time = lock(&self.world).now() < deadline;
                self.expect(is_in_time, "the last resort does not win");
                lock(&self.world).release_pre_votes(&[last_resort]);
                sleep(Duration::from_millis(20)).await;
            }
            lock(&self.world).message_rules.holds_pre_votes = false;
            self.pause_clients(self.is_idle);
            self.begin(&[last_resort], &[]);
            let has_moved = |world: &World| world.leader().is_some_and(|leader| leader != last_resort);
            self.reach("handed over", HANDED_OVER_MILLIS_MAX, has_moved).await;
        }

        self.restart_as_last_resorts().await;
        self.expect_stable_leader().await;
    }

    /// Makes `host` the leader.
    pub async fn transfer_as_operator(&mut self, host: u64) {
        let result = self.request_transfer(host).await;
        self.expect(result.is_ok(), &format!("the operator's transfer returns {result:?}"));
    }

    /// Requests a transfer through a random member that knows the leader.
    async fn request_transfer(&mut self, host: u64) -> Result<MemberId, ChangeFailure> {
        let leader = self.leader().await;
        let mut connected = self.hosts.clone();
        connected.retain(|other| lock(&self.world).net.reaches(*other, leader));
        let through = pick(&mut self.rng, &connected);
        let handle = lock(&self.world).process_mut(through).handle.clone();
        let member = lock(&self.world).process_mut(host).member;
        handle.reconfigure(ClusterChange::Lead(MemberId(member))).await
    }

    /// Restarts all hosts as last resorts. Returns the leader and the followers.
    async fn restart_as_last_resorts(&mut self) -> (u64, Vec<u64>) {
        self.hosts.iter().for_each(|host| lock(&self.world).host(*host).settings.is_last_resort = true);
        self.restart(&self.hosts);
        self.begin(&[], &[]);
        self.reach("elected", LATE_ELECTION_MILLIS_MAX, |world| world.leader().is_some()).await;
        self.converge().await;
        let leader = self.leader().await;
        (leader, self.hosts_except(leader))
    }

    fn restart_as_fit(&self, host: u64) {
        lock(&self.world).host(host).settings.is_last_resort = false;
        self.restart(&[host]);
    }

    /// Makes all hosts but one last resorts, and returns that one once it leads.
    async fn elect_only_fit_voter(&mut self) -> u64 {
        let (_, followers) = self.restart_as_last_resorts().await;
        self.restart_as_fit(followers[0]);
        self.wait_until_leading(followers[0]).await;
        followers[0]
    }

    fn hosts_except(&self, host: u64) -> Vec<u64> {
        self.hosts.iter().copied().filter(|other| *other != host).collect()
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
        self.reach("led by the fit voter", TRANSFERRED_MILLIS_MAX, |world| world.leader() == Some(host)).await;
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
