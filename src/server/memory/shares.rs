//! Finds the memory limit of this process, divides it, and enforces it. `docs/design/limits.md`
//! explains the shares.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use raftkv_api::metrics::resident_bytes;
use raftkv_kv::settings::{HISTORY_BYTES, MemberSettings, QUOTA_BYTES, Setting};
use raftkv_kv::store::HISTORY_BYTES_MIN;
use raftkv_net::{Budget, LogThrottle};
use rustix::process::{Resource, getrlimit};
use tracing::{info, warn};

use crate::config::{Config, HISTORY_BYTES_DEFAULT, MEMORY_BYTES_MIN};

/// The limit if the memory size is unknown, for example in a sandbox without `/proc`.
const FALLBACK_BYTES: u64 = 4 << 30;

/// Memory for the program, its buffers and the minimum history, however small the store is.
const FIXED_BYTES: u64 = 64 << 20;

/// The smallest client budget holds the largest request, or 200 waiting uploads. The largest one
/// holds all connections with TLS.
const CLIENT_BYTES_MIN: u64 = 48 << 20;
const CLIENT_BYTES_MAX: u64 = 1 << 30;

/// Connections are closed once the free memory is less than the limit divided by this.
pub const HEADROOM_DIVISOR: u64 = 10;

/// Eviction stops at this total weight, so that probes and deletions work while the store or a
/// snapshot takes all memory.
const KEPT_CLIENT_BYTES_MIN: u64 = 8 << 20;

/// The next sample is due before the process could reach the headroom or the limit at this rate.
const GROWTH_BYTES_PER_MILLI: u64 = 2 << 20;
const SAMPLE_MILLIS_MIN: u64 = 10;
const SAMPLE_MILLIS_MAX: u64 = 1000;

/// How much memory each part of the server may use.
#[derive(Debug, PartialEq, Eq)]
pub struct Shares {
    pub memory_bytes: u64,
    pub quota_bytes: u64,
    pub history_bytes: u64,
    pub client_bytes: u64,
    pub log_bytes: u64,
}

impl Shares {
    /// Divides the memory limit. Flags override single shares.
    pub fn new(config: &Config) -> Self {
        let memory_bytes = config.memory_bytes.unwrap_or_else(limit_bytes);
        let quota_bytes = config.quota_bytes.unwrap_or(safe_quota_bytes(memory_bytes));
        Shares {
            memory_bytes,
            quota_bytes,
            history_bytes: config.history_bytes.unwrap_or(HISTORY_BYTES_DEFAULT.min(quota_bytes / 4)),
            client_bytes: config.client_memory_bytes.unwrap_or(
                (memory_bytes.saturating_sub(2 * FIXED_BYTES) / 4).clamp(CLIENT_BYTES_MIN, CLIENT_BYTES_MAX),
            ),
            log_bytes: (memory_bytes.max(MEMORY_BYTES_MIN) + 4 * FIXED_BYTES) / 16,
        }
    }

    /// Returns this member's quota and history for the other voters, with what its memory allows.
    pub fn shared_settings(&self, config: &Config) -> MemberSettings {
        let quota = Setting {
            value: self.quota_bytes,
            // The operator may overcommit this member's memory, but only with this member's flag.
            cap: Some(safe_quota_bytes(self.memory_bytes).max(self.quota_bytes)),
            is_derived: config.quota_bytes.is_none(),
        };
        let history = Setting {
            value: self.history_bytes.max(HISTORY_BYTES_MIN.get()),
            cap: Some(self.history_cap_bytes()),
            is_derived: config.history_bytes.is_none(),
        };
        [(QUOTA_BYTES.to_owned(), quota), (HISTORY_BYTES.to_owned(), history)].into()
    }

    /// Returns the largest history that leaves half of a safe quota to the keys.
    ///
    /// Only the memory counts. If a flag could raise this cap, then omitting that flag on one member
    /// would shorten the history of all.
    fn history_cap_bytes(&self) -> u64 {
        (safe_quota_bytes(self.memory_bytes) / 2).max(HISTORY_BYTES_MIN.get())
    }

    /// Logs the limits, and warns if they do not fit together.
    pub fn log(&self) {
        let Shares { memory_bytes, quota_bytes, client_bytes, .. } = *self;
        info!(memory_bytes, quota_bytes, client_memory_bytes = client_bytes, "memory limits");
        if quota_bytes > safe_quota_bytes(memory_bytes) || memory_bytes < MEMORY_BYTES_MIN {
            warn!("a full store may exceed the memory limit: lower --quota-bytes, or give this member more memory");
        }
        let cap_bytes = self.history_cap_bytes();
        if self.history_bytes > cap_bytes {
            warn!(cap_bytes, "this member's memory caps the history below --history-bytes; give it more memory");
        }
    }
}

