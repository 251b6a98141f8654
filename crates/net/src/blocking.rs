//! Runs blocking work, such as disk I/O, outside of the async tasks.

use std::cell::Cell;
use std::future::pending;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, block_in_place, spawn_blocking};

thread_local! {
    static IN_PLACE: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` on a thread that may block.
///
/// If the runtime shuts down first, this waits until the shutdown drops the caller, too.
///
/// # Panics
///
/// Panics if `work` does, or outside of a Tokio runtime.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if IN_PLACE.get() {
        return work();
    }
    finished(spawn_blocking(work)).await
}

/// Runs `work`. If it is long, this thread first hands its other tasks to another one, so that the
/// raft node and other clients do not wait.
pub fn offload<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    let has_other_threads =
        || Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_long && has_other_threads() { block_in_place(work) } else { work() }
}

/// Drops a value on a thread that may block, because freeing it takes long.
pub fn drop_later(value: impl Send + 'static) {
    if !IN_PLACE.get() {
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

/// Makes [`run`] do its work on the current thread from now on.
///
/// The simulation uses it. One thread keeps the order of events the same in each run, and simulated
/// disks never block.
#[cfg(any(test, feature = "testing"))]
pub fn in_place() {
    IN_PLACE.set(true);
}
