//! Runs blocking work, such as disk I/O, outside of the async tasks.
//!
//! The simulation must be deterministic, so it runs such work *in place*: on its only thread, with
//! simulated delays. A release build lacks that mode, unless it has the feature `testing`.

use std::cell::Cell;
use std::future::pending;
use std::time::{Duration, Instant};
use std::{io, thread};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, block_in_place, spawn_blocking, yield_now};
use tokio::time::sleep;

thread_local! {
    /// Set if work runs in place. The function returns the simulated delay before and after each
    /// piece of work.
    static IN_PLACE: Cell<Option<fn() -> Duration>> = const { Cell::new(None) };
}

/// Runs `work` on a thread that may block.
///
/// If the runtime shuts down first, this waits until the shutdown drops the caller, too.
///
/// # Panics
///
/// Panics if `work` does, or outside of a Tokio runtime.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if let Some(delay) = in_place_delay() {
        // Boxed, so that the timers do not enlarge the futures of the server.
        Box::pin(pause(delay())).await;
        let output = work();
        Box::pin(pause(delay())).await;
        return output;
    }
    finished(spawn_blocking(work)).await
}

async fn pause(delay: Duration) {
    if !delay.is_zero() {
        sleep(delay).await;
        // If the simulation has killed the process at this instant, its tasks are aborted first.
        yield_now().await;
    }
}

/// Runs `work`. If `is_long`, this thread first hands its other tasks to another thread, so that
/// the raft node and other clients do not wait.
pub fn offload<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    let has_other_threads =
        || Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_long && has_other_threads() { block_in_place(work) } else { work() }
}

/// Slows background work down to a tenth of its speed, so that requests rarely wait for the CPU or
/// the disk. As an [`io::Write`], it discards its input and pauses at each write.
#[derive(Debug, Default)]
pub struct Throttle {
    resumed_at: Option<Instant>,
}

impl Throttle {
    /// Work runs for at least this long between two pauses.
    const SLICE: Duration = Duration::from_micros(200);
    /// The longest pause. Pauses are capped because a slice of work also seems long if the thread
    /// was preempted during it.
    const PAUSE_MAX: Duration = Duration::from_millis(20);

    /// Blocks for nine times as long as the caller has worked since the last pause.
    pub fn pause(&mut self) {
        let worked = self.resumed_at.get_or_insert_with(Instant::now).elapsed();
        if worked >= Self::SLICE && !is_in_place() {
            thread::sleep((9 * worked).min(Self::PAUSE_MAX));
            self.resumed_at = Some(Instant::now());
        }
    }
}

impl io::Write for Throttle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pause();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer without a buffer, which calls a function for each [`write`](io::Write::write).
pub struct WriteFn<F: FnMut(&[u8]) -> io::Result<usize>>(pub F);

impl<F: FnMut(&[u8]) -> io::Result<usize>> io::Write for WriteFn<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Drops a value on a thread that may block, because freeing it takes long. The simulation drops it
/// at once.
pub fn drop_later(value: impl Send + 'static) {
    if !is_in_place() {
        spawn_blocking(move || drop(value));
    }
}

/// Waits for a task, and handles a panic or a runtime shutdown as [`run`] does.
pub async fn finished<T>(task: impl Future<Output = Result<T, JoinError>>) -> T {
    match outcome(task.await) {
        Some(outcome) => outcome,
        None => pending().await,
    }
}

/// Returns a task's result, or `None` if the runtime is shutting down. Propagates a panic.
pub fn outcome<T>(ended: Result<T, JoinError>) -> Option<T> {
    match ended.map_err(JoinError::try_into_panic) {
        Ok(outcome) => Some(outcome),
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_cancelled)) => None,
    }
}

/// Whether this thread runs a simulation, which must use no other threads and no real randomness.
#[inline]
pub fn is_in_place() -> bool {
    in_place_delay().is_some()
}

#[inline]
fn in_place_delay() -> Option<fn() -> Duration> {
    if cfg!(any(debug_assertions, feature = "testing")) { IN_PLACE.get() } else { None }
}

/// Makes [`run`] do its work on the current thread from now on.
///
/// The simulation uses it. One thread keeps the order of events the same in each run, and simulated
/// disks never block.
#[cfg(any(debug_assertions, feature = "testing"))]
pub fn in_place() {
    in_place_with_delay(|| Duration::ZERO);
}

/// Like [`in_place`], but other tasks run for `delay()` before and after each piece of work.
#[cfg(any(debug_assertions, feature = "testing"))]
pub fn in_place_with_delay(delay: fn() -> Duration) {
    IN_PLACE.set(Some(delay));
}
