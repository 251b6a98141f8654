//! The thread that prepares spare segments.
//!
//! Allocating the [spare](crate::spare) on the log thread would delay appends. After each attempt,
//! this thread wakes the log thread, which tells the node if the disk has become full or has space
//! again.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::sync::mpsc::UnboundedSender;

use super::log_thread::Work;
use crate::Error;
use crate::spare::Spare;

/// The delay before retrying to prepare a spare.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Starts the thread. It prepares a spare for each request, and exits when `requests` is closed.
pub fn spawn(spare: Arc<Spare>, work: UnboundedSender<Work>, requests: Receiver<()>) -> Result<JoinHandle<()>, Error> {
    let run = move || run(&spare, &work, &requests);
    thread::Builder::new().name("wal-spare".to_owned()).spawn(run).map_err(Error::Thread)
}

fn run(spare: &Spare, work: &UnboundedSender<Work>, requests: &Receiver<()>) {
    let mut preparer = SparePreparer::default();
    loop {
        let timeout = if preparer.is_failing { RETRY_DELAY } else { Duration::MAX };
        match requests.recv_timeout(timeout) {
            Ok(()) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        preparer.prepare(spare);
        if work.send(Work::CheckSpace).is_err() {
            return;
        }
    }
}

/// Prepares spare segments and remembers if the last attempt failed.
#[derive(Default)]
pub struct SparePreparer {
    pub is_failing: bool,
}

impl SparePreparer {
    /// Tries to prepare a spare, and logs the first of several failures.
    ///
    /// A failure does not stop the node, because a spare holds no acknowledged data. If the disk is
    /// faulty, the next append fails.
    pub fn prepare(&mut self, spare: &Spare) {
        let result = spare.prepare();
        if let Err(error) = &result
            && !self.is_failing
        {
            tracing::warn!(%error, "cannot preallocate the next WAL segment; retrying every second");
        }
        self.is_failing = result.is_err();
    }
}
