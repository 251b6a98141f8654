//! The open log. It writes appends as frames, moves to the next segment when one is full, and
//! removes segments that are no longer needed.
//!
//! The log writes [frames](crate::record) to the *active* [segment]; the earlier
//! ones are *closed*. The [spare] becomes the next segment. The *boot number*
//! increases with each start of the member.
//!
//! A new segment begins as a *draft*, under a temporary name. The log then *publishes* the draft:
//! it syncs the first frame, and renames the file to its final name. This order ensures that
//! recovery never finds a half-created segment.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use raft::eraftpb::HardState;
use raftkv_base::Preemptible;
use raftkv_cluster::metrics::{KindLabel, Metrics};
use raftkv_cluster::status::FindingKind;
use raftkv_cluster::{LogPosition, Member, MemberId};

use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::frame_index::{FrameIndex, IndexedFrame};
use crate::identity::{IDENTITY, SNAPSHOT_DIR};
use crate::reader::EntryReader;
use crate::record::FRAME_BYTES_MAX;
use crate::recovery::replay::RecordReplay;
use crate::segment::{ClosedSegment, FIRST_ID, Segment};
use crate::spare::Spare;
use crate::{Append, FreeSpace, Options, Recovered, record, recovery, sector, segment, spare};

/// An open log. It blocks on the disk, so [`Writer`](crate::writer::Writer) runs it on its own
/// thread.
pub struct Wal {
    pub(crate) disk: Arc<dyn Disk>,
    options: Options,
    pub(crate) metrics: Arc<Metrics>,
    /// The segments before the active one, oldest first.
    pub(crate) closed: VecDeque<ClosedSegment>,
    pub(crate) active: Segment,
    pub(crate) spare: Arc<Spare>,
    /// The frame that is being built. The buffer is reused.
    frame: Vec<u8>,
    /// The lowest entry index in `frame`, if it has entries.
    frame_first_index: Option<u64>,
    /// The highest entry index in `frame`.
    frame_last_index: u64,
    /// `frame` contains a snapshot that replaces the log.
    frame_resets_log: bool,
    /// The ID of the segment with the last frame that replaced the log with a snapshot.
    reset_segment: u64,
    checkpoint: Checkpoint,
    /// Segments with a lower ID are *retired*: they may be corrupt or missing, or hold deleted
    /// data. The log deletes retired segments instead of recycling them.
    first_trusted: u64,
    /// The last attempt to replace the spare with a new file has failed, so the spare may still
    /// contain old entries.
    has_old_spare: bool,
    /// An operation has failed or panicked, so the content of the disk is unknown.
    stopped: bool,
    pub(crate) stats: Arc<WalStats>,
}

/// Everything that the log stores besides entries. Each compaction writes the checkpoint again,
/// because the older segments that it removes may hold the only copy of this state.
#[derive(Debug)]
struct Checkpoint {
    initial_members: Vec<Member>,
    boot: u64,
    hard_state: Option<HardState>,
    directory_ids: BTreeMap<MemberId, u64>,
    /// The entry before the first one in the log.
    base: LogPosition,
    last_index: u64,
}

impl Checkpoint {
    fn of(replay: &RecordReplay) -> Self {
        Checkpoint {
            initial_members: replay.initial_members.clone().expect("recovery checks that the bootstrap record exists"),
            boot: replay.boot,
            hard_state: Some(replay.hard_state()),
            directory_ids: replay.directory_ids.clone(),
            base: replay.base.expect("recovery checks that the log has a beginning"),
            last_index: replay.last_index(),
        }
    }
}

/// Statistics that the log thread shares with the node and the readers. See `WalStatus`.
#[derive(Debug, Default)]
pub(crate) struct WalStats {
    pub(crate) segments: AtomicU64,
    pub(crate) segments_bytes: AtomicU64,
    pub(crate) active_bytes: AtomicU64,
    pub(crate) active_available_bytes: Preemptible<AtomicU64>,
    pub(crate) syncs: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
    pub(crate) cut_bytes: AtomicU64,
    pub(crate) extent: Mutex<Extent>,
    pub(crate) frames: Arc<Mutex<FrameIndex>>,
}

