//! Runs the log on its own thread.
//!
//! Appends wait in a queue. The log thread writes all waiting appends with one sync, so a slower
//! disk gets larger batches. A second thread prepares the *spare*, the preallocated file that
//! becomes the next segment. The log thread requests a spare in these cases:
//!
//! - after the first append to a new log, so that preparing it does not delay the first start;
//! - when a segment is a quarter full. A compaction may provide the spare before that;
//! - when the free space is too small for the next appends.
//!
//! The queue has no bound of its own, because the node must never block on a full queue. Instead,
//! the node stops accepting proposals when [`Writer::queued_bytes`] is too high. All results reach
//! the node through one callback.

pub(crate) mod log_thread;
pub(crate) mod spare_thread;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};

use raftkv_base::Preemptible;
use raftkv_cluster::LogPosition;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::WalStatus;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

pub use self::log_thread::WalEvent;
use self::log_thread::{EventHandler, LogThread, Work};
use crate::log::WalStats;
use crate::record::FRAME_BYTES_MAX;
use crate::spare::Spare;
use crate::{Append, EntryReader, Error, FreeSpace, Wal};

/// The handle to the log thread.
///
/// If it is dropped without [`Writer::close`], the thread writes the queued appends and then exits.
pub struct Writer {
    pub(crate) work: UnboundedSender<Work>,
    thread: Option<JoinHandle<()>>,
    queued_bytes: Arc<Preemptible<AtomicU64>>,
    current_write: Arc<AtomicU64>,
    reader: EntryReader,
    stats: Arc<WalStats>,
    spare: Arc<Spare>,
    metrics: Arc<Metrics>,
}

impl Writer {
    /// Starts the threads. `events` runs on the log thread and must not block.
    pub fn spawn(wal: Wal, events: impl Fn(WalEvent) + Send + 'static) -> Result<Writer, Error> {
        let (request_sender, spare_requests) = mpsc::channel();
        let (mut writer, log_thread) = Writer::new(wal, request_sender, Box::new(events));
        let spare_thread = spare_thread::spawn(writer.spare.clone(), writer.work.clone(), spare_requests)?;
        let thread = thread::Builder::new().name("wal".to_owned()).spawn(move || {
            log_thread.run();
            join(spare_thread);
        });
        writer.thread = Some(thread.map_err(Error::Thread)?);
        Ok(writer)
    }

    pub(crate) fn new(wal: Wal, spare_requests: Sender<()>, events: EventHandler) -> (Writer, LogThread) {
        let (work, queue) = unbounded_channel();
        let stats = wal.stats.clone();
        let spare = wal.spare.clone();
        let metrics = wal.metrics.clone();
        let queued_bytes = Arc::<Preemptible<AtomicU64>>::default();
        let current_write = Arc::<AtomicU64>::default();
        let reader = wal.reader();
        let log_thread = LogThread {
            wal,
            queue,
            events,
            batch: Vec::new(),
            queued_bytes: queued_bytes.clone(),
            current_write: current_write.clone(),
            writes: 0,
            free_space: FreeSpace::Ok,
            spare_requests,
            spare_requested_at: 0,
        };
        (Writer { work, thread: None, queued_bytes, current_write, reader, stats, spare, metrics }, log_thread)
    }

    /// Queues an append. This never blocks. After the log has failed, the append is discarded.
    pub fn append(&self, append: Append) {
        let bytes = append.size_bytes();
        let queued = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.metrics.wal_queued_bytes.set(queued.cast_signed());
        self.send(Work::Append(append));
    }

    /// Queues a compaction behind the queued appends, see [`Wal::compact`]. This never blocks.
    ///
    /// A snapshot at `position` or a later one must already be durable.
    pub fn compact(&self, position: LogPosition) {
        self.send(Work::Compact(position));
    }

    /// Queues [`Wal::retire_segments`] behind the queued appends. This never blocks.
    pub fn retire_segments(&self) {
        self.send(Work::RetireSegments);
    }

    /// Queues [`Wal::has_retired_files`] behind the queued compactions, and returns a receiver for
    /// the result. This never blocks.
    pub fn has_retired_files(&self) -> oneshot::Receiver<bool> {
        let (reply, response) = oneshot::channel();
        self.send(Work::CheckRetired(reply));
        response
    }

