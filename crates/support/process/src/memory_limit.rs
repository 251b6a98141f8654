//! Finds out how much memory this process may use.

use rustix::process::{Resource, getrlimit};
use tracing::warn;

use crate::cgroup::Cgroup;

/// The limit if the memory size is unknown, for example in a sandbox without `/proc`.
const FALLBACK_BYTES: u64 = 4 << 30;

/// The limits of this process, and of its cgroups, which other processes may share.
pub struct MemoryLimit {
    /// The limit for the resident size: `--memory-bytes`, or what the machine allows.
    pub process_bytes_max: u64,
    pub cgroups: Vec<Cgroup>,
}

impl MemoryLimit {
    /// `memory_bytes` is the value of `--memory-bytes`.
    pub fn new(memory_bytes: Option<u64>) -> Self {
        MemoryLimit { process_bytes_max: memory_bytes.unwrap_or_else(process_bytes_max), cgroups: Cgroup::own() }
    }

    /// Returns the lowest of all limits.
    pub fn bytes(&self) -> u64 {
        match Cgroup::lowest_limit(&self.cgroups) {
            Some((_, cgroup_bytes)) => self.process_bytes_max.min(cgroup_bytes),
            None => self.process_bytes_max,
        }
    }
}

/// Returns the lowest of the machine's memory and this process' resource limits.
fn process_bytes_max() -> u64 {
    let machine = Some(machine_bytes()).filter(|bytes| *bytes > 0);
    let limits = [machine, getrlimit(Resource::Data).current, getrlimit(Resource::As).current];
    limits.into_iter().flatten().min().unwrap_or_else(|| {
        warn!(memory_bytes = FALLBACK_BYTES, "cannot determine the memory size; set --memory-bytes");
        FALLBACK_BYTES
    })
}

/// Returns the size of the machine's memory, or 0 if it is unknown.
#[cfg(target_os = "linux")]
fn machine_bytes() -> u64 {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix(" kB"));
    total.and_then(|kibibytes| kibibytes.trim().parse::<u64>().ok()).unwrap_or(0) * 1024
}

#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> u64 {
    let mut system = sysinfo::System::new();
    system.refresh_memory();
    system.total_memory()
}
