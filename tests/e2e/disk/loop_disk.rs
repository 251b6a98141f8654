//! A real file system on a loop device, which a test can fill or freeze.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::requirements::require;

/// XFS needs at least 300 MB.
const SIZE_BYTES: u64 = 320 << 20;

pub struct LoopDisk {
    pub mounted: PathBuf,
}

impl LoopDisk {
    /// Returns `None` if the test is skipped.
    pub fn mount(dir: &Path, file_system: &str) -> Option<Self> {
        let (file, mounted) = (dir.with_extension(file_system), dir.to_owned());
        fs::create_dir(dir).unwrap();
        File::create(&file).unwrap().set_len(SIZE_BYTES).unwrap();
        let mkfs = format!("mkfs.{file_system}");
        let mut arguments: Vec<&Path> = vec!["-q".as_ref(), &file];
        if file_system == "ext4" {
            // The tests run as root, which could use the reserved blocks.
            arguments.push("-m0".as_ref());
        }
        let is_mounted = run(&mkfs, &arguments) && run("mount", &["-o".as_ref(), "loop".as_ref(), &file, &mounted]);
        require(&format!("root, a loop device and {mkfs}"), is_mounted).then(|| LoopDisk { mounted })
    }

    /// Takes all free space except for `free_bytes`.
    pub fn leave_free(&self, free_bytes: u64) {
        let stats = statvfs(&self.mounted).unwrap();
        let ballast = File::create(self.mounted.join("ballast")).unwrap();
        fallocate(&ballast, FallocateFlags::empty(), 0, stats.f_bavail * stats.f_frsize - free_bytes).unwrap();
    }

    /// Takes the last free block, as another program that fills the disk would.
    pub fn fill(&self) {
        // A sync returns space that the file system has reserved for pending writes.
        for (round, chunk_bytes) in [1 << 20, 4096, 4096].into_iter().enumerate() {
            let Ok(mut filler) = File::create(self.mounted.join(format!("filler-{round}"))) else { return };
            let chunk = vec![7; chunk_bytes];
            while filler.write_all(&chunk).is_ok() {}
            assert!(run("sync", &["--file-system".as_ref(), &self.mounted]));
        }
    }

    /// Blocks all writes until the returned value is dropped.
    pub fn freeze(&self) -> Option<Frozen> {
        run("fsfreeze", &["--freeze".as_ref(), &self.mounted]).then(|| Frozen(self.mounted.clone()))
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        run("umount", &[&self.mounted]);
    }
}

pub struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze".as_ref(), &self.0]);
    }
}

/// Returns whether a program succeeds.
pub fn run(program: &str, args: &[&Path]) -> bool {
    let status = Command::new(program).args(args).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
