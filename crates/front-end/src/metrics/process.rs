//! The `process_*` metrics, under the names that all Prometheus client libraries use.

use std::fs;
use std::sync::atomic::AtomicU64;
use std::time::UNIX_EPOCH;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::add;
use raftkv_process::process_memory;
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
    use super::*;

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
