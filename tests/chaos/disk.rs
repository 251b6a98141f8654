//! A separate disk for a member: a small file system in a file, mounted at the data directory.
//! It can be filled. Its power can be cut, and then only synced data is left after the next mount.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::options::FileSystem;
use crate::run::poll;
use crate::tools::{run_command, stdout_of};

/// Space for several segments of 16 MiB, and snapshots. XFS needs at least 300 MB.
const SIZE_BYTES: u64 = 320 << 20;

#[derive(Debug)]
pub struct Disk {
    file_system: FileSystem,
    data: PathBuf,
    pub mounted_at: PathBuf,
}

impl Disk {
    /// Creates and mounts an empty disk.
    pub fn new(file_system: FileSystem, data: PathBuf, mounted_at: &Path) -> anyhow::Result<Self> {
        File::create(&data)?.set_len(SIZE_BYTES)?;
        let no_reserve = (file_system == FileSystem::Ext4).then_some("-m0");
        run_command(Command::new(format!("mkfs.{}", file_system.name())).arg("-q").args(no_reserve).arg(&data))?;
        std::fs::create_dir_all(mounted_at)?;
        let disk = Disk { file_system, data, mounted_at: mounted_at.to_owned() };
        disk.mount()?;
        Ok(disk)
    }

    /// Mounts the disk. It rarely writes its journal, so that unsynced data does not survive by
    /// chance.
    fn mount(&self) -> anyhow::Result<()> {
        let options = match self.file_system {
            FileSystem::Ext4 => "loop,commit=300,noauto_da_alloc",
            FileSystem::Btrfs => "loop,commit=300",
            // The interval is a setting of the whole machine, and 30 s by default.
            FileSystem::Xfs => "loop",
        };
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
        if self.file_system != FileSystem::Btrfs {
            return run_command(Command::new(power_cut).arg(&self.mounted_at));
        }
        // Most kernels cannot shut btrfs down, so its device has to fail instead.
        let device =
            stdout_of(Command::new("findmnt").args(["--noheadings", "--output=SOURCE"]).arg(&self.mounted_at))?;
        run_command(Command::new(power_cut).arg(device.trim()))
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
