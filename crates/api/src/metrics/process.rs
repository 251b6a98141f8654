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
    gauge(to, "process_resident_memory_bytes", "Memory in use, or 0 if unknown", resident_bytes().unwrap_or(0));
    gauge(to, "process_open_fds", "Open file descriptors, or 0 if unknown", open_files().unwrap_or(0));
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    gauge(to, "process_max_fds", "Limit on open file descriptors", files_max);
}

/// Returns the resident memory of this process.
#[cfg(target_os = "linux")]
pub fn resident_bytes() -> Option<i64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(size.trim().strip_suffix(" kB")?.parse::<i64>().ok()? * 1024)
}

/// Returns the resident memory of this process.
#[cfg(not(target_os = "linux"))]
pub fn resident_bytes() -> Option<i64> {
    use std::sync::{LazyLock, Mutex};

    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

    // Only the first refresh of a `System` also reads the arguments and the environment.
    static SYSTEM: LazyLock<Mutex<System>> = LazyLock::new(Mutex::default);
    let pid = sysinfo::get_current_pid().ok()?;
    let memory = ProcessRefreshKind::nothing().with_memory();
    let mut system = SYSTEM.lock().ok()?;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
    Some(system.process(pid)?.memory().cast_signed())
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
        let resident = resident_bytes().unwrap();
        assert!((32 << 20..1 << 30).contains(&resident), "{resident}");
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
