//! Reports how the memory divides, and the member's *capacity*: the largest store that it can hold.
//!
//! The lowest capacity among the voters caps the quota. With the default shares, it stays above the
//! quota. It matters if an operator raises `--quota-bytes`, or lowers the limit of a running
//! member.
//!
//! *Overhead* is measured memory that no estimate explains, such as fragmentation.

use std::sync::Arc;

use raftkv_front_end::metrics::Metrics;
use raftkv_store::state::HISTORY_BYTES_MIN;
use raftkv_store::{DataMemory, MemoryStatus, Service};
use tokio::sync::watch;

use super::measurement::Measurement;

/// A quarter of the limit is the *reserve*, for the log, the clients and the headroom. The store,
/// its history and their overhead may take the rest.
const RESERVE_DIVISOR: u64 = 4;

/// While all keys are deleted, the reserve may shrink to an eighth of the limit.
const DELETION_RESERVE_DIVISOR: u64 = 8;

/// The overhead that counts against the store is at most 16 MiB plus a quarter of the data.
/// Defragmentation removes anything above that, unless it belongs to clients.
const OVERHEAD_BASE_BYTES: u64 = 16 << 20;
const OVERHEAD_DIVISOR: u64 = 4;

/// Reports each measurement to the service, until the measurements end.
pub async fn report(service: Service, mut measurements: watch::Receiver<Measurement>, metrics: Arc<Metrics>) {
    let mut overhead_bytes = 0;
    measurements.mark_changed();
    while measurements.changed().await.is_ok() {
        let measurement = *measurements.borrow_and_update();
        let data = service.data_memory();
        let limit_bytes = measurement.lowest().limit_bytes;
        overhead_bytes = store_overhead_bytes(&measurement, &data, overhead_bytes);
        service.report_memory(divide(&measurement, &data), capacity_bytes(limit_bytes, &data, overhead_bytes));
        metrics.memory_limit_bytes.set(limit_bytes.try_into().unwrap_or(i64::MAX));
    }
}

/// Divides the measured memory. If the estimates exceed it, the history gets less, because it
/// shares values with the store.
fn divide(measurement: &Measurement, data: &DataMemory) -> MemoryStatus {
    let usage = measurement.lowest();
    let mut left_bytes = usage.own_bytes;
    let mut take = |estimate: u64| {
        let bytes = estimate.min(left_bytes);
        left_bytes -= bytes;
        bytes
    };
    MemoryStatus {
        limit_bytes: usage.limit_bytes,
        used_bytes: usage.own_bytes,
        others_bytes: usage.others_bytes,
        is_nearly_exhausted: measurement.tightest().is_nearly_exhausted(),
        store_bytes: take(data.store_bytes),
        log_bytes: take(data.log_bytes),
        clients_bytes: take(measurement.clients_bytes + measurement.socket_bytes),
        history_bytes: take(data.history_bytes),
        overhead_bytes: left_bytes,
    }
}

/// Returns the overhead that counts against the store. It does not rise while a snapshot holds a
/// copy.
fn store_overhead_bytes(measurement: &Measurement, data: &DataMemory, previous_bytes: u64) -> u64 {
    let data_bytes = data.store_bytes + data.history_bytes;
    let measured_bytes = measurement.heap_bytes.saturating_sub(data_bytes + data.log_bytes + measurement.clients_bytes);
    let bytes = measured_bytes.min(OVERHEAD_BASE_BYTES + data_bytes / OVERHEAD_DIVISOR);
    if data.has_copies { bytes.min(previous_bytes) } else { bytes }
}

