//! The `process_*` metrics, under the names that all Prometheus client libraries use.

use std::fs;
use std::sync::atomic::AtomicU64;
use std::time::UNIX_EPOCH;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::add;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::gauge;

pub fn add_start_time(to: &mut Registry) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    gauge(to, "process_start_time_seconds", "Unix time at which the process started", now.as_secs());
}

/// Adds the current resource usage.
pub fn sample(to: &mut Registry) {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu_seconds: Counter<f64, AtomicU64> = add(to, "process_cpu_seconds", "User and system CPU time");
    cpu_seconds.inc_by(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);
    let resident_bytes = process_memory().unwrap_or_default().resident_bytes;
    gauge(to, "process_resident_memory_bytes", "Memory in use, or 0 if unknown", resident_bytes);
    gauge(to, "process_open_fds", "Open file descriptors, or 0 if unknown", open_files().unwrap_or(0));
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    gauge(to, "process_max_fds", "Limit on open file descriptors", files_max);
}

/// The memory of this process.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProcessMemory {
    pub resident_bytes: u64,
    /// The resident memory that no file backs. Outside of Linux, this equals `resident_bytes`.
    pub anonymous_bytes: u64,
}

/// Measures the memory of this process.
#[cfg(target_os = "linux")]
pub fn process_memory() -> Option<ProcessMemory> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let get = |name: &str| {
        let size = status.lines().find_map(|line| line.strip_prefix(name))?;
        Some(size.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
    };
    let resident_bytes = get("VmRSS:")?;
    Some(ProcessMemory { resident_bytes, anonymous_bytes: get("RssAnon:").unwrap_or(resident_bytes) })
}

/// Measures the memory of this process.
#[cfg(not(target_os = "linux"))]
pub fn process_memory() -> Option<ProcessMemory> {
    use std::sync::{LazyLock, Mutex};

    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

    // Only the first refresh of a `System` also reads the arguments and the environment.
    static SYSTEM: LazyLock<Mutex<System>> = LazyLock::new(Mutex::default);
    let pid = sysinfo::get_current_pid().ok()?;
    let memory = ProcessRefreshKind::nothing().with_memory();
    let mut system = SYSTEM.lock().ok()?;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
    let resident_bytes = system.process(pid)?.memory();
    Some(ProcessMemory { resident_bytes, anonymous_bytes: resident_bytes })
}

/// Returns the number of open file descriptors.
fn open_files() -> Option<i64> {
    if !cfg!(target_os = "linux") {
        return Some(fs::read_dir("/dev/fd").ok()?.count() as i64);
    }
    // Since Linux 6.2, the directory's size is that number, which saves listing every connection.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as i64),
        files => Some(files.cast_signed()),
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    #[test]
    fn resident_memory_counts_written_pages_in_bytes() {
        let written = black_box(vec![1_u8; 32 << 20]);
        let memory = process_memory().unwrap();
        assert!([32 << 20, memory.anonymous_bytes, memory.resident_bytes, 1 << 30].is_sorted(), "{memory:?}");
        drop(written);
    }

    #[test]
    fn open_files_counts_each_descriptor() {
        let files = Vec::from_iter((0..100).map(|_| fs::File::open("/dev/null").unwrap()));
        let while_open = open_files().unwrap();
        drop(files);
        // Other tests open and close a few files meanwhile.
        let closed = while_open - open_files().unwrap();
        assert!((80..=120).contains(&closed), "{closed}");
    }
}