/// The range of segments that the log needs, and the end of its durable frames. The scrubber reads
/// the extent to know which files and frames must exist.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Extent {
    pub(crate) first_segment: u64,
    pub(crate) last_segment: u64,
    pub(crate) next_sequence: u64,
    /// The position of the last durable frame in the last segment.
    pub(crate) last_frame: u64,
}

impl Wal {
    /// Returns true if there is a log to open. An interrupted [`Wal::create`] leaves no log.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, Error> {
        // A segment gets its name only after its first frame is durable.
        Ok(!segment::ids(disk, dir)?.is_empty())
    }

    /// Durably deletes a log that is not open. Other files in the directory stay, such as the
    /// `lost+found` of a volume.
    pub fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
        for id in segment::ids(disk, dir)? {
            disk.remove(&segment::path(dir, id))?;
        }
        spare::remove(disk, dir)?;
        disk.remove_if_exists(&dir.join(IDENTITY))?;
        Ok(disk.sync_dir(dir)?)
    }

    pub fn directory(&self) -> &Path {
        &self.options.dir
    }

    /// Returns a reader for the durable entries, which other threads may use.
    pub fn reader(&self) -> EntryReader {
        EntryReader { disk: self.disk.clone(), dir: self.options.dir.clone(), frames: self.stats.frames.clone() }
    }

    /// Creates a new log. It is durable when this returns.
    pub fn create(
        disk: Arc<dyn Disk>,
        options: &Options,
        initial_members: &[Member],
        now_micros: u64,
        metrics: Arc<Metrics>,
    ) -> Result<(Wal, Recovered), Error> {
        disk.create_dir(&options.dir)?;
        if let Some(data_dir) = options.dir.parent() {
            disk.sync_dir(data_dir)?;
        }
        let spare = Arc::new(Spare::open(disk.clone(), options, metrics.clone())?);
        // The frames of a log have sequence numbers from 1.
        let mut active =
            Segment::draft(disk.as_ref(), &options.dir, spare.take()?, options.segment_bytes, FIRST_ID, 1)?;

        let mut frame = Vec::new();
        record::begin_frame(&mut frame);
        record::put_bootstrap(&mut frame, initial_members);
        record::put_boot(&mut frame, now_micros);
        active.write(&mut frame)?;
        active.publish(disk.as_ref(), &options.dir)?;

        let from_start = true;
        let replay = RecordReplay {
            initial_members: Some(initial_members.to_vec()),
            boot: now_micros,
            ..RecordReplay::new(from_start)
        };
        let checkpoint = Checkpoint { hard_state: None, ..Checkpoint::of(&replay) };
        let recovered = Recovered::new(replay, disk.clone(), &options.dir, FIRST_ID..=FIRST_ID);
        let wal = Wal::new(disk, options, metrics, VecDeque::new(), active, spare, checkpoint);
        wal.count_write(frame.len());
        Ok((wal, recovered))
    }

    /// Opens an existing log. Recovers its content, discards a torn write and persists a new boot
    /// number. Corrupt or missing segments are dropped if a snapshot in the data directory covers
    /// their entries.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: &Options,
        now_micros: u64,
        metrics: Arc<Metrics>,
    ) -> Result<(Wal, Recovered), Error> {
        let (mut found, damage) = recovery::recover_needed(&disk, &options.dir)?;
        if damage.is_some() {
            // The log is about to rely on a snapshot, so the snapshot's file name must be durable.
            // The process that wrote the snapshot may have been killed before it synced the
            // directory.
            disk.sync_dir(&options.dir.with_file_name(SNAPSHOT_DIR))?;
        }

        // If the earlier process was killed or stopped after a failed sync, file names and the last
        // frame may exist only in the page cache. They must be durable before the next frame is
        // written. Otherwise a power failure could leave a torn frame followed by a valid one,
        // which looks like corruption.
        //
        // The last frame is written again because Linux marks pages as clean after a failed sync. A
        // new sync alone would skip them.
        disk.sync_dir(&options.dir)?;
        if found.cut_bytes > 0 {
            tracing::warn!(
                bytes = found.cut_bytes,
                "discarded a torn write at the end of the WAL; this is expected after a crash or a power failure"
            );
        }
        // Open the spare before the last frame is rewritten. Opening removes a copy-on-write spare,
        // which frees disk space that the rewrite may need.
        let spare = Arc::new(Spare::open(disk.clone(), options, metrics.clone())?);
        let (offset, sectors) = &found.last_frame;
        found.active.rewrite(*offset, sectors)?;
        found.active.sync()?;

        // The boot number is the time, but it must increase even if the clock was set back.
        found.replay.boot = now_micros.max(found.replay.boot.saturating_add(1));
        let checkpoint = Checkpoint::of(&found.replay);
        let mut wal = Wal::new(disk, options, metrics, found.closed, found.active, spare, checkpoint);
        *wal.stats.frames.lock() = found.index;
        wal.begin_frame();
        record::put_boot(&mut wal.frame, wal.checkpoint.boot);
        wal.flush()?;
        if let Some(damage) = damage {
            wal.drop_skipped_segments(&damage)?;
        }
        let Extent { first_segment, last_segment, .. } = *wal.stats.extent.lock();
        let recovered = Recovered::new(found.replay, wal.disk.clone(), &options.dir, first_segment..=last_segment);
        wal.leave_copy_on_write_segment()?;
        let recovered = Recovered { cut_bytes: found.cut_bytes, segments: wal.closed.len() + 1, ..recovered };
        wal.stats.cut_bytes.store(recovered.cut_bytes, Ordering::Relaxed);
        Ok((wal, recovered))
    }

    /// Deletes the segments that recovery has skipped because of `damage`.
    ///
    /// A compaction first records where the log begins now. Otherwise the next start would report
    /// the deleted segments as missing.
    fn drop_skipped_segments(&mut self, damage: &Error) -> Result<(), Error> {
        tracing::warn!(error = %damage, "dropping WAL segments that a snapshot covers; no data is lost. Check the disk");
        self.metrics.integrity_findings.get_or_create(&KindLabel { kind: FindingKind::File.name() }).inc();
        self.first_trusted = self.stats.extent.lock().first_segment;
        for id in segment::ids(self.disk.as_ref(), &self.options.dir)?.into_iter().rev() {
            if id < self.first_trusted {
                self.closed.push_front(ClosedSegment { id, last_index: 0, size_bytes: 0 });
            }
        }
        self.compact(self.checkpoint.base)
    }

    fn new(
        disk: Arc<dyn Disk>,
        options: &Options,
        metrics: Arc<Metrics>,
        closed: VecDeque<ClosedSegment>,
        active: Segment,
        spare: Arc<Spare>,
        checkpoint: Checkpoint,
    ) -> Wal {
        let wal = Wal {
            disk,
            options: options.clone(),
            metrics,
            closed,
            active,
            spare,
            frame: Vec::new(),
            frame_first_index: None,
            frame_last_index: 0,
            frame_resets_log: false,
            reset_segment: FIRST_ID,
            checkpoint,
            first_trusted: FIRST_ID,
            has_old_spare: false,
            stopped: false,
            stats: Arc::default(),
        };
        wal.update_stats();
        wal
    }

    /// Appends a batch. It is durable when this returns.
    ///
    /// The batch is one frame with one sync. If it does not fit into a frame, it becomes several
    /// frames, and each one is synced before the next. If the batch installs a snapshot, the old
    /// segments are removed after all of it is durable.
    ///
    /// After an error, no append of the batch may be acknowledged, and every later call fails.
    pub fn append(&mut self, batch: &[Append]) -> Result<(), Error> {
        self.run_or_stop(|wal| {
            wal.append_batch(batch)?;
            let newest = batch.iter().filter_map(|append| append.snapshot).next_back();
            if let Some(snapshot) = newest {
                // A later frame of the batch may have begun a new segment. The only checkpoint is
                // then in a segment that may be removed next, so write the checkpoint again.
                if wal.reset_segment != wal.active.header.id {
                    wal.write_compaction(snapshot)?;
                }
                wal.free_segments(snapshot.index)?;
            }
            Ok(())
        })
    }

    /// Removes the entries up to `position`. The compaction is durable before any segment is
    /// removed.
    ///
    /// This writes a checkpoint even if the entries up to `position` are already compacted.
    pub fn compact(&mut self, position: LogPosition) -> Result<(), Error> {
        let position = if position.index > self.checkpoint.base.index { position } else { self.checkpoint.base };
        self.run_or_stop(|wal| {
            wal.write_compaction(position)?;
            wal.free_segments(position.index)
        })
    }

    /// Begins a new segment, so that the next compaction can remove all existing segments.
    ///
    /// The node calls this to repair a corrupt segment, and to erase deleted data from the disk.
    /// The spare is replaced too, because a recycled spare still contains old entries.
    ///
    /// The new segment is always a new file and never the spare, because the node may already have
    /// accepted appends that need the spare's space. If the file cannot be created, on a full disk
    /// or for any other reason, the log continues in the active segment and only logs a warning.
    pub fn retire_segments(&mut self) -> Result<(), Error> {
        self.run_or_stop(|wal| {
            wal.first_trusted = wal.active.header.id + 1;
            let renewed = wal.spare.renew();
            wal.has_old_spare = renewed.is_err();
            if let Err(error) = renewed {
                tracing::warn!(%error, "cannot replace the spare WAL segment; keeping the old one");
            }
            if !wal.try_new_segment()? {
                return Ok(());
            }

            // A segment may hold overwritten entries with indexes beyond the end of the log. Cap
            // its last index, or those entries would keep a compaction from removing the segment.
            for closed in &mut wal.closed {
                closed.last_index = closed.last_index.min(wal.checkpoint.last_index);
            }
            wal.free_segments(wal.checkpoint.base.index)
        })
    }

    /// Returns whether a segment or spare that [`Wal::retire_segments`] has retired still exists.
    pub fn has_retired_files(&self) -> bool {
        self.has_old_spare || self.stats.extent.lock().first_segment < self.first_trusted
    }

    /// Begins a new segment if the active one is copy-on-write. Such a file reserves no disk space,
    /// so appends to it would fail on a full disk.
    fn leave_copy_on_write_segment(&mut self) -> Result<(), Error> {
        let active = segment::path(&self.options.dir, self.active.header.id);
        if !spare::reserves_space(self.disk.as_ref(), &active) {
            self.try_new_segment()?;
        }
        Ok(())
    }

    /// Starts a new segment in a newly created file, with a checkpoint as its first frame. If the
    /// file cannot be created, this logs the error and returns false.
    fn try_new_segment(&mut self) -> Result<bool, Error> {
        let previous = match self.rotate(None) {
            Ok(previous) => previous,
            Err(error) => {
                tracing::warn!(%error, "cannot start a new WAL segment; continuing in the current one. Check the disk");
                self.disk.remove_if_exists(&segment::draft_path(&self.options.dir))?;
                return Ok(false);
            }
        };
        self.begin_frame();
        self.put_checkpoint()?;
        self.write_frame(Some(previous))?;
        Ok(true)
    }

    /// Returns `Full` if the disk had no space for the last spare segment.
    pub fn free_space(&self) -> FreeSpace {
        self.spare.free_space()
    }

    /// Runs an operation. After an error or a panic, all later operations fail.
    fn run_or_stop(&mut self, change: impl FnOnce(&mut Self) -> Result<(), Error>) -> Result<(), Error> {
        if self.stopped {
            return Err(Error::Stopped);
        }
        // The flag stays set if `change` fails or panics.
        self.stopped = true;
        change(self)?;
        self.stopped = false;
        Ok(())
    }

    fn append_batch(&mut self, batch: &[Append]) -> Result<(), Error> {
        self.begin_frame();
        for append in batch {
            if let Some(snapshot) = append.snapshot {
                self.reset_to_snapshot(snapshot)?;
            }
            // Entries precede the hard state, as in etcd, so that a commit index is never durable
            // before its entry.
            for entry in &append.entries {
                self.reserve(record::entry_bytes(entry))?;
                self.track_entry(entry.index);
                record::put_entry(&mut self.frame, entry);
            }
            if let Some(state) = &append.hard_state {
                self.reserve(record::HARD_STATE_BYTES)?;
                record::put_hard_state(&mut self.frame, state);
                self.checkpoint.hard_state = Some(state.clone());
            }
            for (member, directory_id) in &append.directory_ids {
                self.reserve(record::DIRECTORY_ID_BYTES)?;
                record::put_directory_id(&mut self.frame, *member, *directory_id);
                self.checkpoint.directory_ids.insert(*member, *directory_id);
            }
        }
        self.flush()
    }

    /// Records that the entry at `index` is now the last one. It may overwrite earlier entries.
    fn track_entry(&mut self, index: u64) {
        let base = self.checkpoint.base.index;
        let last = self.checkpoint.last_index;
        assert!(
            base < index && index <= last + 1,
            "entry {index} does not follow a log that begins after {base} and ends at {last}"
        );
        self.checkpoint.last_index = index;
        self.frame_first_index = Some(index.min(self.frame_first_index.unwrap_or(u64::MAX)));
        self.frame_last_index = self.frame_last_index.max(index);
    }

    /// Replaces the whole log with a snapshot. Entries after the snapshot's index are removed too,
    /// because they conflict with its history.
    fn reset_to_snapshot(&mut self, snapshot: LogPosition) -> Result<(), Error> {
        let index = snapshot.index;
        let base = self.checkpoint.base.index;
        let commit = self.checkpoint.hard_state.as_ref().map_or(0, |state| state.commit);
        assert!(
            base.max(commit) <= index,
            "a snapshot at {index} is older than the log, which begins after {base} and has committed {commit}"
        );
        self.checkpoint.base = snapshot;
        self.checkpoint.last_index = index;
        self.put_checkpoint()?;
        self.frame_last_index = 0;
        self.frame_resets_log = true;
        Ok(())
    }

    fn write_compaction(&mut self, base: LogPosition) -> Result<(), Error> {
        self.checkpoint.base = base;
        self.checkpoint.last_index = self.checkpoint.last_index.max(base.index);
        self.begin_frame();
        self.put_checkpoint()?;
        self.flush()
    }

    /// Adds all state except entries to the frame, so that it survives the removal of older
    /// segments.
    fn put_checkpoint(&mut self) -> Result<(), Error> {
        let mut records = Vec::new();
        let checkpoint = &self.checkpoint;
        record::put_bootstrap(&mut records, &checkpoint.initial_members);
        record::put_boot(&mut records, checkpoint.boot);
        // This record comes before the hard state, whose commit index refers to entries that are in
        // the log or compacted.
        record::put_compacted(&mut records, checkpoint.base, checkpoint.last_index);
        if let Some(state) = &checkpoint.hard_state {
            record::put_hard_state(&mut records, state);
        }
        for (member, directory_id) in &checkpoint.directory_ids {
            record::put_directory_id(&mut records, *member, *directory_id);
        }
        self.reserve(records.len())?;
        self.frame.extend_from_slice(&records);
        Ok(())
    }

    /// Removes the oldest segments that hold no entry after `index`, or recycles them as the spare.
    fn free_segments(&mut self, index: u64) -> Result<(), Error> {
        while self.closed.front().is_some_and(|oldest| oldest.last_index <= index) {
            let oldest = self.closed.pop_front().expect("the loop condition checked it");
            // Update the extent first, or the scrubber would report the file as missing.
            self.update_stats();
            self.stats.frames.lock().remove_through(oldest.id);
            let path = segment::path(&self.options.dir, oldest.id);
            if oldest.id < self.first_trusted {
                self.disk.remove_if_exists(&path)?
            } else {
                self.spare.recycle(&path)?
            }
            // Sync the directory after each removal. Otherwise a crash could undo an earlier
            // removal but keep a later one, and leave a gap between segments.
            self.disk.sync_dir(&self.options.dir)?;
            tracing::info!(segment = oldest.id, "purged a WAL segment that a snapshot has made obsolete");
        }
        Ok(())
    }

    fn begin_frame(&mut self) {
        record::begin_frame(&mut self.frame);
        self.frame_first_index = None;
        self.frame_last_index = 0;
        self.frame_resets_log = false;
    }

    /// Ensures that the frame has space for a record. A full frame is flushed, and a new one
    /// begins.
    fn reserve(&mut self, record_bytes: usize) -> Result<(), Error> {
        // The frame must also fit into an empty segment, and leave space for its padding.
        let max = FRAME_BYTES_MAX.min(sector::capacity(self.options.segment_bytes)) - record::FRAME_ALIGN as u64;
        if (self.frame.len() + record_bytes) as u64 > max {
            self.flush()?;
            self.begin_frame();
        }
        if (self.frame.len() + record_bytes) as u64 > max {
            return Err(Error::RecordTooLarge { bytes: record_bytes as u64, max });
        }
        Ok(())
    }

    /// Writes and syncs the frame, in the active segment or as the first frame of the next one.
    fn flush(&mut self) -> Result<(), Error> {
        if self.frame.len() == record::FRAME_HEADER_BYTES {
            // The frame has no records.
            return Ok(());
        }
        let fits = self.frame.len().next_multiple_of(record::FRAME_ALIGN) as u64 <= self.active.available_bytes();
        if fits {
            return self.write_frame(None);
        }
        let spare = self.spare.take()?;
        let full = self.rotate(spare)?;
        self.write_frame(Some(full))
    }

    /// Writes and syncs the frame.
    ///
    /// After `rotate`, the caller passes the previous segment as `full`. This function then also
    /// publishes the draft, and closes the previous segment.
    fn write_frame(&mut self, full: Option<Segment>) -> Result<(), Error> {
        self.active.write(&mut self.frame)?;
        let started = Instant::now();
        match full {
            None => self.active.sync()?,
            Some(full) => {
                self.active.publish(self.disk.as_ref(), &self.options.dir)?;
                full.close()?;
            }
        }
        self.metrics.wal_fsync_seconds.observe(started.elapsed().as_secs_f64());

        if self.frame_resets_log {
            // A snapshot has replaced the log, so no entry from before this frame is needed.
            for earlier in &mut self.closed {
                earlier.last_index = 0;
            }
            self.active.last_index = 0;
            self.reset_segment = self.active.header.id;
        }
        self.active.last_index = self.active.last_index.max(self.frame_last_index);
        if let Some(first_index) = self.frame_first_index {
            let frame = IndexedFrame { first_index, segment: self.active.header.id, position: self.active.last_frame };
            self.stats.frames.lock().push(frame);
        }
        self.count_write(self.frame.len());
        Ok(())
    }

    /// Makes a draft the active segment, and returns the previous segment. The draft uses the file
    /// `spare`, or a new file if `spare` is `None`. After an error, the active segment is
    /// unchanged.
    ///
    /// The caller writes the first frame and publishes the draft.
    fn rotate(&mut self, spare: Option<Box<dyn DiskFile>>) -> Result<Segment, Error> {
        let Options { dir, segment_bytes } = &self.options;
        let id = self.active.header.id;
        let next = Segment::draft(self.disk.as_ref(), dir, spare, *segment_bytes, id + 1, self.active.next_sequence)?;
        let full = std::mem::replace(&mut self.active, next);
        self.closed.push_back(ClosedSegment { id, last_index: full.last_index, size_bytes: full.header.size_bytes });
        Ok(full)
    }

    fn count_write(&self, bytes: usize) {
        self.stats.syncs.fetch_add(1, Ordering::Relaxed);
        self.stats.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.metrics.wal_written_bytes.inc_by(bytes as u64);
        self.update_stats();
    }

    fn update_stats(&self) {
        let last_segment = self.active.header.id;
        let first_segment = self.closed.front().map_or(last_segment, |oldest| oldest.id);
        let Segment { next_sequence, last_frame, .. } = self.active;
        *self.stats.extent.lock() = Extent { first_segment, last_segment, next_sequence, last_frame };

        let segments = self.closed.len() as u64 + 1;
        self.stats.segments.store(segments, Ordering::Relaxed);
        let closed_bytes: u64 = self.closed.iter().map(|closed| closed.size_bytes).sum();
        self.stats.segments_bytes.store(closed_bytes + self.active.header.size_bytes, Ordering::Relaxed);
        self.metrics.wal_segments.set(i64::try_from(segments).expect("the number of files fits an i64"));
        self.stats.active_bytes.store(self.active.tail_offset(), Ordering::Relaxed);
        self.stats.active_available_bytes.store(self.active.available_bytes(), Ordering::Relaxed);
    }
}
