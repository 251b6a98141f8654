//! The node's side of the disk.
//!
//! `durable_log` tracks the appends in flight and the free space. `latency` measures how long the
//! appends take, and `hung_disk` detects appends that neither complete nor fail. `fetcher` reads
//! old entries for a lagging follower.

pub mod durable_log;
pub mod fetcher;
pub mod hung_disk;
pub mod latency;

use raftkv_wal::writer::WalEvent;

use self::durable_log::DurableLog;
use self::fetcher::{FetchOutcome, Fetcher};
use self::hung_disk::HungDisk;
use crate::core::Core;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// The writes and reads of the WAL that are in progress.
pub struct Disk {
    pub wal: DurableLog,
    pub fetcher: Fetcher,
    pub hung: HungDisk,
}

/// The outcome of a read from the WAL, or an event from the WAL thread.
pub enum DiskEvent {
    Fetched(FetchOutcome),
    Wal(WalEvent),
}

impl Disk {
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

    /// Checks the write in progress.
    pub fn tick(&mut self, core: &mut Core, now: Tick) {
        self.wal.tick();
        self.hung.tick(&self.wal, core, now);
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
