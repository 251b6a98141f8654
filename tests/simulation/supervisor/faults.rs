//! The accidents that happen to the hosts, in random order.
//!
//! A fault is skipped if it would destroy a majority of the disks, or cause one of the cases that
//! no member can detect. `docs/guarantees.md` lists those.

use std::error::Error;
use std::path::Path;

use raftkv_kv::store::State as Store;
use raftkv_log::cluster::BOOTSTRAP;
use raftkv_log::offline::new_cluster::NewCluster;
use raftkv_log::replica::Applier;
use raftkv_log::replica::data_dir::DataDir;
use raftkv_log::wal::identity::Identity;
use raftkv_log::wal::snapshot::SnapshotReader;
use raftkv_log::{ClusterId, Member, PeerUrl, StateMachine};

use super::oracle::Oracle;
use super::process::Port;
use super::world::{Shared, Style, World};
use super::{check_membership, wait_until};
use crate::faults::pick;
use crate::world::Millis;

const HOSTS_MAX: usize = 5;

pub async fn inject_until(world: &Shared, end: Millis) {
    while world.lock().now() < end {
        let pause_max = pick(&mut world.lock().rng, &[200, 2000, 8000]);
        world.pause(1..pause_max).await;
        let hosts = world.lock().numbers();
        let host = pick(&mut world.lock().rng, &hosts);
        if world.lock().rng.u32(0..25) == 0 {
            restore(world, host).await;
        } else {
            world.lock().inject(host);
        }
    }
}

impl World {
    fn inject(&mut self, host: u64) {
        self.has_moved &= check_membership(self).is_err();
        let size = self.hosts.len();
        match self.rng.u32(0..24) {
            0..2 => self.cut_power(host),
            2 => {
                self.note(format_args!("host {host} is killed"));
                self.kill(host);
            }
            3..5 => {
                let disk = &self.hosts[&host].directory.disk;
                if !disk.has_stopped() {
                    disk.stop_at(disk.operations() + self.rng.u64(1..30));
                }
            }
            5..8 => self.partition(host),
            8..13 if !self.cut.is_empty() => {
                self.note("the partitions heal");
                self.cut.clear();
            }
            13..20 if self.may_wipe(host) => {
                let role = if self.host(host).directory.is_voter() { "voter" } else { "joiner" };
                self.note(format_args!("host {host} is wiped as a {role}"));
                self.wipe(host);
                if self.may_have_stray() {
                    self.partition(host);
                }
            }
            20..23 if self.style != Style::Join || self.voters().count() == size => self.move_hosts(),
            23 if size < HOSTS_MAX && 2 * self.voters().count() > size + 1 && !self.may_have_stray() => {
                self.note(format_args!("host {} is added", size + 1));
                self.add_host();
            }
            _ => {}
        }
    }

    fn partition(&mut self, host: u64) {
        let mut others = self.numbers();
        others.retain(|other| *other != host && self.rng.u32(0..4) > 0);
        self.note(format_args!("host {host} is partitioned from {others:?}"));
        self.cut.extend(others.into_iter().map(|other| (host, other)));
    }

    fn voters(&self) -> impl Iterator<Item = u64> {
        self.hosts.keys().copied().filter(|host| self.hosts[host].directory.is_voter())
    }

    /// Whether the first host may bootstrap alone. Another empty host could then join its cluster.
    fn may_have_stray(&self) -> bool {
        self.style == Style::Join && !self.hosts[&1].directory.is_voter()
    }

    fn may_wipe(&self, host: u64) -> bool {
        let (survivors, size) = (self.voters().filter(|voter| *voter != host).count(), self.hosts.len());
        match self.style {
            // Only its address links a host without a listed name to the member that it replaces.
            Style::Join if self.has_moved || self.may_have_stray() => false,
            Style::Join if host == 1 => survivors == size - 1,
            _ => survivors > size / 2,
        }
    }

    /// Restarts some or all hosts at new addresses, or at each other's. DNS follows later.
    fn move_hosts(&mut self) {
        let mut hosts = self.numbers();
        self.rng.shuffle(&mut hosts);
        hosts.truncate(self.rng.usize(1..=hosts.len()));
        let swaps = hosts.len() > 1 && self.rng.bool();
        let mut addresses: Vec<u16> =
            hosts.iter().map(|host| if swaps { self.hosts[host].address } else { self.unused_address() }).collect();
        addresses.rotate_left(1);
        self.note(format_args!(
            "hosts {hosts:?} {} addresses {addresses:?}",
            if swaps { "swap to" } else { "move to" }
        ));
        for (host, address) in hosts.into_iter().zip(addresses) {
            self.kill(host);
            let dns_stale_until = self.now() + self.rng.u64(0..5000);
            let host = self.host(host);
            (host.old_address, host.address, host.dns_stale_until) = (host.address, address, dns_stale_until);
        }
        self.has_moved = true;
    }

