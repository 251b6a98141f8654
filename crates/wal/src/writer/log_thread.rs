//! The log thread. It writes queued appends in batches and reports the results.
//!
//! The node queues [`Work`] through a `Writer`, and receives [`WalEvent`]s. All appends that queue
//! up during one sync are written together, and share the next sync.
//!
//! Another thread prepares the [spare](crate::spare) on request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;

use raftkv_base::Preemptible;
use raftkv_base::rare_paths::Threshold;
use raftkv_cluster::LogPosition;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

use crate::segment::FIRST_ID;
use crate::{Append, Error, FreeSpace, Wal, sector};

/// The maximum size of a batch. A longer queue is written in several batches.
const BATCH_BYTES_MAX: Threshold<u64> = Threshold { normal: 4 << 20, tiny: 2 << 10 };

/// The state of the log thread.
pub struct LogThread {
    pub wal: Wal,
    pub queue: UnboundedReceiver<Work>,
    pub events: EventHandler,
    /// The appends of the current batch. The buffer is reused.
    pub batch: Vec<Append>,
    pub queued_bytes: Arc<Preemptible<AtomicU64>>,
    /// The number of the write in progress, or 0 while idle.
    pub current_write: Arc<AtomicU64>,
    /// The number of writes started so far.
    pub writes: u64,
    /// Whether the disk is full, as last reported to the node.
    pub free_space: FreeSpace,
    /// Requests a spare segment from the spare thread.
    pub spare_requests: Sender<()>,
    /// The ID of the active segment at the last request for a spare, or 0 before the first.
    pub spare_requested_at: u64,
}

impl LogThread {
    pub fn run(mut self) {
        loop {
            let work = self.queue.blocking_recv().unwrap_or(Work::Close);
            self.begin_write();
            let is_open = self.iterate(work);
            self.end_write();
            if !is_open {
                return;
            }
        }
    }

    /// Records a write as in progress, so that the node can detect a hung disk.
    pub fn begin_write(&mut self) {
        self.writes += 1;
        self.current_write.store(self.writes, Ordering::Relaxed);
    }

    pub fn end_write(&self) {
        self.current_write.store(0, Ordering::Relaxed);
    }

    /// Processes `work`, together with queued appends that fit into the batch. Returns false after
    /// the log was closed or has failed.
    pub fn iterate(&mut self, work: Work) -> bool {
        let (batch_bytes, next) = self.collect_batch(work);
        let is_open = !matches!(next, Some(Work::Close));
        let written = self.write_batch(batch_bytes).and_then(|()| self.run_after_batch(next));
        if let Err(error) = written {
            tracing::error!(%error, "cannot write the WAL; stopping this member");
            (self.events)(WalEvent::Failed(error));
            return false;
        }
        if self.free_space != self.wal.free_space() {
            self.free_space = self.wal.free_space();
            (self.events)(WalEvent::FreeSpace(self.free_space));
        }
        is_open
    }

    /// Collects queued appends into the batch. Stops when the batch is full, or at the first
    /// [`Work`] that must run after the appends before it, such as a compaction. Returns the size
    /// of the batch, and that work item if there is one.
    fn collect_batch(&mut self, first: Work) -> (u64, Option<Work>) {
        self.batch.clear();
        let mut bytes = 0;
        let mut work = first;
        loop {
            match work {
                Work::Append(append) => {
                    bytes += append.size_bytes();
                    self.batch.push(append);
                }
                Work::Compact(_) | Work::RetireSegments | Work::CheckRetired(_) | Work::Close => {
                    return (bytes, Some(work));
                }
                // This only wakes the thread: `iterate` checks the space after every batch.
                Work::CheckSpace => {}
                Work::NeedSpare => self.request_spare(),
            }
            if bytes >= BATCH_BYTES_MAX.get() {
                return (bytes, None);
            }
            let Ok(queued) = self.queue.try_recv() else { return (bytes, None) };
            work = queued;
        }
    }

    /// Makes the batch durable and reports it.
    fn write_batch(&mut self, batch_bytes: u64) -> Result<(), Error> {
        let Some(number) = self.batch.last().map(|append| append.number) else {
            return Ok(());
        };
        self.wal.append(&self.batch)?;
        let queued = self.queued_bytes.fetch_sub(batch_bytes, Ordering::Release) - batch_bytes;
        self.wal.metrics.wal_queued_bytes.set(queued.cast_signed());
        (self.events)(WalEvent::Persisted { number });
        // In the first segment of a new log, request the spare at once. In later segments, wait
        // until a quarter is used, because a compaction may recycle an old segment as the spare in
        // the meantime.
        if self.wal.active.header.id == FIRST_ID || self.is_quarter_full() {
            self.request_spare();
        }
        Ok(())
    }

    /// Does the work that had to wait for the batch. `iterate` handles `Close` itself.
    fn run_after_batch(&mut self, next: Option<Work>) -> Result<(), Error> {
        match next {
            Some(Work::Compact(position)) => self.wal.compact(position),
            Some(Work::RetireSegments) => self.wal.retire_segments(),
            Some(Work::CheckRetired(reply)) => {
                // Sending fails if the node is stopping and has dropped the receiver.
                reply.send(self.wal.has_retired_files()).ok();
                Ok(())
            }
            Some(Work::Append(_) | Work::CheckSpace | Work::NeedSpare | Work::Close) | None => Ok(()),
        }
    }

    fn is_quarter_full(&self) -> bool {
        let active = &self.wal.active;
        active.available_bytes() < sector::capacity(active.header.size_bytes) / 4 * 3
    }

    /// Requests a spare, at most once for each active segment.
    fn request_spare(&mut self) {
        let id = self.wal.active.header.id;
        if self.spare_requested_at != id {
            self.spare_requested_at = id;
            self.spare_requests.send(()).expect("the receiver of the requests outlives the log thread");
        }
    }
}

/// What the log reports to the node. `Failed` is the last event.
#[derive(Debug)]
pub enum WalEvent {
    /// Every append up to this number is durable.
    Persisted {
        number: u64,
    },
    FreeSpace(FreeSpace),
    Failed(Error),
}

/// A function that receives the events. It runs on the log thread and must not block.
pub type EventHandler = Box<dyn Fn(WalEvent) + Send>;

/// An item in the queue of the log thread.
pub enum Work {
    Append(Append),
    Compact(LogPosition),
    /// See [`Wal::retire_segments`].
    RetireSegments,
    /// Respond with [`Wal::has_retired_files`].
    CheckRetired(oneshot::Sender<bool>),
    /// Report the free space if it has changed.
    CheckSpace,
    /// Request a spare segment: the free space is too small for the next appends.
    NeedSpare,
    Close,
}
