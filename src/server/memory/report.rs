//! Reports a breakdown of the memory use, and a limit that was lowered while the member runs.
//!
//! *Overhead* is measured memory that no estimate explains, such as fragmentation.

use std::sync::Arc;

use raftkv_config::shares::safe_quota_bytes;
use raftkv_diagnosis::{ClusterProblem, ProblemKind};
use raftkv_front_end::metrics::Metrics;
use raftkv_log::MemberId;
use raftkv_store::settings::format_bytes;
use raftkv_store::{DataMemory, MemoryStatus, Service};
use tokio::sync::watch;

use super::measurement::Measurement;

/// Reports each measurement to the service, until the measurements end. `initial_bytes` is the
/// limit from which the member has derived its shares.
pub async fn run(
    service: Service,
    initial_bytes: u64,
    mut measurements: watch::Receiver<Measurement>,
    metrics: Arc<Metrics>,
) {
    measurements.mark_changed();
    while measurements.changed().await.is_ok() {
        let measurement = *measurements.borrow_and_update();
        let limit_bytes = measurement.lowest().limit_bytes;
        metrics.memory_limit_bytes.set(limit_bytes.try_into().unwrap_or(i64::MAX));
        let lowered = lowered_limit(service.id(), initial_bytes, limit_bytes);
        service.report_problems("memory limit", Vec::from_iter(lowered));
        service.report_memory(divide(&measurement, &service.data_memory()));
    }
}

/// Returns a problem if the limit has fallen. The quota and the other shares follow it only at the
/// next start.
fn lowered_limit(id: MemberId, initial_bytes: u64, limit_bytes: u64) -> Option<ClusterProblem> {
    if limit_bytes >= initial_bytes {
        return None;
    }
    let [initial, limit, quota] = [initial_bytes, limit_bytes, safe_quota_bytes(limit_bytes)].map(format_bytes);
    let cause = format!(
        "the memory limit of member {id} has fallen from {initial} to {limit}, which is enough for {quota} of data"
    );
    // Only this member rejects a deletion that its memory cannot hold.
    let action = format!(
        "raise the limit again. Until then, send large deletions only to member {id}, which rejects those that would \
         exhaust its memory"
    );
    Some(ProblemKind::MemoryTooSmall.problem(Some(id), cause, action))
}

/// Breaks the measured memory down by purpose. If the estimates add up to more than was measured,
/// the history's figure is reduced, because the history shares values with the store.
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

#[cfg(test)]
mod tests {
    use super::super::measurement::LimitUsage;
    use super::*;

    const MIB: u64 = 1 << 20;

    fn data(store_bytes: u64) -> DataMemory {
        let history_bytes = (32 * MIB).max(store_bytes / 8);
        DataMemory { store_bytes, history_bytes, log_bytes: 8 * MIB, ..DataMemory::default() }
    }

    fn measurement(limit_bytes: u64, heap_bytes: u64, clients_bytes: u64) -> Measurement {
        let process = LimitUsage { limit_bytes, own_bytes: heap_bytes, others_bytes: 0 };
        Measurement { process, cgroup: None, heap_bytes, clients_bytes, socket_bytes: 0 }
    }

    #[test]
    fn only_a_lowered_limit_is_a_problem() {
        let [lowered, same, raised] =
            [256, 1024, 2048].map(|limit| lowered_limit(MemberId(2), 1024 * MIB, limit * MIB));
        let ClusterProblem { cause, action, .. } = lowered.unwrap();
        assert!(cause.contains("member 2 has fallen from 1GiB to 256MiB, which is enough for 64MiB"), "{cause}");
        assert!(action.starts_with("raise the limit"));
        assert_eq!((same, raised), (None, None));
    }

    #[test]
    fn parts_add_up_to_the_measurement() {
        for (used, parts) in [(160, [100, 32, 8, 5, 15]), (120, [100, 7, 8, 5, 0])] {
            let status = divide(&measurement(256 * MIB, used * MIB, 5 * MIB), &data(100 * MIB));
            assert_eq!(status.parts().map(|(_, bytes)| bytes / MIB), parts);
        }
    }
}
