//! Measures the memory that the kernel counts toward this member's limits.
//!
//! There are up to two limits: one for the process, and one for its cgroup, which other processes
//! may share. The *headroom* is the part of a limit that should stay free.

use raftkv_memory_budget::Budget;
use raftkv_process::cgroup::{Cgroup, Counters};
use raftkv_process::{MemoryLimit, ProcessMemory, process_memory};
use raftkv_store::HEADROOM_DIVISOR;

/// The client budget measures only client sockets. Up to this much of the cgroup's remaining socket
/// memory is attributed to this member, for its peer and backup connections.
const UNMEASURED_SOCKET_BYTES_MAX: u64 = 16 << 20;

/// Takes measurements.
pub struct Meter {
    limit: MemoryLimit,
}

/// The memory at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct Measurement {
    /// The resident size with the clients' sockets, and its limit.
    pub process: LimitUsage,
    /// The cgroup with the lowest limit, if any has one.
    pub cgroup: Option<LimitUsage>,
    /// The resident size without the pages of the executable.
    pub heap_bytes: u64,
    /// The part of `heap_bytes` that the budget has charged to clients.
    pub clients_bytes: u64,
    /// The buffers of the clients' sockets.
    pub socket_bytes: u64,
}

/// The memory that counts toward one limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LimitUsage {
    pub limit_bytes: u64,
    pub own_bytes: u64,
    /// The memory of other processes and of in-memory files.
    pub others_bytes: u64,
}

impl Meter {
    pub fn new(limit: MemoryLimit) -> Self {
        Meter { limit }
    }

    pub fn measure(&self, budget: &Budget) -> Measurement {
        let memory = process_memory().unwrap_or_default();
        let cgroup = Cgroup::lowest_limit(&self.limit.cgroups);
        let socket_bytes = budget.socket_bytes() as u64;
        Measurement {
            process: LimitUsage::new(self.limit.process_bytes_max, memory, socket_bytes, None),
            cgroup: cgroup
                .map(|(cgroup, limit_bytes)| LimitUsage::new(limit_bytes, memory, socket_bytes, cgroup.counters())),
            heap_bytes: memory.anonymous_bytes,
            clients_bytes: (budget.used_bytes() as u64).saturating_sub(socket_bytes),
            socket_bytes,
        }
    }
}

impl Measurement {
    /// Returns the usage of the limit that leaves the least memory free.
    pub fn tightest(&self) -> LimitUsage {
        match self.cgroup {
            Some(cgroup) if cgroup.free_bytes() <= self.process.free_bytes() => cgroup,
            _ => self.process,
        }
    }

    /// Returns the usage of the lowest limit. Other processes do not affect this choice.
    pub fn lowest(&self) -> LimitUsage {
        match self.cgroup {
            Some(cgroup) if cgroup.limit_bytes <= self.process.limit_bytes => cgroup,
            _ => self.process,
        }
    }
}

impl LimitUsage {
    fn new(limit_bytes: u64, process: ProcessMemory, client_socket_bytes: u64, cgroup: Option<Counters>) -> Self {
        let Some(cgroup) = cgroup else {
            return LimitUsage {
                limit_bytes,
                own_bytes: process.resident_bytes + client_socket_bytes,
                others_bytes: 0,
            };
        };
        let own_socket_bytes =
            cgroup.socket_bytes.clamp(client_socket_bytes, client_socket_bytes + UNMEASURED_SOCKET_BYTES_MAX);
        LimitUsage {
            limit_bytes,
            // Kernel memory is not reported by process, so all of it counts as this member's.
            own_bytes: process.anonymous_bytes + own_socket_bytes + cgroup.kernel_bytes,
            others_bytes: cgroup.user_bytes.saturating_sub(process.anonymous_bytes)
                + cgroup.socket_bytes.saturating_sub(own_socket_bytes),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbor_counts_for_the_cgroup_only() {
        let memory = ProcessMemory { resident_bytes: 120 << 20, anonymous_bytes: 100 << 20 };
        let counters = Counters { user_bytes: 700 << 20, socket_bytes: 226 << 20, kernel_bytes: 4 << 20 };
        let process = LimitUsage::new(500 << 20, memory, 10 << 20, None);
        let cgroup = LimitUsage::new(1000 << 20, memory, 10 << 20, Some(counters));
        let mebibytes =
            |usage: LimitUsage| [usage.own_bytes, usage.others_bytes, usage.free_bytes()].map(|bytes| bytes >> 20);
        assert_eq!([process, cgroup].map(mebibytes), [[130, 0, 370], [130, 800, 70]]);
        let measurement = Measurement { process, cgroup: Some(cgroup), ..Measurement::default() };
        assert_eq!((measurement.tightest(), measurement.lowest()), (cgroup, process));
    }
}
