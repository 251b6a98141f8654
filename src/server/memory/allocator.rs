//! Makes mimalloc return freed memory to the system. This affects the whole process.

#![expect(unsafe_code, reason = "these calls have no safe interface")]

use libmimalloc_sys::{mi_collect, mi_option_set, mi_option_t};
use raftkv_base::blocking;

/// Options from `mimalloc.h`. The bindings have no names for them.
const PURGE_DELAY: mi_option_t = 15;
const PAGE_MAX_RECLAIM: mi_option_t = 41;

/// How many abandoned pages of each size class a thread may reclaim.
///
/// A thread that frees a block in such a page becomes its owner, and only the owner can release a
/// page. Without a limit, the thread that has replayed the log would keep its sparse pages forever.
const RECLAIMED_PAGES_MAX: libc::c_long = 4;

/// Up to this memory limit, the allocator must not keep freed memory. By default it waits for a
/// second, which is enough for large requests to leave 150 MiB behind.
const TIGHT_BYTES_MAX: u64 = 2 << 30;

/// Sets the allocator's options for this memory limit.
pub fn tune(memory_bytes: u64) {
    #[cfg(target_os = "linux")]
    disable_huge_pages();
    // SAFETY: the call writes one integer, which the allocator may read at any time.
    let set = |option, value| unsafe { mi_option_set(option, value) };
    set(PAGE_MAX_RECLAIM, RECLAIMED_PAGES_MAX);
    if memory_bytes <= TIGHT_BYTES_MAX {
        set(PURGE_DELAY, 0);
    }
}

/// Turns transparent huge pages off. With them, the kernel would make the released gaps between the
/// pages in use resident again, 2 MiB at a time.
#[cfg(target_os = "linux")]
fn disable_huge_pages() {
    let disabled: libc::c_ulong = 1;
    let unused: libc::c_ulong = 0;
    // SAFETY: the call takes no pointers, and only sets a flag of this process.
    if unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, disabled, unused, unused, unused) } != 0 {
        tracing::debug!(error = %std::io::Error::last_os_error(), "cannot disable transparent huge pages");
    }
}

/// Returns the empty pages to the system. In an idle process, the allocator would keep them.
///
/// mimalloc calls this *purging*.
pub(super) async fn release_empty_pages() {
    // SAFETY: any thread may collect at any time, and only free blocks are affected.
    let collect = |purges| unsafe { mi_collect(purges) };
    // Only this thread can give up its own pages. Another thread then purges them, because
    // purging gigabytes would delay the clients of this one.
    collect(false);
    blocking::run(move || collect(true)).await;
}
