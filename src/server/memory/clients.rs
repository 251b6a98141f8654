//! Closes client connections while memory is nearly exhausted, if that can free enough of it.
//!
//! The measuring thread calls [`enforce`] after each measurement. The *headroom* is the tenth of
//! the memory limit that should stay free. Memory is *nearly exhausted* if less is free. The
//! *budget* counts the memory that client connections hold.

use raftkv_base::LogThrottle;
use raftkv_memory_budget::Budget;
use tracing::warn;

use super::measurement::LimitUsage;

/// Clients always keep this much, so that probes and deletions work.
const KEPT_BYTES_MIN: u64 = 8 << 20;

/// Limits the clients to what the memory allows.
pub fn enforce(usage: LimitUsage, budget: &Budget, log_throttle: &LogThrottle) {
    let clients_bytes = budget.used_bytes() as u64;
    let allowed_bytes = allowed_bytes(usage);
    budget.enforce(allowed_bytes.map(|bytes| bytes as usize));
    if let Some(allowed_bytes) = allowed_bytes
        && log_throttle.is_due()
    {
        let LimitUsage { limit_bytes, own_bytes: used_bytes, others_bytes } = usage;
        let remedy = if clients_bytes > allowed_bytes {
            "closing connections"
        } else {
            "clients are not the cause; check other processes, or give this member more memory"
        };
        warn!(limit_bytes, used_bytes, clients_bytes, others_bytes, "memory is nearly exhausted: {remedy}");
    }
}

/// Returns how much the clients may keep, or `None` if enough memory is free.
fn allowed_bytes(usage: LimitUsage) -> Option<u64> {
    let headroom_bytes = usage.headroom_bytes();
    if !usage.is_nearly_exhausted() {
        return None;
    }
    let allowed_bytes = if usage.others_bytes > headroom_bytes {
        // Other processes cause the shortage. Closing connections can end it only if the clients
        // hold more than the headroom.
        headroom_bytes
    } else {
        // The clients may hold much more than the budget has charged them. So the less memory is
        // free, the less they may keep.
        usage.free_bytes()
    };
    Some(allowed_bytes.max(KEPT_BYTES_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_give_way_only_if_that_helps() {
        for (own, others, allowed) in [
            (900, 0, None),
            (920, 0, Some(80)),
            (910, 10, Some(80)),
            (1100, 0, Some(8)),
            (50, 850, None),
            (50, 945, Some(100)),
        ] {
            let usage = LimitUsage { limit_bytes: 1000 << 20, own_bytes: own << 20, others_bytes: others << 20 };
            assert_eq!(allowed_bytes(usage).map(|bytes| bytes >> 20), allowed, "{usage:?}");
        }
    }
}
