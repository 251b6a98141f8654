//! Lets the tasks of the backup schedule wait for a condition, such as a deadline or new changes to
//! archive, by polling it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior, interval};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Paces one task. Each task has its own poller, so that a task that waits for a hung backup target
/// delays no other task.
///
/// The journal changes with every write, so notifications would cost more than polling.
pub struct Poller(Interval);

impl Poller {
    pub fn new() -> Self {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Poller(ticks)
    }

    /// Waits until one poll interval has passed since the last tick. The first tick is immediate.
    pub async fn tick(&mut self) {
        self.0.tick().await;
    }

    /// Waits for the next tick at which `condition` holds.
    pub async fn until(&mut self, mut condition: impl FnMut() -> bool) {
        loop {
            self.tick().await;
            if condition() {
                return;
            }
        }
    }
}

/// A flag that a task polls. Setting the flag asks the task to do its work now.
#[derive(Default)]
pub struct PollTrigger(AtomicBool);

impl PollTrigger {
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub fn clear(&self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