    /// Returns the number of queued bytes that are not durable yet.
    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Ordering::Acquire)
    }

    /// Returns the number of the write in progress, or 0 if the log thread is idle. Each write gets
    /// a new number, so the node detects a hung disk when the number stays the same for too long.
    pub fn current_write(&self) -> u64 {
        self.current_write.load(Ordering::Relaxed)
    }

    pub fn directory(&self) -> &Path {
        &self.reader.dir
    }

    /// See [`Wal::reader`].
    pub fn reader(&self) -> EntryReader {
        self.reader.clone()
    }

    /// Estimates the disk space that a compaction up to the index `to` would free, if the log is
    /// already compacted up to the index `from`.
    pub fn reclaimable_bytes(&self, from: u64, to: u64) -> u64 {
        self.stats.frames.lock().segments_between(from, to) * self.spare.segment_bytes
    }

    /// Returns true if `bytes` more bytes fit into the existing segments, after everything that is
    /// queued. Otherwise it requests a spare segment. This never blocks.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        // The log thread first subtracts a batch from the available space, and then from the queued
        // bytes. Read the two counters in the opposite order. A concurrent write may then be
        // counted twice, but it is never missed.
        let queued = self.queued_bytes();
        let active = self.stats.active_available_bytes.load(Ordering::Relaxed);
        let spare = self.spare.available_bytes();
        // A frame does not span segments, so up to a frame's length may stay unused at the end of
        // the active segment. Appends that fit into one of the two files alone need no such margin.
        let both = (active + spare).saturating_sub(FRAME_BYTES_MAX);
        let usable = active.max(spare).max(both);
        let fits = queued + bytes <= usable;
        if !fits {
            self.send(Work::NeedSpare);
        }
        fits
    }

    /// Returns whether `bytes` more bytes exceed the space in the active segment while no spare is
    /// ready. Queued appends are not counted.
    pub fn lacks_spare_for(&self, bytes: u64) -> bool {
        self.spare.available_bytes() == 0 && self.stats.active_available_bytes.load(Ordering::Relaxed) < bytes
    }

    /// Returns the free disk space, measured when a segment was last allocated or freed.
    pub fn free_bytes(&self) -> u64 {
        self.spare.free_bytes()
    }

    /// Returns the error of the last attempt to prepare a spare. A full disk is reported
    /// separately, and does not count as an error here.
    pub fn spare_error(&self) -> Option<String> {
        self.spare.error()
    }

    pub fn status(&self) -> WalStatus {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        WalStatus {
            segments: get(&self.stats.segments),
            disk_bytes: get(&self.stats.segments_bytes) + self.spare.disk_bytes(),
            active_bytes: get(&self.stats.active_bytes),
            available_bytes: get(&self.stats.active_available_bytes) + self.spare.available_bytes(),
            queued_bytes: self.queued_bytes(),
            full: self.spare.free_space() == FreeSpace::Full,
            // The node detects a hung disk, because it owns the timeout.
            hung: false,
            syncs: get(&self.stats.syncs),
            written_bytes: get(&self.stats.written_bytes),
            cut_bytes: get(&self.stats.cut_bytes),
        }
    }

    /// Makes all queued appends durable, then stops both threads.
    pub fn close(mut self) {
        self.send(Work::Close);
        if let Some(thread) = self.thread.take() {
            join(thread);
        }
    }

    fn send(&self, work: Work) {
        if self.work.send(work).is_err() {
            tracing::trace!("the log thread has exited and logged the reason");
        }
    }
}

/// Joins a thread and propagates its panic.
fn join(thread: JoinHandle<()>) {
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The spare thread holds a sender of the queue too, so dropping this one does not close the
        // queue.
        if self.thread.is_some() {
            self.send(Work::Close);
        }
    }
}

#[cfg(test)]
mod tests {
    //! The writer reports an append only when it is durable. It reports a failure once, and nothing
    //! after that.

    use std::sync::mpsc::Receiver;
    use std::time::{Duration, Instant};

    use raft::eraftpb::Entry;
    use raftkv_interleavings::{block_on, explore};

    use super::*;
    use crate::Options;
    use crate::disk::Disk;
    use crate::sector;
    use crate::segment::HEADER_BYTES;
    use crate::testing::{ManualWriter, MemoryDisk};
    use crate::tests::position;

