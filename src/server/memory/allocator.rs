//! Makes mimalloc return freed memory to the system. This affects the whole process.

#![expect(unsafe_code, reason = "these calls have no safe interface")]

use libmimalloc_sys::{mi_collect, mi_option_set, mi_option_t};
use raftkv_net::blocking;

/// `mi_option_purge_delay` in `mimalloc.h`. The bindings have no name for it.
const PURGE_DELAY: mi_option_t = 15;

/// Up to this memory limit, the allocator must not keep freed memory.
const TIGHT_BYTES_MAX: u64 = 2 << 30;

/// Makes the allocator return freed memory immediately, if memory is tight. By default it waits for
/// a second, which is enough for large requests to leave 150 MiB behind.
pub fn tune(memory_bytes: u64) {
    #[cfg(target_os = "linux")]
    disable_huge_pages();
    if memory_bytes <= TIGHT_BYTES_MAX {
        // SAFETY: the call writes one integer, which the allocator may read at any time.
        unsafe { mi_option_set(PURGE_DELAY, 0) };
    }
}

/// Where transparent huge pages are always on, the kernel would fill the gaps between the pages in use
/// again, 2 MiB at a time.
#[cfg(target_os = "linux")]
fn disable_huge_pages() {
    let [disabled, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the call takes no pointers, and only sets a flag of this process.
    if unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, disabled, unused, unused, unused) } != 0 {
        tracing::debug!(error = %std::io::Error::last_os_error(), "cannot disable transparent huge pages");
    }
}

/// Returns the empty pages to the system. In an idle process, the allocator would keep them.
pub(super) async fn release_empty_pages() {
    // SAFETY: any thread may collect at any time, and only free blocks are affected.
    let collect = |purges| unsafe { mi_collect(purges) };
    // Only this thread can give up its own pages. Purging gigabytes would delay its clients.
    collect(false);
    blocking::run(move || collect(true)).await;
}