    /// Ends the partitions and the power cuts, and updates DNS.
    pub fn repair(&mut self) {
        self.note("the network and the power are repaired");
        self.cut.clear();
        self.interrupts_starts = false;
        for host in self.hosts.values_mut() {
            host.dns_stale_until = 0;
            host.directory.disk.heal();
        }
    }

    /// Returns the cluster ID in a host's identity file.
    fn stored_cluster_id(&self, host: u64) -> Option<ClusterId> {
        let data_dir = self.data_dir(host);
        Identity::load(data_dir.disk.as_ref(), &data_dir.path).expect("the identity is readable")?.cluster_id
    }

    /// Stops all hosts, moves their directories aside, and restores the backup on one of them.
    fn restore(&mut self, host: u64, backup: Vec<u8>, acknowledged: Vec<String>) -> Result<(), Box<dyn Error>> {
        self.note(format_args!("host {host} is restored from a backup"));
        for other in self.numbers() {
            self.wipe(other);
            if other != host {
                self.host(other).down_until = Millis::MAX;
            }
        }
        let (file, own) = (Path::new("/backup"), Member { id: 1, urls: vec![PeerUrl::default()] });
        self.host(host).directory.disk.set_content(file, backup);
        let DataDir { disk, path, segment_bytes, .. } = self.data_dir(host);
        let (meta, mut data) = SnapshotReader::open(disk.open(file)?, file)?;
        let applier = Applier::new(Store::initial(BOOTSTRAP.index));
        applier.restore(meta.index, &mut data)?;
        disk.create_dir(&path)?;
        let new_cluster = NewCluster { disk, data_dir: &path, segment_bytes, now_micros: self.wall_clock_micros() };
        new_cluster.begin_restore()?;
        new_cluster.bootstrap::<Store>(own, &meta, &applier.view().state(), Vec::new())?;
        let cluster_id = self.stored_cluster_id(host).expect("a restore creates a cluster ID");
        self.oracle = Oracle::restored(cluster_id, acknowledged);
        Ok(())
    }
}

/// Follows the documented restore procedure, if the host can provide a backup.
async fn restore(world: &Shared, host: u64) {
    let (port, mut file) = (world.lock().host(host).port.clone(), Vec::new());
    let acknowledged = world.lock().oracle.acknowledged.clone();
    let Some(Port::Running(source)) = port else { return };
    if source.is_stray || source.check_read().await.is_err() {
        return;
    }
    let Ok(backup) = source.handle.backup().await else { return };
    backup.write(&mut file).expect("writing to memory succeeds");
    let style = world.lock().style;
    world.lock().restore(host, file, acknowledged).expect("the restore succeeds");
    wait_until(world, |world| match &world.hosts[&host].directory.view {
        Some(view) if view.leader != 0 => Ok(()),
        _ => Err("the restored member is not ready".to_owned()),
    })
    .await;
    if style == Style::ListWithId || style == Style::Join && host != 1 {
        start_undisturbed(world, host).await;
    } else {
        start_all(world);
    }
}

/// Pauses the faults until each host has seen the restored member. An empty majority with explicit
/// IDs, or a first host without a list, would bootstrap a cluster if it missed that member.
async fn start_undisturbed(world: &Shared, restored: u64) {
    world.lock().repair();
    wait_until(world, |world| match &world.hosts[&restored].port {
        Some(Port::Running(member)) if member.process.is_up() => Ok(()),
        _ => Err("the restored member is down".to_owned()),
    })
    .await;
    start_all(world);
    wait_until(world, |world| match world.hosts.keys().find(|host| world.stored_cluster_id(**host).is_none()) {
        Some(host) => Err(format!("host {host} has not seen the restored member")),
        None => Ok(()),
    })
    .await;
    world.lock().interrupts_starts = true;
}

fn start_all(world: &Shared) {
    let world = &mut *world.lock();
    let now = world.now();
    world.hosts.values_mut().for_each(|host| host.down_until = now + world.rng.u64(0..2000));
}
