//! Measures how much memory this process uses.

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
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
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
}
