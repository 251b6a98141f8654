//! Measures the memory that the kernel counts toward this member's limits.

use raftkv_api::metrics::{ProcessMemory, process_memory};
use raftkv_net::Budget;
use rustix::process::{Resource, getrlimit};
use tracing::warn;

use super::cgroup::{Cgroup, Counters};

/// The limit if the memory size is unknown, for example in a sandbox without `/proc`.
const FALLBACK_BYTES: u64 = 4 << 30;

/// Memory is nearly exhausted once less than the limit divided by this is free.
pub const HEADROOM_DIVISOR: u64 = 10;

/// Takes measurements.
pub struct Meter {
    /// The limit for the resident size: `--memory-bytes`, or what the machine allows.
    process_bytes_max: u64,
    cgroups: Vec<Cgroup>,
}

/// The memory at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct Measurement {
    /// The resident size, and its limit.
    pub process: Usage,
    /// The cgroup with the lowest limit, if any has one.
    pub cgroup: Option<Usage>,
    /// The resident size without the program's file.
    pub heap_bytes: u64,
    /// The sum of the clients' charges.
    pub clients_bytes: u64,
}

/// The memory that counts toward one limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub limit_bytes: u64,
    pub own_bytes: u64,
    /// The memory of other processes and of in-memory files.
    pub others_bytes: u64,
}

impl Meter {
    /// `memory_bytes` is the value of `--memory-bytes`.
    pub fn new(memory_bytes: Option<u64>) -> Self {
        Meter { process_bytes_max: memory_bytes.unwrap_or_else(process_bytes_max), cgroups: Cgroup::own() }
    }

    /// Returns the lowest of all limits.
    pub fn limit_bytes(&self) -> u64 {
        self.process_bytes_max.min(Cgroup::lowest_limit(&self.cgroups).map_or(u64::MAX, |(_, bytes)| bytes))
    }

    pub fn measure(&self, budget: &Budget) -> Measurement {
        let memory = process_memory().unwrap_or_default();
        let cgroup = Cgroup::lowest_limit(&self.cgroups);
        Measurement {
            process: Usage::new(self.process_bytes_max, memory, None),
            cgroup: cgroup.map(|(cgroup, limit_bytes)| Usage::new(limit_bytes, memory, cgroup.counters())),
            heap_bytes: memory.anonymous_bytes,
            clients_bytes: budget.used_bytes() as u64,
        }
    }
}

impl Measurement {
    /// Returns the usage of the limit that leaves the least memory free.
    pub fn tightest(&self) -> Usage {
        self.cgroup.filter(|cgroup| cgroup.free_bytes() <= self.process.free_bytes()).unwrap_or(self.process)
    }

    /// Returns the usage of the lowest limit. Other processes do not affect this choice.
    pub fn lowest(&self) -> Usage {
        self.cgroup.filter(|cgroup| cgroup.limit_bytes <= self.process.limit_bytes).unwrap_or(self.process)
    }
}

impl Usage {
    fn new(limit_bytes: u64, process: ProcessMemory, counters: Option<Counters>) -> Self {
        match counters {
            // The kernel does not report its own memory by process. Most of it is usually the member's sockets.
            Some(Counters { user_bytes, kernel_bytes }) => Usage {
                limit_bytes,
                own_bytes: process.anonymous_bytes + kernel_bytes,
                others_bytes: user_bytes.saturating_sub(process.anonymous_bytes),
            },
            None => Usage { limit_bytes, own_bytes: process.resident_bytes, others_bytes: 0 },
        }
    }

    pub fn free_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.own_bytes + self.others_bytes)
    }

    pub fn is_nearly_exhausted(&self) -> bool {
        self.free_bytes() < self.headroom_bytes()
    }

    pub fn headroom_bytes(&self) -> u64 {
        self.limit_bytes / HEADROOM_DIVISOR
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbor_counts_for_the_cgroup_only() {
        let memory = ProcessMemory { resident_bytes: 120, anonymous_bytes: 100 };
        let process = Usage::new(500, memory, None);
        let cgroup = Usage::new(1000, memory, Some(Counters { user_bytes: 900, kernel_bytes: 30 }));
        assert_eq!((process.own_bytes, process.free_bytes()), (120, 380));
        assert_eq!((cgroup.own_bytes, cgroup.others_bytes, cgroup.free_bytes()), (130, 800, 70));
        let measurement = Measurement { process, cgroup: Some(cgroup), ..Measurement::default() };
        assert_eq!((measurement.tightest(), measurement.lowest()), (cgroup, process));
    }
}
