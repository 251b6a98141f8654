//! Runs a unit test under many interleavings of its threads, with shuttle.
//!
//! Only one thread runs at a time. Shuttle may switch to another before each access to a
//! [`Preemptible`](raftkv_base::Preemptible) value. `tests/support/interleavings/README.md` lists
//! the tests.

use std::sync::LazyLock;
use std::time::Duration;

use raftkv_base::preemptible::{self, ThreadState};
pub use shuttle::future::block_on;
use shuttle::scheduler::PctScheduler;
pub use shuttle::thread::spawn;
use shuttle::{Config, Runner};
use tokio::runtime::{Builder, Runtime};

/// The seed is fixed, so a test that fails does so in every run.
const SEED: u64 = 1;
const SCHEDULES: usize = 500;
/// The scheduler looks for bugs that need up to this many accesses in a particular order.
const BUG_DEPTH_MAX: usize = 3;

/// Lets the code under test create timers. It is never dropped, because that would wake the threads
/// of a failed test outside of shuttle.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread().enable_time().start_paused(true).build().expect("it needs no resources")
});

/// Runs `test` once for each schedule. It must start its threads with [`spawn`], and wait for
/// futures with [`block_on`]. Tokio's timers never fire, so no timeout can hide a lost wake-up.
///
/// # Panics
///
/// Panics if `test` does, or if all its threads wait. Shuttle reports that as a deadlock.
pub fn explore(test: impl Fn() + Send + Sync + 'static) {
    let _context = RUNTIME.enter();
    let scheduler = PctScheduler::new_from_seed(SEED, BUG_DEPTH_MAX, SCHEDULES);
    preemptible::with_scheduler(switch, || Runner::new(scheduler, Config::new()).run(test));
}

fn switch(state: ThreadState) {
    match state {
        // The destructors of a failed test run without interruption.
        ThreadState::Runnable if std::thread::panicking() => {}
        // Shuttle has no clock. Its `sleep` only lets the scheduler choose the next thread.
        ThreadState::Runnable => shuttle::thread::sleep(Duration::ZERO),
        ThreadState::Blocked => shuttle::thread::yield_now(),
    }
}
