//! Adjusts the limit on open files and the allocator, which affect the whole process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use crate::config::Config;
use crate::server::Shares;

/// macOS reports no hard limit on open files, but may reject a soft limit above this.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Up to this memory limit, the allocator must not keep freed memory.
const TIGHT_BYTES_MAX: u64 = 2 << 30;

/// Raises the soft limit on open files to the hard limit.
pub fn raise_open_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = limit.maximum.or(limit.current.map(|current| current.max(MACOS_OPEN_MAX)));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: raised, ..limit }) {
        warn!(%error, "cannot raise the open file limit");
    }
}

/// Makes the allocator return freed memory immediately, if memory is tight. By default it waits for
/// a second, which is enough for large requests to leave 150 MiB behind.
#[expect(unsafe_code, reason = "mimalloc has no safe interface for its options")]
pub fn tune_allocator(config: &Config) {
    /// `mi_option_purge_delay` in `mimalloc.h`. The bindings have no name for it.
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    if Shares::new(config).memory_bytes <= TIGHT_BYTES_MAX {
        // SAFETY: the call writes one integer, which the allocator may read at any time.
        unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, 0) };
    }
}
