//! The threads of a member.
//!
//! A member has two Tokio runtimes: one for clients and the store, and one for raft. Every task of
//! the member runs on them, so shutting them down leaves nothing behind. A supervisor thread owns
//! both, because an async task must not drop a runtime.

use std::convert::Infallible;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_config::Config;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::directory_advice::DirectoryChoice;
use super::error::{Error, log_rejoin_hint};
use super::parts::Parts;
use super::resources;
use super::setup::Setup;
use super::temporary::TemporaryDir;

/// How long each runtime's shutdown waits for a thread that is reading a long log, is writing a
/// snapshot, or is blocked on a hung disk. Such a thread keeps the data directory locked until it
/// ends.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long `drop` waits for the supervisor thread. That thread may itself hang while it accesses a
/// temporary directory.
const DROP_TIMEOUT: Duration = Duration::from_secs(3);

/// The most I/O events that a thread takes from one poll of the kernel. Their requests reach the
/// node as one batch. With hundreds of events per poll, committed writes would wait behind new
/// requests, and their connections would drop out of the CPU cache.
const READY_SOCKETS_MAX: usize = 56;

/// The handle to a supervisor thread. Dropping it aborts the member, and waits for the thread.
pub struct Supervisor {
    /// `None` once the thread has been joined.
    thread: Option<JoinHandle<Result<(), Error>>>,
    /// Begins a graceful shutdown.
    stop: CancellationToken,
    /// Drops all tasks immediately, without a graceful shutdown.
    abort: CancellationToken,
    /// Cancelled when the thread ends.
    ended: CancellationToken,
    /// Like `ended`, for a caller that cannot await. The thread drops the sender.
    disconnected: Mutex<mpsc::Receiver<Infallible>>,
}

impl Supervisor {
    /// Runs `start` on new threads. The supervisor keeps the [`Parts`] that `start` returns, and
    /// runs them until they stop. The caller gets the `T`.
    pub async fn start<T, F>(
        config: Config,
        start: impl FnOnce(Setup) -> F + Send + 'static,
    ) -> Result<(Self, T), Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<(Parts, T), Error>> + Send,
    {
        config.check().map_err(Error::Usage)?;
        if let Some(file) = &config.file {
            let file = file.display();
            return Err(Error::Usage(format!(
                "an embedded server cannot read the configuration file {file}; set the fields of `Config` instead"
            )));
        }

        let (started_sender, started) = oneshot::channel();
        let stop = CancellationToken::new();
        let stopping = stop.clone();
        let member = move |config: Config, raft: Handle| async move {
            let request_timeout = config.request_timeout;
            let is_drop_in = config.etcd.drop_in.is_some();
            let setup = Setup::new(config, raft).await?;
            let (parts, result) = start(setup).await.inspect_err(|error| {
                if error.is_removed() {
                    log_rejoin_hint(is_drop_in);
                }
            })?;
            // If the caller has given up, this task is about to be aborted.
            started_sender.send(result).ok();
            parts.run_until(stopping, request_timeout, is_drop_in).await
        };

        let abort = CancellationToken::new();
        let aborted = abort.clone();
        let ended = CancellationToken::new();
        let (connected, disconnected) = mpsc::channel();
        let ended_guard = ended.clone().drop_guard();
        let thread = thread::Builder::new().name("supervisor".to_owned()).spawn(move || {
            // Dropping these two reports the end of the thread, even after a panic.
            let _connected = connected;
            let _ended_guard = ended_guard;
            supervise(config, member, &aborted)
        });
        let thread = Some(thread.map_err(Error::Runtime)?);
        let mut supervisor = Supervisor { thread, stop, abort, ended, disconnected: Mutex::new(disconnected) };
        match started.await {
            Ok(result) => Ok((supervisor, result)),
            Err(_) => Err(supervisor.stop().await.expect_err("only an error ends a start")),
        }
    }

    /// Waits until the member has stopped and released everything.
    pub async fn ended(&self) {
        self.ended.cancelled().await;
    }

    /// Stops the member gracefully, and returns its outcome. Must be called at most once.
    pub async fn stop(&mut self) -> Result<(), Error> {
        self.stop.cancel();
        self.ended().await;
        let thread = self.thread.take().expect("the thread is joined only once");
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.abort.cancel();
        if self.disconnected.get_mut().recv_timeout(DROP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            return warn!("the member has not stopped within {DROP_TIMEOUT:?}; its disk may be hung");
        }
        // The panic hook has already reported a panic.
        if let Some(Ok(Err(error))) = self.thread.take().map(JoinHandle::join) {
            error!("{error}");
        }
    }
}

/// Runs a member until it ends or is aborted, and cleans up after it.
fn supervise<F>(
    mut config: Config,
    member: impl FnOnce(Config, Handle) -> F,
    abort: &CancellationToken,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let mut temporary_dir = None;
    if config.temporary {
        let dir = TemporaryDir::create()?;
        config.data_dir = Some(dir.path().to_owned());
        temporary_dir = Some(dir);
    }
    // Choose the data directory once. The default depends on which directories exist, and must not
    // change during startup.
    let choice = DirectoryChoice::new(&config);
    config.data_dir = Some(choice.data_dir.clone());
    let clients = runtime("worker", config.worker_threads.unwrap_or_else(resources::worker_threads))?;
    // In a cluster, raft has its own thread, so that client load cannot delay heartbeats.
    let raft = runtime("raft", 1)?;

    let task = clients.spawn(member(config, raft.handle().clone()));
    let ended = clients.block_on(abort.run_until_cancelled(task));

    // Shut down raft first. Its node uses timers of the client runtime, which panic once that
    // runtime is gone.
    raft.shutdown_timeout(SHUTDOWN_TIMEOUT);
    clients.shutdown_timeout(SHUTDOWN_TIMEOUT);
    let deleted = match temporary_dir {
        Some(dir) => dir.delete(),
        None => Ok(()),
    };
    match ended.and_then(raftkv_base::blocking::outcome) {
        Some(Err(error)) => Err(choice.explain(error)),
        // The member has stopped cleanly, or was aborted.
        Some(Ok(())) | None => deleted,
    }
}

fn runtime(name: &str, threads: usize) -> Result<Runtime, Error> {
    Builder::new_multi_thread()
        .max_io_events_per_tick(READY_SOCKETS_MAX)
        .thread_name(name)
        .worker_threads(threads)
        .enable_all()
        .build()
        .map_err(Error::Runtime)
}
