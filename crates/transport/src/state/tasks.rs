//! Tracks all tasks of the transport, so that closing it leaves no connection or thread behind.

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Runs tasks on the runtime that started the transport, and cancels them when the transport
/// closes.
pub struct Tasks {
    /// Cancelled when the transport closes.
    pub stop: CancellationToken,
    tracker: TaskTracker,
    runtime: Handle,
}

impl Tasks {
    pub fn new(stop: CancellationToken) -> Self {
        Tasks { stop, tracker: TaskTracker::new(), runtime: Handle::current() }
    }

    /// Runs a task until it ends or the transport closes.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_until(&self.stop, task);
    }

    /// Runs a task that exits on its own when the transport closes.
    pub fn spawn_stopping(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn_on(task, &self.runtime);
    }

    /// Runs a task until it ends or `stop` is cancelled. `stop` must be a child of [`Tasks::stop`].
    pub fn spawn_until(&self, stop: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn_on(stop.clone().run_until_cancelled_owned(task), &self.runtime);
    }

    /// Runs blocking work on a thread of its own.
    ///
    /// A thread cannot be cancelled, and [`Tasks::close`] waits for it. The work must end when the
    /// task that exchanges data with it ends.
    pub fn spawn_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        self.tracker.spawn_blocking(work)
    }

    /// Cancels all tasks and waits until they have ended.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
