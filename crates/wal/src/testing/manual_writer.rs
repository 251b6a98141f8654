//! A [`Writer`] without threads, for simulations and benchmarks. The caller decides when to do the
//! work.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedSender, WeakUnboundedSender};
use tokio::time::timeout;

use crate::spare::Spare;
use crate::writer::Writer;
use crate::writer::log_thread::{LogThread, WalEvent, Work};
use crate::writer::spare_thread::SparePreparer;
use crate::{Error, Wal};

/// The work that a [`Writer`] otherwise does on its two threads.
pub struct ManualWriter {
    log_thread: LogThread,
    next: Option<Work>,
    spare_requests: Receiver<()>,
    spare: Arc<Spare>,
    work: WeakUnboundedSender<Work>,
    preparer: SparePreparer,
}

impl ManualWriter {
    /// Returns a writer, and the `ManualWriter` that does the work of its threads.
    pub fn new(wal: Wal, events: impl Fn(WalEvent) + Send + 'static) -> (Writer, ManualWriter) {
        let (request_sender, spare_requests) = mpsc::channel();
        let (writer, log_thread) = Writer::new(wal, request_sender, Box::new(events));
        let (spare, work) = (log_thread.wal.spare.clone(), writer.work.downgrade());
        let preparer = SparePreparer::default();
        (writer, ManualWriter { log_thread, next: None, spare_requests, spare, work, preparer })
    }

    /// Returns a `start_wal` function for `wire`. The function stores the manual writer in `slot`.
    pub fn start_into(slot: &mut Option<Self>) -> impl FnOnce(Wal, UnboundedSender<WalEvent>) -> Result<Writer, Error> {
        |wal, events| {
            // Sending fails after the node has ended. The events are not needed then.
            let (writer, manual) = ManualWriter::new(wal, move |event| drop(events.send(event)));
            *slot = Some(manual);
            Ok(writer)
        }
    }

    /// Does all work without delay, until the log is closed.
    pub async fn run(mut self) {
        let mut is_idle = false;
        while self.iterate() {
            // After an idle second, retry preparing a spare segment.
            self.prepare_spare(is_idle);
            is_idle = timeout(Duration::from_secs(1), self.work()).await.is_err();
        }
    }

    /// Waits until there is work for [`ManualWriter::iterate`].
    ///
    /// The write counts as in progress until the next call.
    pub async fn work(&mut self) {
        self.log_thread.end_write();
        if self.next.is_none() {
            self.next = Some(self.log_thread.queue.recv().await.unwrap_or(Work::Close));
        }
        self.log_thread.begin_write();
    }

    /// Writes a batch of queued appends. Returns false after the log was closed or has failed.
    pub fn iterate(&mut self) -> bool {
        self.next.take().is_none_or(|work| self.log_thread.iterate(work))
    }

    /// Prepares a spare segment if the log requested it. With `retry`, it also retries a failed
    /// attempt.
    pub fn prepare_spare(&mut self, retry: bool) {
        if self.spare_requests.try_recv().is_err() && !(retry && self.preparer.is_failing) {
            return;
        }
        self.preparer.prepare(&self.spare);
        if let Some(work) = self.work.upgrade() {
            work.send(Work::CheckSpace).expect("this value owns the receiver");
        }
    }
}

impl Wal {
    /// Prepares a spare segment now. [`Writer`] does it on another thread;
    /// benchmarks and tests call this method.
    pub fn prepare_spare(&mut self) -> Result<(), Error> {
        self.spare.prepare()
    }
}