    const SEGMENT_BYTES: u64 = HEADER_BYTES + 4096;

    fn spawn(disk: &MemoryDisk) -> (Writer, Receiver<WalEvent>) {
        let options = Options { dir: "/data/wal".into(), segment_bytes: SEGMENT_BYTES };
        let (wal, _) = Wal::create(Arc::new(disk.clone()), &options, &[], 1, Arc::default()).unwrap();
        let (sender, events) = mpsc::channel();
        let writer = Writer::spawn(wal, move |event| sender.send(event).unwrap()).unwrap();
        (writer, events)
    }

    fn append(index: u64) -> Append {
        let mut entry = Entry::new();
        entry.term = 1;
        entry.index = index;
        entry.data = vec![index as u8; 500].into();
        Append { number: index, entries: vec![entry], ..Append::default() }
    }

    fn wait(events: &Receiver<WalEvent>) -> WalEvent {
        events.recv_timeout(Duration::from_secs(20)).expect("an event within 20 s")
    }

    /// Waits for a condition that no event reports.
    fn until(what: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !condition() {
            assert!(Instant::now() < deadline, "timed out waiting for {what}");
            thread::yield_now();
        }
    }

    #[test]
    fn close_makes_queued_appends_durable() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        (2..100).for_each(|index| writer.append(append(index)));
        let status = writer.status();
        assert!(status.segments >= 1 && status.available_bytes > 0);
        let queued_bytes = writer.queued_bytes.clone();
        let stats = writer.stats.clone();
        writer.close();
        assert_eq!(queued_bytes.load(Ordering::Relaxed), 0);
        assert!(stats.syncs.load(Ordering::Relaxed) <= 100, "waiting appends share a sync");