/// Starts a thread that enforces the clients' budget for as long as it exists. A task would not do,
/// because a flood delays all tasks.
///
/// With `process_bytes_max`, the thread also closes the heaviest connections when the resident memory
/// of the process nears that limit.
pub fn enforce_limits(process_bytes_max: Option<u64>, budget: &Arc<Budget>) -> io::Result<()> {
    let budget = Arc::downgrade(budget);
    let log_throttle = LogThrottle::default();
    let enforce = move || {
        while let Some(budget) = budget.upgrade() {
            let millis = match process_bytes_max {
                Some(memory_bytes) => enforce_process_limit(memory_bytes, &budget, &log_throttle),
                None => {
                    budget.enforce(None);
                    SAMPLE_MILLIS_MAX
                }
            };
            drop(budget);
            thread::sleep(Duration::from_millis(millis.clamp(SAMPLE_MILLIS_MIN, SAMPLE_MILLIS_MAX)));
        }
    };
    thread::Builder::new().name("memory".to_owned()).spawn(enforce).map(drop)
}

/// Samples the resident memory once. Returns the milliseconds until the next sample is due.
fn enforce_process_limit(memory_bytes: u64, budget: &Budget, log_throttle: &LogThrottle) -> u64 {
    let headroom_bytes = memory_bytes / HEADROOM_DIVISOR;
    let resident_bytes = resident_bytes().unwrap_or(0).cast_unsigned();
    let free_bytes = memory_bytes.saturating_sub(resident_bytes);
    let is_near_limit = free_bytes < headroom_bytes;
    budget.enforce(is_near_limit.then_some(KEPT_CLIENT_BYTES_MIN.max(free_bytes / 2) as usize));
    if is_near_limit && log_throttle.is_due() {
        warn!(resident_bytes, memory_bytes, "memory is nearly exhausted: large connections are closed");
    }
    free_bytes.checked_sub(headroom_bytes).unwrap_or(free_bytes) / GROWTH_BYTES_PER_MILLI
}

/// A member holds the store twice while it installs a snapshot.
fn safe_quota_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes.max(MEMORY_BYTES_MIN) - FIXED_BYTES) / 3
}

/// Returns the lowest of the machine's memory and the limits of a container or a service manager.
fn limit_bytes() -> u64 {
    let machine = Some(machine_bytes()).filter(|bytes| *bytes > 0);
    let own_cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroup = cgroup_limit_bytes(Path::new("/sys/fs/cgroup"), &own_cgroups);
    let limits = [machine, cgroup, getrlimit(Resource::Data).current, getrlimit(Resource::As).current];
    limits.into_iter().flatten().min().unwrap_or_else(|| {
        warn!(memory_bytes = FALLBACK_BYTES, "cannot determine the memory size; set --memory-bytes");
        FALLBACK_BYTES
    })
}

/// Returns the size of the machine's memory, or 0 if it is unknown.
#[cfg(target_os = "linux")]
fn machine_bytes() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix(" kB"));
    total.and_then(|kibibytes| kibibytes.trim().parse::<u64>().ok()).unwrap_or(0) * 1024
}

#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> u64 {
    let mut system = sysinfo::System::new();
    system.refresh_memory();
    system.total_memory()
}

/// Returns the lowest limit of this process' cgroup and its ancestors, in cgroup v1 or v2.
///
/// systemd sets `MemoryMax=` on the service or on a slice above it. A container sees its own cgroup
/// at the root, whatever the path says.
fn cgroup_limit_bytes(root: &Path, own_cgroups: &str) -> Option<u64> {
    let mut limits = Vec::new();
    for line in own_cgroups.lines().chain(["0::/", "1:memory:/"]) {
        let (mount, files, path) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", path] => (root.to_owned(), &["memory.max", "memory.high"][..], path),
            [_, controllers, path] if controllers.split(',').any(|name| name == "memory") => {
                (root.join("memory"), &["memory.limit_in_bytes"][..], path)
            }
            _ => continue,
        };
        for cgroup in Path::new(path.trim_start_matches('/')).ancestors() {
            let texts = files.iter().filter_map(|file| fs::read_to_string(mount.join(cgroup).join(file)).ok());
            limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_cgroup_limit_applies() {
        let service = "0::/system.slice/raftkv.service";
        for (own, files, limit) in [
            (service, &[("system.slice/raftkv.service/memory.max", "300\n"), ("memory.max", "900")][..], Some(300)),
            (
                service,
                &[("system.slice/raftkv.service/memory.max", "max"), ("system.slice/memory.high", "400")],
                Some(400),
            ),
            (service, &[("system.slice/other.service/memory.max", "100")], None),
            ("0::/../host/path", &[("memory.max", "500")], Some(500)),
            ("3:cpu:/x\n2:blkio,memory:/a/b", &[("memory/a/memory.limit_in_bytes", "600")], Some(600)),
        ] {
            let root = tempfile::tempdir().unwrap();
            for (path, text) in files.iter().map(|(path, text)| (root.path().join(path), text)) {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(cgroup_limit_bytes(root.path(), own), limit, "{files:?}");
        }
    }
}
