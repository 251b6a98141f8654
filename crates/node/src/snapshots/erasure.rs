//! Replaces this member's files on request, so that they no longer hold deleted data.
//!
//! For example, a request arrives while the log ends at entry 500:
//!
//! 1. The WAL continues in a new segment.
//! 2. Once entry 500 is committed and the followers have stored it, the member takes a snapshot.
//! 3. The member drops the entries up to that snapshot from memory and from the WAL, and deletes
//!    all older snapshots.
//!
//! An erasure may be unable to finish because there is no quorum, a follower lags, or the disk is
//! short of space. The member then deletes as much as it can, and reports that old files remain.

use raftkv_base::rare_paths::count_reached;
use raftkv_channels as channel;
use tokio::sync::oneshot;

use super::taking::LocalSnapshots;
use super::tasks::SnapshotTasks;
use crate::disk::durable_log::DurableLog;
use crate::timer::Tick;

/// Ticks for which an erasure waits for a quorum and for slow followers. The followers erase their
/// own files at the same time.
const WAIT_TICKS_MAX: u64 = 100;

/// Runs one erasure at a time. Each response tells whether all older files are gone.
#[derive(Default)]
pub struct Eraser {
    /// The reply channels of the waiting clients. The next erasure serves all of these requests.
    waiting: Vec<oneshot::Sender<bool>>,
    running: Option<RunningErasure>,
    /// The last log index at the start of the previous erasure.
    previous_index: u64,
}

struct RunningErasure {
    replies: Vec<oneshot::Sender<bool>>,
    /// The last entry in the old files.
    last_index: u64,
    /// Whether the WAL was asked to start a new segment. If not, the active segment keeps its old
    /// entries, and the erasure is incomplete.
    has_retired_segments: bool,
    step: Step,
}

#[derive(Clone, Copy)]
enum Step {
    Replicating { until: Tick },
    Snapshotting { index: u64 },
    Deleting { is_covered: bool },
}

impl Eraser {
    pub fn request(&mut self, reply: oneshot::Sender<bool>) {
        self.waiting.retain(|reply| !reply.is_closed());
        self.waiting.push(reply);
    }

    /// Starts an erasure if a request is waiting and no erasure is running.
    ///
    /// The log ends at `last_index`. The entries up to `replicated` are committed, and no reachable
    /// follower still needs them. `has_space` tells whether the disk has room for a new segment in
    /// addition to the next snapshot.
    pub(super) fn start_if_due(
        &mut self,
        local: &LocalSnapshots,
        wal: &DurableLog,
        has_space: bool,
        last_index: u64,
        replicated: u64,
        now: Tick,
    ) {
        if self.running.is_some() || self.waiting.is_empty() {
            return;
        }
        let replies = std::mem::take(&mut self.waiting);
        // Refuse the erasure while a failed snapshot or unreplicated entries prevent the deletion
        // of the old segments. Each attempt would only add another segment.
        let is_blocked = local.error.is_some() || replicated < self.previous_index.min(last_index);
        if is_blocked {
            return replies.into_iter().for_each(|reply| channel::respond(reply, false));
        }
        // Start a new segment only if the disk also has space for a snapshot. Only a snapshot frees
        // segments, so the disk would stay full if the snapshot no longer fit.
        if has_space {
            wal.retire_segments();
        }
        let step = Step::Replicating { until: now + WAIT_TICKS_MAX };
        self.running = Some(RunningErasure { replies, last_index, has_retired_segments: has_space, step });
    }

    /// Requests the snapshot once the old entries are replicated, or the wait for them has timed
    /// out.
    ///
    /// Returns true when the old files can be deleted: the snapshot is durable, or taking it has
    /// failed.
    pub(super) fn advance(&mut self, local: &mut LocalSnapshots, published: u64, replicated: u64, now: Tick) -> bool {
        let Some(erasure) = &mut self.running else { return false };
        if let Step::Replicating { until } = erasure.step
            && (replicated >= erasure.last_index || now >= until)
        {
            erasure.step = Step::Snapshotting { index: erasure.last_index.min(published) };
        }
        let Step::Snapshotting { index } = erasure.step else { return false };
        let is_waiting = local.retention.index() < index && local.error.is_none();
        if is_waiting {
            local.request(index);
        }
        // Also wait for a running snapshot that a snapshot from the leader has made obsolete. It
        // contains an old state, and its file would otherwise appear after the deletion.
        !is_waiting && local.running.as_ref().is_none_or(|attempt| !attempt.is_overtaken)
    }

    /// Starts a task that deletes the older snapshots and waits for the WAL's compaction. The
    /// caller has requested that compaction up to the entry `base`.
    pub(super) fn delete(&mut self, base: u64, local: &LocalSnapshots, wal: &DurableLog, tasks: &mut SnapshotTasks) {
        let erasure = self.running.as_mut().expect("an erasure has taken its snapshot");
        let is_repairing = local.repair.is_pending();
        erasure.step = Step::Deleting { is_covered: base >= erasure.last_index && !is_repairing };
        // During a repair, the newest snapshot may be corrupt. Passing index 0 keeps all snapshot
        // files.
        tasks.finish_erasure(if is_repairing { 0 } else { local.retention.index() }, wal.has_retired_files());
    }

    /// Responds to the requests. `is_deleted` tells whether the old snapshots and segments are
    /// gone.
    pub fn finish(&mut self, is_deleted: bool) {
        let RunningErasure { replies, last_index, has_retired_segments, step } =
            self.running.take().expect("an erasure has deleted files");
        let is_complete = has_retired_segments && is_deleted && matches!(step, Step::Deleting { is_covered: true });
        count_reached("snapshot: the old files are erased");
        self.previous_index = last_index;
        replies.into_iter().for_each(|reply| channel::respond(reply, is_complete));
    }
}