        let mut last = 0;
        while let Ok(WalEvent::Persisted { number }) = events.recv() {
            assert!(last < number);
            last = number;
        }
        assert_eq!(last, 99);
        disk.crash(&mut || false);
        let options = Options { dir: "/data/wal".into(), segment_bytes: SEGMENT_BYTES };
        let (_, recovered) = Wal::open(Arc::new(disk), &options, 1, Arc::default()).unwrap();
        assert_eq!(recovered.entries.len(), 98);
    }

    #[test]
    fn queued_compaction_removes_old_segments() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        (2..90).for_each(|index| writer.append(append(index)));
        writer.compact(LogPosition { index: 80, term: 1 });
        writer.append(append(90));
        while !matches!(wait(&events), WalEvent::Persisted { number: 90 }) {}
        let status = writer.status();
        assert!(status.segments <= 3, "{} segments", status.segments);
        assert!((status.segments..=status.segments + 1).contains(&(status.disk_bytes / SEGMENT_BYTES)), "{status:?}");
        writer.close();
        disk.crash(&mut || false);
        let options = Options { dir: "/data/wal".into(), segment_bytes: SEGMENT_BYTES };
        let (_, recovered) = Wal::open(Arc::new(disk), &options, 1, Arc::default()).unwrap();
        assert_eq!((recovered.compacted, recovered.entries.len()), (Some(position(80, 1)), 10));
    }

    #[test]
    fn failed_compaction_is_reported() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        disk.stop_at(disk.operations());
        writer.compact(LogPosition { index: 2, term: 1 });
        assert!(matches!(wait(&events), WalEvent::Failed(Error::Disk(_))));
        writer.close();
        assert!(events.recv().is_err(), "the failure is the last event");
    }

    #[test]
    fn failed_sync_is_reported_as_the_last_event() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        // The write succeeds, and the sync fails.
        disk.fail_at(disk.operations() + 1);
        writer.append(append(2));
        assert!(matches!(wait(&events), WalEvent::Failed(Error::Disk(error)) if error.operation == "sync"));
        writer.append(append(3));
        writer.close();
        assert!(events.recv().is_err(), "the failure is the last event");
    }

    #[test]
    fn full_disk_is_reported_until_there_is_space() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        disk.set_capacity(Some(SEGMENT_BYTES));
        writer.append(append(2));
        assert!(matches!(wait(&events), WalEvent::Persisted { number: 2 }));
        assert!(matches!(wait(&events), WalEvent::FreeSpace(FreeSpace::Full)));
        assert!(writer.status().full);
        disk.set_capacity(None);
        assert!(matches!(wait(&events), WalEvent::FreeSpace(FreeSpace::Ok)));
        let status = writer.status();
        assert!(!status.full && status.available_bytes > SEGMENT_BYTES - HEADER_BYTES);
        writer.close();
    }

    /// If the last segment is full and there is no spare, the node accepts no appends. So the log
    /// must prepare a spare without waiting for an append.
    #[test]
    fn reopened_full_log_gets_a_spare_without_append() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        // The disk has no space for a spare during the first run.
        disk.set_capacity(Some(SEGMENT_BYTES));
        (2..9).for_each(|index| writer.append(append(index)));
        while !matches!(wait(&events), WalEvent::Persisted { number: 8 }) {}
        writer.close();
        disk.set_capacity(None);
        let options = Options { dir: "/data/wal".into(), segment_bytes: SEGMENT_BYTES };
        let (wal, _) = Wal::open(Arc::new(disk.clone()), &options, 1, Arc::default()).unwrap();
        let writer = Writer::spawn(wal, |_| {}).unwrap();
        until("space", || writer.has_space_for(1000));
        writer.close();
    }

    /// A segment that is less than a quarter full may still be too full for the next appends.
    #[test]
    fn insufficient_space_requests_a_spare() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        writer.append(append(2));
        until("a spare", || writer.spare.available_bytes() > 0);
        // These appends fill the first segment. The second one uses the spare.
        for index in 3..10 {
            writer.append(append(index));
            while !matches!(wait(&events), WalEvent::Persisted { number } if number == index) {}
        }
        assert_eq!((writer.spare.available_bytes(), writer.status().segments), (0, 2));
        assert!(writer.stats.active_available_bytes.load(Ordering::Relaxed) > (SEGMENT_BYTES - HEADER_BYTES) / 4 * 3);
        until("space", || writer.has_space_for(SEGMENT_BYTES - HEADER_BYTES - 100));
        writer.close();
    }

    #[test]
    fn spare_is_prepared_after_the_first_append() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        let spare = Path::new("/data/wal/spare");
        assert_eq!(disk.size(spare).unwrap(), None);
        writer.append(append(2));
        assert!(matches!(wait(&events), WalEvent::Persisted { number: 2 }));
        until("a spare", || disk.size(spare).unwrap().is_some());
        drop(writer);
    }

    #[test]
    fn spare_is_prepared_again_after_disk_error() {
        let disk = MemoryDisk::new();
        let (writer, events) = spawn(&disk);
        // The append is written and synced. Then the spare is created, and its allocation fails.
        disk.fail_at(disk.operations() + 3);
        writer.append(append(2));
        assert!(matches!(wait(&events), WalEvent::Persisted { number: 2 }));
        until("a spare", || writer.spare.available_bytes() > 0);
        assert!(!disk.has_pending_fault());
        writer.close();
    }

    /// Otherwise the space check would miss the appends that are being written.
    #[tokio::test]
    async fn appends_count_as_queued_until_they_are_durable() {
        let disk = MemoryDisk::new();
        let options = Options { dir: "/data/wal".into(), segment_bytes: SEGMENT_BYTES };
        let (wal, _) = Wal::create(Arc::new(disk.clone()), &options, &[], 1, Arc::default()).unwrap();
        let (writer, mut log) = ManualWriter::new(wal, |_| {});
        writer.append(append(2));
        let queued = writer.queued_bytes();
        disk.stop_at(disk.operations());
        log.work().await;
        assert!(!log.iterate(), "the power is cut during the write");
        assert_eq!((writer.queued_bytes(), queued > 500), (queued, true));
    }

    /// A frame does not span segments, so the end of the first segment may stay unused.
    #[tokio::test]
    async fn capacity_is_exact_with_and_without_a_spare() {
        let options = Options { dir: "/data/wal".into(), segment_bytes: HEADER_BYTES + 2 * FRAME_BYTES_MAX };
        let (wal, _) = Wal::create(Arc::new(MemoryDisk::new()), &options, &[], 1, Arc::default()).unwrap();
        let (writer, mut disk) = ManualWriter::new(wal, |_| {});
        let whole = sector::capacity(options.segment_bytes);
        let assert_capacity = |active_bytes, bytes| {
            writer.stats.active_available_bytes.store(active_bytes, Ordering::Relaxed);
            assert!(writer.has_space_for(bytes), "{active_bytes} bytes in the active segment");
            assert!(!writer.has_space_for(bytes + 1), "{active_bytes} bytes in the active segment");
        };
        assert_capacity(1000, 1000);
        disk.work().await;
        assert!(disk.iterate());
        disk.prepare_spare(false);
        assert_capacity(1000, whole);
        assert_capacity(FRAME_BYTES_MAX + 1000, whole + 1000);
        writer.append(append(2));
        assert_capacity(1000, whole - writer.queued_bytes());
    }

    #[test]
    fn race_with_write_overestimates_no_space() {
        explore(|| {
            let (writer, mut log) = manual(&MemoryDisk::new());
            let bytes_before_append = writer.status().available_bytes;
            writer.append(append(2));
            block_on(log.work());
            raftkv_interleavings::spawn(move || log.iterate());
            assert!(!writer.has_space_for(bytes_before_append));
        });
    }

    fn manual(disk: &MemoryDisk) -> (Writer, ManualWriter) {
        let options = Options { dir: "/data/wal".into(), segment_bytes: SEGMENT_BYTES };
        let (wal, _) = Wal::create(Arc::new(disk.clone()), &options, &[], 1, Arc::default()).unwrap();
        ManualWriter::new(wal, |_| {})
    }

    /// Returns an append whose frame has this size.
    fn append_of_frame(index: u64, frame_bytes: u64) -> Append {
        let mut append = append(index);
        append.entries[0].data = vec![7; frame_bytes as usize - 54].into();
        append
    }

    /// The first frame starts segment 2, the second fills nearly a quarter of it, and the third
    /// causes the request for a spare.
    #[tokio::test]
    async fn status_follows_rotation_and_the_next_spare() {
        let disk = MemoryDisk::new();
        disk.set_capacity(Some(10 * SEGMENT_BYTES));
        let (writer, mut log) = manual(&disk);
        // Fill segment 1. Its spare becomes segment 2.
        writer.append(append_of_frame(2, writer.status().available_bytes));
        log.work().await;
        assert!(log.iterate());
        log.prepare_spare(false);

        let capacity = sector::capacity(SEGMENT_BYTES);
        let mut used_bytes = 0;
        for (index, frame_bytes, spares) in [(3, 512, 0), (4, 496, 0), (5, 56, 1)] {
            writer.append(append_of_frame(index, frame_bytes));
            assert_eq!(writer.metrics.wal_queued_bytes.get(), writer.queued_bytes().cast_signed());
            log.work().await;
            assert_eq!(writer.current_write(), index - 1);
            assert!(log.iterate());
            assert_eq!(writer.metrics.wal_queued_bytes.get(), 0);
            log.prepare_spare(false);
            used_bytes += frame_bytes;
            let status = writer.status();
            assert_eq!((status.segments, status.disk_bytes), (2, (2 + spares) * SEGMENT_BYTES));
            assert_eq!(status.active_bytes, sector::offset(used_bytes));
            assert_eq!(status.available_bytes, (1 + spares) * capacity - used_bytes);
            assert_eq!((status.syncs, status.written_bytes, status.full), (index, capacity + used_bytes, false));
            assert_eq!(writer.free_bytes(), (8 - spares) * SEGMENT_BYTES);
        }
    }

    #[tokio::test]
    async fn waiting_appends_share_one_sync() {
        let disk = MemoryDisk::new();
        let (writer, mut log) = manual(&disk);
        let before = disk.syncs();
        (2..8).for_each(|index| writer.append(append(index)));
        log.work().await;
        assert!(log.iterate());
        assert_eq!((disk.syncs() - before, writer.queued_bytes()), (1, 0));
    }

    #[test]
    fn dropped_writer_ends_its_idle_thread() {
        let (writer, events) = spawn(&MemoryDisk::new());
        writer.append(append(2));
        assert!(matches!(wait(&events), WalEvent::Persisted { number: 2 }));
        until("an idle log", || writer.current_write() == 0);
        drop(writer);
        let ended = events.recv_timeout(Duration::from_secs(20)).unwrap_err();
        assert_eq!(ended, mpsc::RecvTimeoutError::Disconnected);
    }
}
