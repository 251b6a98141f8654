//! Operating system support for the current process: memory limits and usage, the limit on open
//! files, signals, child processes, and cleanup after a kill.

// Skip this crate on Windows. Its compile errors would bury the explanation from the
// `compile_error!` in crates/support/tls/src/lib.rs.
#![cfg(unix)]

pub mod cgroup;
mod memory_limit;
mod memory_usage;
mod open_files;
mod process_group;
mod signals;
mod watchdog;

pub use self::memory_limit::MemoryLimit;
pub use self::memory_usage::{ProcessMemory, process_memory};
pub use self::open_files::raise_open_files_limit;
pub use self::process_group::{ProcessGroup, reap_orphans};
pub use self::signals::Signals;
pub use self::watchdog::Watchdog;
