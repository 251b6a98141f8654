//! Derives the server's limits from the available file descriptors and memory.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sysinfo::System;
use tracing::warn;

/// File descriptors that the server needs in addition to client connections.
const RESERVED_FILES: u64 = 512;

/// macOS reports no hard limit on open files, but may reject a soft limit above this.
const MACOS_OPEN_MAX: u64 = 10_240;

/// The default quota if the memory size is unknown, for example in a sandbox without `/proc`.
const FALLBACK_QUOTA_BYTES: u64 = 2 << 30;

/// Raises the open file limit as far as possible. Returns how many clients may connect, so that the
/// WAL can always open its next segment.
pub fn connections_max() -> usize {
    raise_open_files_limit();
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let clients = files.saturating_sub(RESERVED_FILES).max(files / 4);
    let wanted = raftkv_net::Limits::default().connections_max;
    let allowed = usize::try_from(clients).unwrap_or(usize::MAX).min(wanted);
    if allowed < wanted {
        warn!(files, "the open file limit is low: accepting at most {allowed} client connections");
    }
    allowed
}

/// Raises the soft limit on open files to the hard limit.
pub fn raise_open_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = limit.maximum.or(limit.current.map(|current| current.max(MACOS_OPEN_MAX)));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: raised, ..limit }) {
        warn!(%error, "cannot raise the open file limit");
    }
}

/// Returns half of the machine's memory, or half of the container's limit if that is less.
pub fn default_quota_bytes() -> u64 {
    let mut system = System::new();
    system.refresh_memory();
    if system.total_memory() == 0 {
        warn!(quota_bytes = FALLBACK_QUOTA_BYTES, "cannot determine the memory size; set --quota-bytes");
        return FALLBACK_QUOTA_BYTES;
    }
    system.cgroup_limits().map_or(system.total_memory(), |cgroup| cgroup.total_memory) / 2
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn default_quota_is_half_of_the_memory_limit() {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let machine_kib: u64 = read("/proc/meminfo").split_whitespace().nth(1).unwrap().parse().unwrap();
        let cgroups = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"].map(read);
        let limit = cgroups.iter().filter_map(|text| text.trim().parse().ok()).fold(machine_kib << 10, u64::min);
        assert_eq!(default_quota_bytes(), limit / 2);
    }
}
