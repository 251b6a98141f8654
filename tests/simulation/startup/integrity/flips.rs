//! Faults in the values, the files and the snapshot transfers of running members.

use std::path::Path;
use std::time::Duration;

use raftkv_log::status::FindingKind;
use raftkv_wal::disk::MovedDir;
use tokio::time::sleep;

use super::{COMPARED_MILLIS_MAX, Fault, OBSERVATION, Scenario, VERIFIED_MILLIS_MAX};
use crate::startup::{Defect, wait_until_all_serve};
use crate::world::corruption::{IDENTITY, flip_needed_bit, needed_files};
use crate::world::{Millis, World, lock, sleep_random};

const KEY: &str = "flipped";
/// The time from a fault to its repair, which may need two restarts and a join.
const REPAIRED_MILLIS_MAX: Millis = VERIFIED_MILLIS_MAX + 10_000;
/// A returning member gets its first snapshot within this time.
const TRANSFER_MILLIS_MAX: Millis = 3000;

impl Scenario {
    /// A restart repairs one member. If a snapshot has stored its other state, the member heals.
    pub async fn flip_once(&mut self) {
        self.prepare_key().await;
        let has_healed = self.flip_and_repair().await;
        self.expect(!has_healed || self.fault == Fault::State, "the member heals after its first fault");
    }

    /// A member heals only if its fault returns soon after the restart.
    pub async fn flip_twice(&mut self) {
        self.flip_once().await;
        let is_soon = self.rng.u32(0..4) > 0;
        sleep(Duration::from_millis(if is_soon { 500 } else { 3 * VERIFIED_MILLIS_MAX })).await;
        let has_healed = self.flip_and_repair().await;
        self.expect(has_healed == is_soon, &format!("returned soon: {is_soon}, but healed: {has_healed}"));
    }

    /// The sound members are no quorum, so all keep serving until an operator restarts them.
    pub async fn flip_without_quorum(&mut self, count: usize) {
        let hosts = self.hosts[..count].to_vec();
        self.prepare_key().await;
        self.flip_and_detect(&hosts).await;
        sleep(OBSERVATION).await;
        let leader = self.leader().await;
        self.expect(count == self.hosts.len() || !hosts.contains(&leader), "the sound member does not lead");
        self.pause_clients(false);
        wait_until_all_serve(&self.world).await;
        self.restart(&hosts);
    }

    async fn prepare_key(&self) {
        self.write(self.hosts[0], KEY).await;
        self.pause_clients(self.is_idle);
        sleep_random(&self.world, 500..3000).await;
    }

    /// Returns whether the member has rejoined under a new ID.
    async fn flip_and_repair(&mut self) -> bool {
        let host = self.hosts[0];
        let member = lock(&self.world).process_mut(host).member;
        self.allow_exit(&[host]);
        self.flip_and_detect(&[host]).await;
        self.repair_values().await;
        lock(&self.world).process_mut(host).member != member
    }

    async fn repair_values(&self) {
        let is_repaired = |world: &World| {
            let expected = world.oracle.model().newest.get(KEY.as_bytes());
            let mut processes = world.hosts.values().filter_map(|host| host.process.as_ref());
            processes.all(|process| {
                process.view.state().loaded().is_ok_and(|state| state.get(KEY.as_bytes()).as_ref() == expected)
            }) && world.is_sound()
        };
        self.reach("repaired", REPAIRED_MILLIS_MAX, is_repaired).await;
    }

    async fn flip_and_detect(&mut self, hosts: &[u64]) {
        let is_consistent = matches!(self.fault, Fault::State | Fault::StateEverywhere);
        let is_overwritten = self.fault == Fault::Memory && self.hosts.len() > 2 && self.rng.bool();
        hosts.iter().for_each(|host| self.flip_value(*host, is_consistent));
        if is_consistent {
            self.begin(hosts, &[FindingKind::State]);
            self.write(hosts[0], "other").await;
        } else if is_overwritten {
            self.begin(hosts, &[FindingKind::State, FindingKind::Memory]);
            self.write(hosts[0], KEY).await;
        } else {
            self.begin(hosts, &[FindingKind::Memory]);
            return self.detect(hosts, VERIFIED_MILLIS_MAX).await;
        }
        self.detect(hosts, COMPARED_MILLIS_MAX).await;
    }

    /// Flips another bit on each host.
    fn flip_value(&self, host: u64, is_consistent: bool) {
        let mut world = lock(&self.world);
        world.set_defect(host, Defect::Tampered);
        world.process_mut(host).view.tamper(|store| {
            store.expect_loaded_mut().flip_bit(KEY.as_bytes(), host as usize);
            if is_consistent {
                store.expect_loaded_mut().rehash();
            }
        });
    }

