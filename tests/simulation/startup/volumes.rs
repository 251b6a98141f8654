//! Mistakes after which the path of a running member leads to other files.
//!
//! A process keeps the disk that it has opened, as the server keeps its directory. The next process
//! gets the new one.

use std::time::Duration;

use raftkv_log::testing::startup::decision::WaitsFor;
use raftkv_wal::disk::MovedDir;
use raftkv_wal::testing::MemoryDisk;
use tokio::time::sleep;

use super::procedures::back_up;
use super::{Defect, Directory, wait_for, wait_until_all_serve};
use crate::world::{Shared, World, lock, sleep_random};

/// A member looks at its path every second.
const NOTICED: Duration = Duration::from_millis(1100);
/// A member without clients has written its last tick and its last snapshot after this time.
const IDLE: Duration = Duration::from_secs(30);

/// A disk with a data directory.
pub struct Volume {
    disk: MemoryDisk,
    directory: Directory,
}

/// A host starts before its volume is mounted. It may replace its own member meanwhile.
pub async fn mount_one_late(world: &Shared, host: u64) {
    let mut volume = lock(world).unmount(host);
    volume.directory.defect = Some(Defect::MemberReplaced);
    sleep_random(world, 0..10_000).await;
    lock(world).mount(host, volume);
    expect_exits(world).await;
    wait_until_all_serve(world).await;
    lock(world).host(host).directory.defect = None;
}

/// All hosts start before their volumes are mounted, and may bootstrap an empty cluster. The volumes
/// have the only copies of the data.
pub async fn mount_all_late(world: &Shared) {
    let hosts = lock(world).member_hosts();
    let volumes = Vec::from_iter(hosts.iter().map(|host| lock(world).unmount(*host)));
    hosts.iter().for_each(|host| lock(world).set_defect(*host, Defect::Unmounted));
    sleep_random(world, 0..15_000).await;
    hosts.iter().zip(volumes).for_each(|(host, volume)| lock(world).mount(*host, volume));
    expect_exits(world).await;
    wait_until_all_serve(world).await;
}

/// An operator restores a backup without stopping the member. The restore refuses, so the operator
/// moves the directory away or empties it, and tries again.
pub async fn restore_into_used_path(world: &Shared, host: u64) {
    let Some(backup) = back_up(world, host).await else { return };
    let empties = lock(world).rng.bool();
    let client_pause = lock(world).deployment.client_pause_millis_max;
    if empties {
        // A busy member writes to its directory before it looks again.
        lock(world).deployment.client_pause_millis_max = None;
        sleep(IDLE).await;
    }
    let disk = lock(world).restore_under_member(host, &backup, empties);
    let restored = disk.files();
    // To a verification, all of these files look corrupt.
    let handle = lock(world).process_mut(host).handle.clone();
    tokio::spawn(async move { handle.verify().await });
    let has_exited = |world: &World| world.hosts[&host].process.is_none();
    tokio::join!(biased; expect_exits(world), async {
        wait_for(world, "the member exits", has_exited).await;
        lock(world).oracle.expect(disk.files() == restored, || format!("host {host} has changed the restored files"));
    });

    lock(world).deployment.client_pause_millis_max = client_pause;
    let waits_for = |world: &World| world.hosts[&host].starting.as_ref()?.waits_for;
    wait_for(world, "the restored member waits", |world| waits_for(world) == Some(WaitsFor::OtherCluster)).await;
    lock(world).move_aside(host);
}

/// Checks that each process whose path leads to other files exits in time.
async fn expect_exits(world: &Shared) {
    sleep(NOTICED).await;
    let mut world = lock(world);
    let late = world.hosts.values().find(|host| host.next_volume.is_some() && host.listens());
    if let Some(host) = late.map(|host| host.id) {
        world.oracle.fail(format!("host {host} keeps running, although its path leads to other files"));
    }
}

impl World {
    /// Gives a new process the files at its path.
    pub fn open_next_volume(&mut self, host: u64) {
        let host = self.host(host);
        if let Some(Volume { disk, directory }) = host.next_volume.take() {
            (host.disk, host.directory) = (disk, directory);
        }
    }

    /// Restarts a host with an empty mount point, and returns its volume.
    fn unmount(&mut self, host: u64) -> Volume {
        self.note(format_args!("host {host} restarts without its volume"));
        let directory = Directory { view: None, ..std::mem::take(&mut self.host(host).directory) };
        let volume = Volume { disk: self.hosts[&host].disk.clone(), directory };
        self.replace_disk(host);
        volume
    }

    fn mount(&mut self, host: u64, volume: Volume) {
        self.note(format_args!("the path of host {host} leads to another directory"));
        let moved = MovedDir { path: self.data_dir(host).path, has_other_store: true };
        self.hosts[&host].disk.set_moved_dir(Some(moved));
        self.host(host).next_volume = Some(volume);
    }

    /// Returns the disk with the restored files.
    fn restore_under_member(&mut self, host: u64, backup: &[u8], empties: bool) -> MemoryDisk {
        let used = self.hosts[&host].disk.clone();
        let before = used.files();
        let is_refused = self.restore(host, &used, backup).is_err() && used.files() == before;
        self.oracle.expect(is_refused, || format!("a restore has changed the files of host {host}"));

        let disk = if empties { used } else { MemoryDisk::seeded(self.rng.u64(..)) };
        let directory = Directory { defect: Some(Defect::Restored), ..Directory::default() };
        let volume = Volume { disk: disk.clone(), directory };
        if empties {
            self.note(format_args!("the operator empties the directory of host {host}"));
            disk.delete_tree(&self.data_dir(host).path);
            self.host(host).next_volume = Some(volume);
        } else {
            self.mount(host, volume);
        }
        self.restore(host, &disk, backup).expect("the restore succeeds");
        disk
    }
}
