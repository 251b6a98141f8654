//! The accidents that happen to the hosts, in random order.
//!
//! A fault is skipped if it would destroy a majority of the disks, or cause one of the cases that
//! no member can detect. `docs/guarantees.md` lists those.

use super::check_membership;
use super::flags::{Mistake, Style};
use super::procedures;
use super::world::{Defect, Shared, VISITOR, World};
use crate::corruption;
use crate::faults::pick;
use crate::world::Millis;

const HOSTS_MAX: usize = 5;

pub async fn inject_until(world: &Shared, end: Millis) {
    while world.lock().now() < end {
        let pause_max = pick(&mut world.lock().rng, &[200, 2000, 8000]);
        world.pause(1..pause_max).await;
        let mut hosts = world.lock().numbers();
        world.lock().rng.shuffle(&mut hosts);
        let choice = world.lock().rng.u32(0..50);
        match choice {
            0..2 => procedures::restore(world, hosts[0], hosts[1]).await,
            2..6 => procedures::run_any(world, hosts[0], hosts[1]).await,
            _ => world.lock().inject(hosts[0], hosts[1]),
        }
    }
}

impl World {
    fn inject(&mut self, host: u64, other: u64) {
        self.has_moved &= check_membership(self).is_err();
        let (size, disk) = (self.numbers().len(), self.hosts[&host].directory.disk.clone());
        let all_vote = self.voters().count() == size;
        match self.rng.u32(0..40) {
            0..2 => self.cut_power(host),
            2 => {
                self.note(format_args!("host {host} is killed"));
                self.kill(host);
            }
            3..5 if !disk.has_stopped() => disk.stop_at(disk.operations() + self.rng.u64(1..30)),
            5..8 => self.partition(host),
            8..13 if !self.cut.is_empty() => {
                self.note("the partitions heal");
                self.cut.clear();
            }
            13..19 if self.may_wipe(host) => {
                let role = if self.host(host).directory.is_voter() { "voter" } else { "joiner" };
                self.note(format_args!("host {host} is wiped as a {role}"));
                self.wipe(host);
                if self.may_have_stray() {
                    self.partition(host);
                }
            }
            19..23 if self.may_wipe(host) && self.host(host).directory.is_voter() => self.corrupt(host),
            23..26 if !self.style.depends_on_addresses() || all_vote => self.move_hosts(),
            26 if size < HOSTS_MAX && 2 * self.voters().count() > size + 1 && self.may_wipe(host) => {
                self.note(format_args!("host {} is added", size + 1));
                self.add_host(size as u64 + 1);
            }
            27 => {
                self.note(format_args!("host {host} will have an I/O error"));
                disk.fail_at(disk.operations() + self.rng.u64(0..30));
            }
            28 => {
                self.note(format_args!("the disk of host {host} is full"));
                disk.set_capacity(Some(disk.used_bytes()));
            }
            29 => {
                self.note(format_args!("host {host} can only dial out"));
                self.host(host).is_firewalled = true;
            }
            30 => {
                self.note(format_args!("host {host} resolves no names"));
                self.host(host).lacks_dns = true;
            }
            31 => {
                self.note(format_args!("host {host} does not rejoin automatically"));
                self.host(host).rejoins_manually = true;
            }
            32..34 if all_vote && !self.has_moved => {
                let mistake = self.member_mistake(host, other);
                self.start_with(host, mistake);
            }
            34..36 if all_vote && !self.has_moved => {
                self.dismiss_visitor();
                self.add_host(VISITOR);
                let mistake = self.visitor_mistake(host);
                self.start_with(VISITOR, mistake);
            }
            36..40 => self.repair_hosts(),
            _ => {}
        }
    }

    fn start_with(&mut self, host: u64, mistake: Mistake) {
        self.note(format_args!("host {host} is started with {mistake:?}"));
        self.kill(host);
        self.host(host).mistake = Some(mistake);
    }

    fn corrupt(&mut self, host: u64) {
        self.cut_power(host);
        let disk = self.hosts[&host].directory.disk.clone();
        disk.set_capacity(None);
        let flipped = corruption::flip(&disk, self.settings.segment_bytes, &mut self.rng);
        let Some(flip) = flipped.expect("the log recovers exactly or not at all") else { return };
        self.note(format_args!("host {host} has a flip of {flip}"));
        let directory = &mut self.host(host).directory;
        (directory.defect, directory.view) = (Some(Defect::Corrupt), None);
    }

    fn partition(&mut self, host: u64) {
        let mut others = self.numbers();
        others.retain(|other| *other != host && self.rng.u32(0..4) > 0);
        self.note(format_args!("host {host} is partitioned from {others:?}"));
        self.cut.extend(others.into_iter().map(|other| (host, other)));
    }

    fn voters(&self) -> impl Iterator<Item = u64> {
        self.numbers().into_iter().filter(|host| self.hosts[host].directory.is_voter())
    }

    /// Whether the first host may bootstrap alone. Another empty host could then join its cluster.
    fn may_have_stray(&self) -> bool {
        self.style == Style::Join && !self.hosts[&1].directory.is_voter()
    }

    fn may_wipe(&self, host: u64) -> bool {
        let (survivors, size) = (self.voters().filter(|voter| *voter != host).count(), self.numbers().len());
        match self.style {
            _ if self.hosts[&host].mistake.is_some() || self.may_have_stray() => false,
            style if style.depends_on_addresses() && self.has_moved => false,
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

    /// Ends all faults.
    pub fn repair(&mut self) {
        self.repair_hosts();
        self.note("the network and the power are repaired");
        self.cut.clear();
        self.interrupts_starts = false;
        for host in self.hosts.values_mut() {
            host.dns_stale_until = 0;
            host.directory.disk.heal();
        }
    }

    /// Corrects the configuration of all hosts, and frees their disks.
    pub fn repair_hosts(&mut self) {
        self.note("the hosts are repaired");
        self.dismiss_visitor();
        for number in self.numbers() {
            let host = self.host(number);
            (host.is_firewalled, host.lacks_dns) = (false, false);
            host.directory.disk.set_capacity(None);
            if host.mistake.take().is_some() | std::mem::take(&mut host.rejoins_manually) {
                self.kill(number);
            }
        }
    }

    fn dismiss_visitor(&mut self) {
        if self.hosts.contains_key(&VISITOR) {
            self.kill(VISITOR);
            self.host(VISITOR).down_until = Millis::MAX;
        }
    }
}