    /// A member replaces bad files while it runs, and the new ones survive a power cut.
    pub async fn flip_in_files(&mut self) {
        let host = self.hosts[0];
        let disk = lock(&self.world).hosts[&host].disk.clone();
        self.pause_clients(self.is_idle);
        for _ in 0..self.rng.u32(1..=3) {
            sleep_random(&self.world, 1..3000).await;
            let flip = flip_needed_bit(&disk, &mut self.rng);
            lock(&self.world).note(format_args!("host {host} has {flip}"));
            self.begin(&[host], &[FindingKind::File]);
            // A regular snapshot may replace the file first.
            let is_found =
                |world: &World| world.findings.reporters.contains(&host) || !needed_files(&disk).contains(&flip.file);
            self.reach("detected", VERIFIED_MILLIS_MAX, is_found).await;
            // A verification that has already read that file reports it on the next tick.
            sleep(Duration::from_millis(200)).await;
            self.reach("repaired", REPAIRED_MILLIS_MAX, World::is_sound).await;
        }
        lock(&self.world).cut_power(host);
    }

    /// All members keep serving although no repair of their files lasts.
    pub async fn keep_files_corrupt(&mut self) {
        let (world, hosts) = (self.world.clone(), self.hosts.clone());
        self.begin(&hosts, &[FindingKind::File]);
        let corruption = tokio::spawn(async move {
            loop {
                lock(&world).hosts.values().for_each(|host| host.disk.set_content(Path::new(IDENTITY), vec![0]));
                sleep(Duration::from_millis(200)).await;
            }
        });
        self.detect(&hosts, VERIFIED_MILLIS_MAX).await;
        sleep(OBSERVATION).await;
        wait_until_all_serve(&self.world).await;
        corruption.abort();
        self.converge().await;
        self.restart(&hosts);
    }

    /// All members report that their paths hold no store, and keep serving from their open files.
    pub async fn move_all_directories(&mut self) {
        let hosts = self.hosts.clone();
        let set_moved = |world: &World, moved: Option<MovedDir>| {
            world.hosts.values().for_each(|host| host.disk.set_moved_dir(moved.clone()));
        };
        self.begin(&hosts, &[FindingKind::File]);
        set_moved(&lock(&self.world), Some(MovedDir { path: "/data".into(), has_other_store: false }));
        self.detect(&hosts, COMPARED_MILLIS_MAX).await;
        sleep(OBSERVATION).await;
        wait_until_all_serve(&self.world).await;
        set_moved(&lock(&self.world), None);
    }

    /// The receiver of a corrupt snapshot keeps running, and the sender verifies itself.
    pub async fn corrupt_snapshots(&mut self) {
        let (leader, follower) = self.leave_follower_behind().await;
        let verifications = lock(&self.world).process_mut(leader).metrics.integrity_verifications.clone();
        let (before, last) = (verifications.get(), lock(&self.world).oracle.last());
        lock(&self.world).net.snapshots_corrupt = true;
        self.begin(&[follower], &[]);
        self.reach("detected", TRANSFER_MILLIS_MAX, |_| verifications.get() > before).await;
        lock(&self.world).net.snapshots_corrupt = false;
        let view = lock(&self.world).process_mut(follower).view.clone();
        self.reach("repaired", REPAIRED_MILLIS_MAX, |_| view.state().summary().applied >= last).await;
    }

    /// A leader's flipped bit does not reach a follower that needs a snapshot.
    pub async fn flip_before_transfer(&mut self) {
        let (leader, _) = self.leave_follower_behind().await;
        self.flip_value(leader, false);
        self.allow_exit(&[leader]);
        self.begin(&[leader], &[FindingKind::Memory]);
        self.detect(&[leader], TRANSFER_MILLIS_MAX).await;
        self.repair_values().await;
    }

    /// Returns the leader, and a follower that is about to start and needs a snapshot.
    async fn leave_follower_behind(&self) -> (u64, u64) {
        let leader = self.leader().await;
        let follower = *self.hosts.iter().find(|host| **host != leader).expect("there are several hosts");
        lock(&self.world).keep_stopped(follower);
        self.pause_clients(self.is_idle);
        // The leader keeps more entries for a member that it has recently heard from.
        sleep(Duration::from_secs(3)).await;
        for _ in 0..50 {
            self.write(leader, KEY).await;
        }
        self.restart(&[follower]);
        (leader, follower)
    }
}
