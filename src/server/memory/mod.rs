//! Keeps a member within its memory limit. `docs/design/limits.md` explains the rules.
//!
//! [`Shares`](raftkv_config::Shares) divides the limit at startup. Then one thread measures
//! the memory, and each remedy acts on its measurements:
//!
//! | Module | Job |
//! |---|---|
//! | `measurement` | Measures the memory that the kernel counts |
//! | `clients` | Closes connections, if clients hold the memory |
//! | `snapshots` | Aborts a snapshot or a backup, if its copy of the store holds the memory |
//! | `defragment`, `allocator` | Free pages, if the allocator holds the memory |
//! | `report` | Shows the measurements in the status and the verdict |

pub mod allocator;
mod clients;
mod defragment;
mod measurement;
mod report;
mod snapshots;

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use raftkv_base::LogThrottle;
use raftkv_front_end::metrics::Metrics;
use raftkv_log::internal::ReplayHook;
use raftkv_memory_budget::Budget;
use raftkv_store::{Service, Store};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

pub use self::measurement::Meter;
use self::measurement::{LimitUsage, Measurement};
use self::snapshots::CopyLimit;

/// The assumed peak growth of the process. With 200 MiB of room, the next measurement is due in 100
/// ms.
const GROWTH_BYTES_PER_MILLI: u64 = 2 << 20;
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Returns a hook that defragments the store if memory is short while the log is replayed. A replay
/// fragments the memory as the original writes did.
pub fn defragment_during_replay(meter: Arc<Meter>) -> ReplayHook {
    let no_clients = Budget::unlimited();
    ReplayHook::new(move |store: &mut Store| {
        if defragment::is_urgent(&meter.measure(&no_clients)) {
            store.defragment_at_once();
        }
    })
}

/// Returns a task that warns if the data outgrows the memory while it loads. Otherwise the kernel's
/// OOM killer would end the process without a line in its log.
pub fn warn_during_start(meter: Arc<Meter>) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        let no_clients = Budget::unlimited();
        let mut measurement = meter.measure(&no_clients);
        while !measurement.tightest().is_nearly_exhausted() {
            tokio::time::sleep(interval(&measurement)).await;
            measurement = meter.measure(&no_clients);
        }
        let LimitUsage { limit_bytes, own_bytes: used_bytes, others_bytes } = measurement.tightest();
        warn!(
            limit_bytes,
            used_bytes, others_bytes, "memory is nearly exhausted at startup; give this member more memory"
        );
    }))
}

/// Starts the memory control. Without a meter, it only enforces the client budget.
pub fn start(
    meter: Option<Arc<Meter>>,
    limit_bytes: u64,
    service: &Service,
    budget: &Arc<Budget>,
    metrics: &Arc<Metrics>,
) -> io::Result<()> {
    if let Some(meter) = meter {
        let (sender, measurements) = watch::channel(meter.measure(budget));
        let copies = CopyLimit::new(service.snapshot_copies(), &measurements.borrow());
        tokio::spawn(report::run(service.clone(), limit_bytes, measurements.clone(), metrics.clone()));
        tokio::spawn(defragment::run(service.clone(), measurements, metrics.clone()));
        let budget = Arc::downgrade(budget);
        // The measurements need their own thread, because a flood of requests delays all tasks.
        thread::Builder::new().name("memory".to_owned()).spawn(move || measure(&meter, &budget, copies, &sender))?;
    } else {
        let budget = budget.clone();
        tokio::spawn(async move {
            loop {
                budget.enforce(None);
                tokio::time::sleep(INTERVAL_MAX).await;
            }
        });
    }
    Ok(())
}

/// Measures the memory in a loop, and closes connections or aborts snapshots if it runs short.
/// Returns once the budget is dropped.
fn measure(meter: &Meter, budget: &Weak<Budget>, mut copies: CopyLimit, measurements: &watch::Sender<Measurement>) {
    let log_throttle = LogThrottle::default();
    while let Some(budget) = budget.upgrade() {
        let measurement = meter.measure(&budget);
        clients::enforce(measurement.tightest(), &budget, &log_throttle);
        drop(budget);
        copies.enforce(&measurement);
        measurements.send_replace(measurement);
        thread::sleep(interval(&measurement));
    }
}

/// Returns when the next measurement is due.
fn interval(measurement: &Measurement) -> Duration {
    let usage = measurement.tightest();
    // How much the process can grow before it reaches the headroom, which should stay free. If it
    // is already using the headroom, how much it can grow before it reaches the limit.
    let room_bytes =
        if usage.is_nearly_exhausted() { usage.free_bytes() } else { usage.free_bytes() - usage.headroom_bytes() };
    Duration::from_millis(room_bytes / GROWTH_BYTES_PER_MILLI).clamp(INTERVAL_MIN, INTERVAL_MAX)
}
