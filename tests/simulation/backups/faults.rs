//! Injects faults into the target, the clocks, the flags and the leader.

use std::time::Duration;

use fastrand::Rng;
use raftkv_backup::testing::Outage;
use raftkv_backup::{BackupPolicy, Recipients};
use raftkv_cluster::MemberId;

use super::{POLICY, Scenario};
use crate::world::faults::{cut, pick};
use crate::world::network::Link;
use crate::world::{Millis, World, lock};

const MINUTE_MICROS: i64 = 60_000_000;
const MONTH_MICROS: i64 = 30 * 24 * 60 * MINUTE_MICROS;

/// Another cluster's files, at the top level, from long ago and from the future, and a file of the
/// operator.
const FOREIGN_FILES: [&str; 6] = [
    "raftkv-00000000000000aa-20190101T000000.000Z-i1-r1-0000000000000005.backup",
    "raftkv-00000000000000aa-20200101T00Z/raftkv-00000000000000aa-20200101T000000.000Z-i1-r1-0000000000000001.backup",
    "raftkv-00000000000000aa-20200101T00Z/raftkv-00000000000000aa-20200101T000001.000Z-i2-r2-0000000000000001-0000000000000002.archive",
    "raftkv-00000000000000aa-20400101T00Z/raftkv-00000000000000aa-20400101T000000.000Z-i900000-r900000-0000000000000003.backup",
    "raftkv-00000000000000aa-20400101T00Z/raftkv-00000000000000aa-20400101T000001.000Z-i900001-r900001-0000000000000004.backup.partial",
    "notes.txt",
];

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Target(Outage),
    /// Deletes a file, truncates it, or flips a bit in it.
    DamagedFile,
    ForeignFiles,
    /// Brings back all files and markers that members have deleted.
    Undelete,
    /// Sets the clocks of all members forward or back, and corrects them later.
    ClockJump,
    Leader(LeaderFault),
}

#[derive(Debug, Clone, Copy)]
pub enum LeaderFault {
    Kill,
    Stop,
    Freeze,
    /// The leader reaches only the target.
    Isolate,
}

impl Fault {
    /// Returns the faults of one run.
    pub fn choose(rng: &mut Rng) -> Vec<Fault> {
        let mut faults =
            vec![Fault::DamagedFile, Fault::ForeignFiles, Fault::Undelete, Fault::ClockJump, Fault::ClockJump];
        faults.extend([Outage::Failing, Outage::Hung, Outage::Full, Outage::OverQuota].map(Fault::Target));
        faults.extend(
            [LeaderFault::Kill, LeaderFault::Stop, LeaderFault::Freeze, LeaderFault::Isolate].map(Fault::Leader),
        );
        rng.shuffle(&mut faults);
        faults.truncate(pick(rng, &[3, 6, 13]));
        faults
    }
}

impl Scenario {
    pub(super) fn inject(&mut self, fault: Fault) {
        let duration_max = pick(&mut self.rng, &[3000, 3000, 12_000, 40_000]);
        let duration = self.rng.u64(100..duration_max);
        lock(&self.world).note(format_args!("fault {fault:?}: {duration} ms"));
        match fault {
            Fault::Target(outage) => {
                let target = self.target.clone();
                target.lock().outage = Some(outage);
                lock(&self.world).during_faults(duration, move |_| target.lock().outage = None);
            }
            Fault::DamagedFile => self.damage_file(),
            Fault::ForeignFiles => {
                self.foreign = FOREIGN_FILES.map(String::from).into();
                self.target.lock().files.extend(self.foreign.iter().map(|name| (name.clone(), vec![0; 100])));
            }
            Fault::Undelete => {
                let mut storage = self.target.lock();
                storage.files = storage.replica();
                self.full_check.restart();
            }
            Fault::ClockJump => {
                let micros = pick(&mut self.rng, &[5 * MINUTE_MICROS, -5 * MINUTE_MICROS, MONTH_MICROS, -MONTH_MICROS]);
                let mut world = lock(&self.world);
                set_clocks(&mut world, micros);
                world.during_faults(duration, |world| set_clocks(world, 0));
            }
            Fault::Leader(fault) => self.disturb_leader(fault, duration.min(5000)),
        }
    }

    pub(super) fn damage_file(&mut self) {
        let files = self.files();
        let Some(name) = self.rng.choice(files) else { return };
        let mut content = self.target.lock().files.remove(&name.to_string()).expect("the target has the file");
        let offset = self.rng.usize(..content.len());
        let (verb, left) = match self.rng.u8(..3) {
            0 => ("loses", None),
            1 => ("truncates", Some(content[..offset].to_vec())),
            _ => {
                content[offset] ^= 1;
                ("corrupts", Some(content))
            }
        };
        lock(&self.world).note(format_args!("the target {verb} {name}"));
        if let Some(content) = left {
            self.target.lock().files.insert(name.to_string(), content.clone());
            self.damaged.insert(name.to_string(), content);
        }
        self.full_check.restart();
        self.lost.push(name);
    }

    fn disturb_leader(&mut self, fault: LeaderFault, duration: Millis) {
        let mut world = lock(&self.world);
        let leader = world.running().into_iter().find(|id| {
            let process = world.process_mut(*id);
            !process.stopping && process.service.leadership().leader == Some(MemberId(*id))
        });
        let Some(id) = leader else { return };
        match fault {
            LeaderFault::Kill => self.schedules.kill(&mut world, id),
            LeaderFault::Stop => self.schedules.stop(&mut world, id),
            LeaderFault::Freeze => {
                world.freeze(id);
                world.after(duration, move |world| world.thaw(id));
            }
            LeaderFault::Isolate => {
                let peers = world.hosts.keys().copied().filter(|peer| *peer != id);
                let links = peers.flat_map(|peer| [Link { from: id, to: peer }, Link { from: peer, to: id }]).collect();
                cut(&mut world, links, duration);
            }
        }
    }
}

/// Sets the backup flags for the next start of a host. Only the last host never has a typo.
pub fn choose_flags(world: &mut World, id: u64) {
    let choices = [POLICY, BackupPolicy { retention: Duration::from_secs(1), ..POLICY }];
    let policy = if id == world.hosts.len() as u64 { POLICY } else { pick(&mut world.rng, &choices) };
    world.note(format_args!("host {id} gets {policy:?}"));
    world.host(id).settings.shared = policy.to_settings(true, &Recipients::default());
}

pub fn set_clocks(world: &mut World, offset_micros: i64) {
    world.note(format_args!("all clocks are off by {} s", offset_micros / 1_000_000));
    world.hosts.values_mut().for_each(|host| host.clock_micros = offset_micros);
}
