//! A separate disk for a member: a small ext4 file system in a file, mounted at the data directory.
//! It can be filled. Its power can be cut, and then only synced data is left after the next mount.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::run::poll;
use crate::tools::run_command;

/// Space for four segments of 16 MiB, and snapshots.
const SIZE_BYTES: u64 = 160 << 20;

#[derive(Debug)]
pub struct Disk {
    data: PathBuf,
    pub mounted_at: PathBuf,
}

impl Disk {
    /// Creates and mounts an empty disk.
    pub fn new(data: PathBuf, mounted_at: &Path) -> anyhow::Result<Self> {
        File::create(&data)?.set_len(SIZE_BYTES)?;
        run_command(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&data))?;
        std::fs::create_dir_all(mounted_at)?;
        let disk = Disk { data, mounted_at: mounted_at.to_owned() };
        disk.mount()?;
        Ok(disk)
    }

    /// Mounts the disk. It rarely writes its journal, so that unsynced data does not survive by
    /// chance.
    fn mount(&self) -> anyhow::Result<()> {
        let options = "loop,commit=300,noauto_da_alloc";
        run_command(Command::new("mount").args(["-o", options]).arg(&self.data).arg(&self.mounted_at))
    }

    fn unmount(&self) -> anyhow::Result<()> {
        let mut failure = None;
        let unmounted = poll("unmount a disk", Duration::from_secs(10), || {
            failure = run_command(Command::new("umount").arg(&self.mounted_at)).err();
            failure.is_none().then_some(())
        });
        unmounted.with_context(|| format!("{failure:?}"))
    }

    /// Cuts the power: no later write reaches the disk.
    pub fn cut(&self, power_cut: &Path) -> anyhow::Result<()> {
        run_command(Command::new(power_cut).arg(&self.mounted_at))
    }

    /// Restores the power. No process may use the disk yet.
    pub fn remount(&self) -> anyhow::Result<()> {
        self.unmount()?;
        self.mount()
    }

    /// Fills the disk.
    pub fn fill(&self) -> anyhow::Result<()> {
        let file = File::create(self.filler())?;
        let stats = statvfs(&self.mounted_at)?;
        // The file system needs a part of the space for its own metadata.
        for part in [100, 99, 95, 90, 80] {
            let length = stats.f_bavail * stats.f_frsize * part / 100;
            if length > 0 && fallocate(&file, FallocateFlags::empty(), 0, length).is_ok() {
                break;
            }
        }
        Ok(())
    }

    pub fn free_space(&self) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(self.filler())?)
    }

    fn filler(&self) -> PathBuf {
        self.mounted_at.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The mount ends with this mount namespace at the latest.
        self.unmount().ok();
    }
}
