//! Keeps a member within its memory limit. `docs/design/limits.md` explains the rules.
//!
//! One thread measures the memory, and each remedy acts on its measurements:
//!
//! ```text
//! shares.rs       divides the limit at startup
//! measurement.rs  what the kernel counts          cgroup.rs     its files
//! clients.rs      closes connections, if clients hold the memory
//! defragment.rs   frees pages, if the allocator holds it       allocator.rs  its settings
//! store.rs        lowers the quota, if the store holds it
//! ```

pub mod allocator;
mod cgroup;
mod clients;
mod defragment;
mod measurement;
mod shares;
mod store;

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use raftkv_api::metrics::Metrics;
use raftkv_base::LogThrottle;
use raftkv_budget::Budget;
use raftkv_kv::Service;
use raftkv_log::MemoryProbe;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

pub use self::measurement::{HEADROOM_DIVISOR, Meter};
use self::measurement::{Measurement, Usage};
pub use self::shares::Shares;

/// The next measurement is due before the process could reach the headroom or the limit at this rate.
const GROWTH_BYTES_PER_MILLI: u64 = 2 << 20;
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Returns a probe that tells the replay of the log when to defragment the store. A replay fragments
/// the memory as the original writes did.
pub fn probe(meter: Arc<Meter>) -> MemoryProbe {
    let no_clients = Budget::unlimited();
    MemoryProbe(Arc::new(move || defragment::is_urgent(&meter.measure(&no_clients))))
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
        let Usage { limit_bytes, own_bytes: used_bytes, others_bytes } = measurement.tightest();
        warn!(limit_bytes, used_bytes, others_bytes, "memory is nearly exhausted at startup: give this member more");
    }))
}

/// Starts the memory control. Without a meter, it only enforces the client budget and the capacities
/// of the other voters.
pub fn start(
    meter: Option<Arc<Meter>>,
    service: &Service,
    budget: &Arc<Budget>,
    metrics: &Arc<Metrics>,
) -> io::Result<()> {
    if let Some(meter) = meter {
        let (sender, measurements) = watch::channel(meter.measure(budget));
        tokio::spawn(store::report(service.clone(), measurements.clone(), metrics.clone()));
        tokio::spawn(defragment::run(service.clone(), measurements, metrics.clone()));
        let budget = Arc::downgrade(budget);
        // A task would not do, because a flood delays all tasks.
        thread::Builder::new().name("memory".to_owned()).spawn(move || measure(&meter, &budget, &sender))?;
    } else {
        let budget = budget.clone();
        tokio::spawn(async move {
            loop {
                budget.enforce(None);
                tokio::time::sleep(INTERVAL_MAX).await;
            }
        });
    }
    tokio::spawn(service.clone().follow_capacities());
    Ok(())
}

/// Measures the memory and limits the clients, for as long as their budget exists.
fn measure(meter: &Meter, budget: &Weak<Budget>, measurements: &watch::Sender<Measurement>) {
    let log_throttle = LogThrottle::default();
    while let Some(budget) = budget.upgrade() {
        let measurement = meter.measure(&budget);
        clients::enforce(measurement.tightest(), &budget, &log_throttle);
        drop(budget);
        measurements.send_replace(measurement);
        thread::sleep(interval(&measurement));
    }
}

/// Returns when the next measurement is due.
fn interval(measurement: &Measurement) -> Duration {
    let usage = measurement.tightest();
    let room_bytes = usage.free_bytes().checked_sub(usage.headroom_bytes()).unwrap_or(usage.free_bytes());
    Duration::from_millis(room_bytes / GROWTH_BYTES_PER_MILLI).clamp(INTERVAL_MIN, INTERVAL_MAX)
}
