//! The leader's side of snapshot transfers: retries, and snapshots for stuck followers.
//!
//! Raft asks for a transfer when a follower needs an entry that is compacted. Raft then sends that
//! follower no entries until the node reports the result of the transfer.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_base::Backoff;
use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::MemberId;
use tracing::info;

use crate::core::Core;
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::timer::{Tick, ticks};

/// Election timeouts after which a reachable member that accepts no entries gets a snapshot
/// instead.
const NO_PROGRESS_TIMEOUTS: u64 = 30;

/// Backoff after a failed transfer.
const RETRY_TICKS_MIN: u32 = 5;
const RETRY_TICKS_MAX: u32 = 50;

/// Reports the results of transfers to raft.
pub struct SnapshotSender {
    tick: Duration,
    /// The followers whose last transfer failed.
    pub(super) failed: BTreeMap<MemberId, FailedTransfers>,
}

/// Consecutive failed transfers to a follower.
pub(super) struct FailedTransfers {
    backoff: Backoff,
    /// The tick at which the node reports the last failure to raft.
    pub report_at: Tick,
}

impl SnapshotSender {
    pub(super) fn new(tick: Duration) -> Self {
        SnapshotSender { tick, failed: BTreeMap::new() }
    }

    /// Handles the result of a transfer. Raft retries as soon as it learns of a failure, so
    /// failures are reported after a backoff.
    pub fn on_sent(&mut self, peer: MemberId, delivered: bool, core: &mut Core, now: Tick) {
        if delivered {
            self.failed.remove(&peer);
            core.report_snapshot(peer, delivered);
            return;
        }

        count_reached("snapshot: a transfer fails");
        let backoff = Backoff::new(RETRY_TICKS_MIN * self.tick, RETRY_TICKS_MAX * self.tick);
        let failed = self.failed.entry(peer).or_insert(FailedTransfers { backoff, report_at: now });
        failed.report_at = now + ticks(failed.backoff.next_delay(), self.tick);
    }

    /// Retries the transfers whose backoff ends now, and starts transfers to stuck followers.
    pub fn tick(&self, core: &mut Core, members: &Members, table: &mut PeerTable, now: Tick) {
        for (peer, failed) in &self.failed {
            if failed.report_at == now {
                // `false` reports a failed transfer, which makes raft retry.
                core.report_snapshot(*peer, false);
            }
        }
        snapshot_stuck_members(core, members, table, now);
    }
}

/// Makes raft send a snapshot to each member that is reachable but accepts no entries.
///
/// The disk of such a member may be full, and deletions may since have shrunk the state enough for
/// a snapshot to fit.
fn snapshot_stuck_members(core: &mut Core, members: &Members, table: &mut PeerTable, now: Tick) {
    for id in members.iter().map(|member| member.id) {
        let is_stuck = table.ticks_without_progress(id, now) >= NO_PROGRESS_TIMEOUTS * table.timeout_ticks();
        // A stuck member still responds to empty appends. A member that does not respond is merely
        // on a slow link.
        let responds = now - table.get(id).append_response_at <= table.timeout_ticks();
        if is_stuck
            && responds
            && let Some(last_index) = core.reached(id)
        {
            info!(member = id.0, "a follower is not accepting log entries; sending it a snapshot");
            // Compact the entry that the member needs next, which forces raft to send a snapshot.
            core.shrink(last_index + 1, 0);
            core.compact(last_index + 1);
            table.reset_progress_timer(id);
        }
    }
}