/// Returns the capacity, in bytes as the quota counts them. A store of that size leaves the reserve
/// free, and also leaves room to delete all keys at once.
fn capacity_bytes(limit_bytes: u64, data: &DataMemory, overhead_bytes: u64) -> u64 {
    let reserve_bytes = limit_bytes / RESERVE_DIVISOR;
    // The writes that fill the store also fill the minimum history, which the quota does not count.
    let history_bytes = data.history_bytes.max(HISTORY_BYTES_MIN.get().min(reserve_bytes));
    let room_bytes = limit_bytes.saturating_sub(history_bytes + overhead_bytes);

    let deletion_reserve_bytes = limit_bytes / DELETION_RESERVE_DIVISOR;
    // The extra memory that a deletion needs per byte of the store. The divisor has a minimum,
    // because the few keys of a small store do not predict the later ones.
    let deletion_share = data.deletion_bytes as f64 / data.store_bytes.max(deletion_reserve_bytes) as f64;
    // The largest store that fits together with its deletion. For example, with 600 MiB above the
    // deletion reserve and a share of 0.5, that is 400 MiB.
    let deletable_bytes = room_bytes.saturating_sub(deletion_reserve_bytes) as f64 / (1.0 + deletion_share);

    let store_bytes_max = room_bytes.saturating_sub(reserve_bytes).min(deletable_bytes as u64);
    // `store_bytes` is the store's memory, and `size_bytes` is what the quota counts. The capacity
    // is `size_bytes` plus the growth that is left, `store_bytes_max - store_bytes`.
    (data.size_bytes + store_bytes_max).saturating_sub(data.store_bytes)
}

#[cfg(test)]
mod tests {
    use raftkv_config::shares::safe_quota_bytes;

    use super::super::measurement::Usage;
    use super::*;

    const MIB: u64 = 1 << 20;

    fn data(store_bytes: u64) -> DataMemory {
        let history_bytes = (32 * MIB).max(store_bytes / 8);
        DataMemory { store_bytes, history_bytes, log_bytes: 8 * MIB, size_bytes: store_bytes, ..DataMemory::default() }
    }

    fn measurement(limit_bytes: u64, heap_bytes: u64, clients_bytes: u64) -> Measurement {
        let process = Usage { limit_bytes, own_bytes: heap_bytes, others_bytes: 0 };
        Measurement { process, cgroup: None, heap_bytes, clients_bytes, socket_bytes: 0 }
    }

    /// The previous overhead is 10 MiB.
    fn capacity(measurement: Measurement, data: DataMemory) -> u64 {
        capacity_bytes(measurement.lowest().limit_bytes, &data, store_overhead_bytes(&measurement, &data, 10 * MIB))
    }

    #[test]
    fn only_the_store_lowers_the_capacity() {
        let capacity = |heap, clients, data| capacity(measurement(256 * MIB, heap * MIB, clients * MIB), data) / MIB;
        let store = data(100 * MIB);
        assert_eq!(capacity(150, 0, store), 150);
        assert_eq!(capacity(170, 0, store), 130, "its overhead has grown");
        assert_eq!(capacity(240, 90, store), 150, "clients hold the rest");
        assert_eq!(capacity(240, 0, DataMemory { has_copies: true, ..store }), 150, "a snapshot holds the rest");
        assert_eq!(capacity(150, 0, DataMemory { deletion_bytes: 100 * MIB, ..store }), 91, "its values are tiny");
        assert_eq!(capacity(10, 0, DataMemory::default()), 150, "the history will grow");
    }

    #[test]
    fn unexplained_memory_leaves_the_default_quota() {
        for limit_bytes in [128, 256, 1024, 65_536].map(|mebibytes| mebibytes * MIB) {
            let quota_bytes = safe_quota_bytes(limit_bytes);
            let tiny_values = DataMemory { deletion_bytes: quota_bytes / 10 * 11, ..data(quota_bytes) };
            assert!(capacity(measurement(limit_bytes, limit_bytes, 0), tiny_values) > quota_bytes);
        }
    }

    #[test]
    fn parts_add_up_to_the_measurement() {
        for (used, parts) in [(160, [100, 32, 8, 5, 15]), (120, [100, 7, 8, 5, 0])] {
            let status = divide(&measurement(256 * MIB, used * MIB, 5 * MIB), &data(100 * MIB));
            assert_eq!(status.parts().map(|(_, bytes)| bytes / MIB), parts);
        }
    }
}
