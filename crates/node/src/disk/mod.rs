//! The node's side of the disk.
//!
//! `durable_log` tracks the appends in flight and the free space. `latency` measures how long the
//! appends take, and `hung_disk` detects appends that neither complete nor fail. `fetcher` reads
//! old entries for a lagging follower.

pub mod durable_log;
pub mod fetcher;
pub mod hung_disk;
pub mod latency;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raftkv_channels::cells::FromNode;
use raftkv_channels::usage::Usage;
use raftkv_channels::{Rejection, Space};
use raftkv_cluster::MemberId;
use raftkv_cluster::health::Symptom;
use raftkv_cluster::metrics::Metrics;
use raftkv_wal::writer::{WalEvent, Writer};
use tokio::sync::mpsc;

use self::durable_log::DurableLog;
use self::fetcher::{FetchOutcome, Fetcher};
use self::hung_disk::HungDisk;
use crate::core::Core;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;
use crate::{Settings, Stopped};

/// A disk counts as too small after this many consecutive measurements with too little free space.
/// A single measurement can miss the space of a file that is being deleted.
const SHORTFALLS_MIN: u64 = 3;

/// The writes and reads of the WAL that are in progress.
pub struct DiskIo {
    pub wal: DurableLog,
    pub hung: HungDisk,
    fetcher: Fetcher,
}

/// The outcome of a read from the WAL, or an event from the WAL thread.
pub enum DiskEvent {
    Fetched(FetchOutcome),
    Wal(WalEvent),
}

impl DiskIo {
    pub fn new(
        settings: &Settings,
        writer: Writer,
        events: mpsc::UnboundedReceiver<WalEvent>,
        metrics: Arc<Metrics>,
    ) -> Self {
        DiskIo {
            fetcher: Fetcher::new(writer.reader()),
            wal: DurableLog::new(writer, events, settings.reserve_bytes),
            hung: HungDisk::new(settings.election_ticks as u64, settings.request_ticks(), metrics),
        }
    }

    /// Waits for the next event. Completed reads have priority, because a steady stream of client
    /// writes could otherwise starve them.
    pub async fn next_event(&mut self) -> Option<DiskEvent> {
        tokio::select! {
            biased;
            Some(outcome) = self.fetcher.done() => Some(DiskEvent::Fetched(outcome)),
            Some(event) = self.wal.next_event() => Some(DiskEvent::Wal(event)),
            else => None,
        }
    }

    /// Handles the events that the WAL thread has already sent.
    pub fn drain(&mut self, core: &mut Core) -> Result<(), Stopped> {
        while let Some(event) = self.wal.try_next_event() {
            self.wal.on_event(event, core)?;
        }
        Ok(())
    }

    /// Starts reading the old entries that a follower is waiting for.
    pub fn fetch_missing(&mut self, core: &mut Core, now: Tick) {
        self.fetcher.fetch_missing(core, now);
    }

    /// Checks the write in progress, and tells the service whether the disk is hung.
    pub fn tick(&mut self, core: &mut Core, to_service: &FromNode, now: Tick) {
        self.wal.tick();
        self.hung.tick(&self.wal, core, now);
        to_service.is_disk_hung.store(self.hung.hangs(), Ordering::Relaxed);
    }

    /// Returns why a full or hung disk cannot take a write, if that is the case.
    ///
    /// `space` tells whether the write grows the state. It is called only if a disk is full.
    pub fn write_rejection(&self, own_id: MemberId, space: impl FnOnce() -> Space) -> Option<Rejection> {
        match self.wal.lacks_space_for(own_id, space) {
            Some(member) => Some(Rejection::DiskFull { member }),
            None => self.hung.has_timed_out().then_some(Rejection::DiskHung),
        }
    }

    /// Returns the symptoms of a disk that cannot create a segment, or will soon be full.
    pub fn symptoms(&self, usage: &Usage) -> impl Iterator<Item = Symptom> {
        let disk = *usage.disk.lock();
        let is_low = disk.shortfalls >= SHORTFALLS_MIN && !self.wal.is_full();
        let segment_failed = self.wal.spare_error().map(|error| Symptom::SegmentFailed { error });
        segment_failed.into_iter().chain(is_low.then_some(Symptom::DiskLow(disk)))
    }

    /// Tells the WAL handle which followers have a full disk, and how many other followers are
    /// unreachable or have a hung disk.
    pub fn note_full_followers(&mut self, core: &Core, table: &PeerTable, now: Tick) {
        // Only the leader hears from all members. A follower's view of another member's disk may be
        // stale, so a follower counts no full disks.
        let own_id = core.status().id;
        let is_follower = |id| core.is_leader() && id != own_id;
        let is_full = |id| table.get(id).health.is_full;
        // A voter that has only just become unreachable may be back before a write times out.
        let is_unreachable = |id| table.unreachable_ticks(id, now) > table.timeout_ticks();
        let has_failed = |id| is_unreachable(id) || table.get(id).health.is_hung;
        let voters = &core.configuration().voters;
        let failed = voters.iter().filter(|id| is_follower(**id) && !is_full(**id) && has_failed(**id)).count();
        self.wal.note_full_followers(voters, failed, |id| is_follower(id) && is_full(id));
    }
}
