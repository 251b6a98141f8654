//! The accidents that happen to the hosts, in random order.
//!
//! A fault is skipped if it would destroy a majority of the disks, or cause one of the cases that
//! no member can detect. `docs/design/startup.md` lists those.

use super::flags::{Mistake, Style};
use super::{Defect, VISITOR, check_membership, procedures};
use crate::world::faults::pick;
use crate::world::{Millis, Shared, World, corruption, lock, sleep_random};

pub const HOSTS_MAX: usize = 5;

pub async fn inject_until(world: &Shared, end: Millis) {
    while lock(world).now() < end {
        let pause_max = pick(&mut lock(world).rng, &[200, 2000, 8000]);
        sleep_random(world, 1..pause_max).await;
        let mut hosts = lock(world).member_hosts();
        lock(world).rng.shuffle(&mut hosts);
        let choice = lock(world).rng.u32(0..50);
        match choice {
            0..2 => procedures::restore(world, hosts[0], hosts[1]).await,
            2..6 => procedures::run_any(world, hosts[0], hosts[1]).await,
            _ => lock(world).inject(hosts[0], hosts[1]),
        }
    }
}

impl World {
    fn inject(&mut self, host: u64, other: u64) {
        self.deployment.has_moved &= check_membership(self).is_err();
        let (size, disk) = (self.member_hosts().len(), self.hosts[&host].disk.clone());
        let all_vote = self.voters().count() == size;
        match self.rng.u32(0..40) {
            0..2 => self.cut_power(host),
            2 => {
                self.note(format_args!("host {host} is killed"));
                self.restart(host);
            }
            3..5 if !disk.has_stopped() => disk.stop_at(disk.operations() + self.rng.u64(1..30)),
            5..8 => self.partition(host),
            8..13 if !self.net.cut.is_empty() => {
                self.note(format_args!("the partitions heal"));
                self.net.cut.clear();
            }
            13..19 if self.may_wipe(host) => {
                let role = if self.host(host).directory.is_voter() { "voter" } else { "joiner" };
                self.note(format_args!("host {host} is wiped as a {role}"));
                self.replace_disk(host);
                if self.may_have_stray() {
                    self.partition(host);
                }
            }
            19..23 if self.may_wipe(host) && self.host(host).directory.is_voter() => self.corrupt(host),
            23..26 if !self.deployment.style.depends_on_addresses() || all_vote => self.move_hosts(),
            26 if size < HOSTS_MAX && 2 * self.voters().count() > size + 1 && self.may_wipe(host) => {
                self.note(format_args!("host {} is added", size + 1));
                self.add_machine(size as u64 + 1);
            }
            27 => {
                self.note(format_args!("host {host} will have an I/O error"));
                let ahead = self.rng.u64(0..30);
                self.host(host).fail_disk(ahead);
            }
            28 => {
                self.note(format_args!("the disk of host {host} is full"));
                self.host(host).limit_disk(0);
            }
            29 => {
                self.note(format_args!("host {host} can only dial out"));
                self.host(host).is_firewalled = true;
            }
            30 => {
                self.note(format_args!("host {host} resolves no names"));
                self.host(host).dns.is_broken = true;
            }
            31 => {
                self.note(format_args!("host {host} does not rejoin automatically"));
                self.host(host).rejoins_manually = true;
            }
            32..34 if all_vote && !self.deployment.has_moved => {
                let mistake = self.member_mistake(host, other);
                self.start_with(host, mistake);
            }
            34..36 if all_vote && !self.deployment.has_moved => {
                self.add_machine(VISITOR);
                let mistake = self.visitor_mistake(host);
                self.start_with(VISITOR, mistake);
            }
            36..40 => self.repair_hosts(),
            _ => {}
        }
    }

    fn start_with(&mut self, host: u64, mistake: Mistake) {
        self.note(format_args!("host {host} is started with {mistake:?}"));
        self.restart(host);
        self.host(host).mistake = Some(mistake);
    }

    fn corrupt(&mut self, host: u64) {
        self.cut_power(host);
        let disk = self.hosts[&host].disk.clone();
        disk.set_capacity(None);
        let damaged = corruption::damage(&disk, self.settings.segment_bytes, &mut self.rng);
        let Some(damage) = damaged.expect("the log recovers exactly or not at all") else { return };
        self.note(format_args!("host {host} has {damage}"));
        let directory = &mut self.host(host).directory;
        (directory.defect, directory.view) = (Some(Defect::Corrupt), None);
    }

    fn partition(&mut self, host: u64) {
        let mut others = self.member_hosts();
        others.retain(|other| *other != host && self.rng.u32(0..4) > 0);
        self.note(format_args!("host {host} is partitioned from {others:?}"));
        self.net.separate(host, &others);
    }

    fn voters(&self) -> impl Iterator<Item = u64> {
        self.member_hosts().into_iter().filter(|host| self.hosts[host].directory.is_voter())
    }

    /// Whether the first host may bootstrap alone. Another empty host could then join its cluster.
    fn may_have_stray(&self) -> bool {
        self.deployment.style == Style::Join && !self.hosts[&1].directory.is_voter()
    }

    fn may_wipe(&self, host: u64) -> bool {
        let (survivors, size) = (self.voters().filter(|voter| *voter != host).count(), self.member_hosts().len());
        match self.deployment.style {
            _ if self.hosts[&host].mistake.is_some() || self.may_have_stray() => false,
            style if style.depends_on_addresses() && self.deployment.has_moved => false,
            Style::Join if host == 1 => survivors == size - 1,
            _ => survivors > size / 2,
        }
    }

    /// Restarts some or all hosts at new addresses, or at each other's. DNS follows later.
    fn move_hosts(&mut self) {
        let mut hosts = self.member_hosts();
        self.rng.shuffle(&mut hosts);
        hosts.truncate(self.rng.usize(1..=hosts.len()));
        let swaps = hosts.len() > 1 && self.rng.bool();
        let address = |host: &u64| if swaps { self.hosts[host].urls[0].clone() } else { self.unused_address() };
        let mut addresses = Vec::from_iter(hosts.iter().map(address));
        addresses.rotate_left(1);
        for (host, address) in hosts.into_iter().zip(addresses) {
            self.note(format_args!("host {host} {} {address}", if swaps { "swaps to" } else { "moves to" }));
            self.restart(host);
            let stale_until = self.now() + self.rng.u64(0..5000);
            let host = self.host(host);
            let old_address = std::mem::replace(&mut host.urls[0], address);
            host.dns.stale_record = Some((old_address, stale_until));
        }
        self.deployment.has_moved = true;
    }

    /// Ends all faults.
    pub fn repair(&mut self) {
        self.repair_hosts();
        self.note(format_args!("the network and the power are repaired"));
        self.net.cut.clear();
        self.deployment.interrupts_starts = false;
        for host in self.hosts.values_mut() {
            host.dns.stale_record = None;
            host.disk.heal();
        }
    }

    /// Corrects the configuration of all hosts, and frees their disks.
    pub fn repair_hosts(&mut self) {
        self.note(format_args!("the hosts are repaired"));
        self.dismiss_visitor();
        for number in self.member_hosts() {
            let host = self.host(number);
            (host.is_firewalled, host.dns.is_broken) = (false, false);
            host.disk.set_capacity(None);
            if host.mistake.take().is_some() | std::mem::take(&mut host.rejoins_manually) {
                self.restart(number);
            }
        }
    }

    fn dismiss_visitor(&mut self) {
        if self.hosts.contains_key(&VISITOR) {
            self.keep_stopped(VISITOR);
        }
    }
}
