//! The `process_*` metrics, under the names that all Prometheus client libraries use.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::add;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

#[derive(Debug)]
pub struct Process {
    cpu_seconds: Counter<f64, AtomicU64>,
    resident_bytes: Gauge,
    open_files: Gauge,
    open_files_max: Gauge,
}

impl Process {
    pub fn new(to: &mut Registry) -> Self {
        let started: Gauge = add(to, "process_start_time_seconds", "Unix time at which the process started");
        started.set(UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs().cast_signed()));
        Process {
            cpu_seconds: add(to, "process_cpu_seconds", "User and system CPU time"),
            resident_bytes: add(to, "process_resident_memory_bytes", "Memory in use, or 0 if unknown"),
            open_files: add(to, "process_open_fds", "Open file descriptors, or 0 if unknown"),
            open_files_max: add(to, "process_max_fds", "Limit on open file descriptors"),
        }
    }

    pub fn update(&self) {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        self.cpu_seconds.inner().store((cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9).to_bits(), Ordering::Relaxed);
        self.resident_bytes.set(resident_bytes().unwrap_or(0));
        self.open_files.set(open_files().unwrap_or(0));
        let limit = getrlimit(Resource::Nofile).current;
        self.open_files_max.set(limit.and_then(|files| files.try_into().ok()).unwrap_or(i64::MAX));
    }
}

/// Returns the resident memory of this process. Available on Linux only.
pub fn resident_bytes() -> Option<i64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(size.trim().strip_suffix(" kB")?.parse::<i64>().ok()? * 1024)
}

/// Returns the number of open file descriptors. Available on Linux only.
fn open_files() -> Option<i64> {
    // Since Linux 6.2, the directory's size is that number, which saves listing every connection.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as i64),
        files => Some(files.cast_signed()),
    }
}
