//! Replaces this member's files on request, so that they no longer hold deleted data.
//!
//! For example, a request arrives while the log ends at entry 500:
//!
//! 1. The WAL continues in a new segment.
//! 2. Once entry 500 is committed, and the followers have it, the member takes a snapshot.
//! 3. It drops the entries up to that snapshot from memory and from the WAL, and deletes all older
//!    snapshots.
//!
//! Without a quorum, a follower or disk space, it does what it can, and reports that files are left.

use raftkv_base::rare_paths::count_reached;
use raftkv_channels as channel;
use tokio::sync::oneshot;

use super::taking::LocalSnapshots;
use super::tasks::SnapshotTasks;
use crate::disk::durable_log::DurableLog;
use crate::timer::Tick;

/// Ticks for which a rewrite waits for a quorum and for slow followers. The followers rewrite their
/// own files at the same time.
const WAIT_TICKS_MAX: u64 = 100;

/// Runs one rewrite at a time. Each response tells whether all older files are gone.
#[derive(Default)]
pub struct Rewriter {
    /// The requests that share the next rewrite. Each has a client that waits.
    waiting: Vec<oneshot::Sender<bool>>,
    running: Option<Rewrite>,
    /// The end of the log at the last rewrite.
    previous_index: u64,
    /// Whether a new segment would take the space that the next snapshot needs.
    pub(super) is_short_of_space: bool,
}

struct Rewrite {
    replies: Vec<oneshot::Sender<bool>>,
    /// The last entry in the old files.
    last_index: u64,
    /// Whether the WAL was asked for a new segment. If not, the active one keeps its old entries.
    has_retired_segments: bool,
    step: Step,
}

#[derive(Clone, Copy)]
enum Step {
    Replicating { until: Tick },
    Snapshotting { index: u64 },
    Deleting { is_covered: bool },
}

impl Rewriter {
    pub fn request(&mut self, reply: oneshot::Sender<bool>) {
        self.waiting.retain(|reply| !reply.is_closed());
        self.waiting.push(reply);
    }

    /// Starts a rewrite if requests wait for one. The log ends at `last_index`. Its entries up to
    /// `replicated` are committed, and no reachable follower needs them.
    pub(super) fn start_if_due(
        &mut self,
        local: &LocalSnapshots,
        wal: &DurableLog,
        last_index: u64,
        replicated: u64,
        now: Tick,
    ) {
        if self.running.is_some() || self.waiting.is_empty() {
            return;
        }
        let replies = std::mem::take(&mut self.waiting);
        // While the old segments cannot go, each attempt would add another one.
        let is_blocked = local.error.is_some() || replicated < self.previous_index.min(last_index);
        if is_blocked {
            return replies.into_iter().for_each(|reply| channel::respond(reply, false));
        }
        // Only a snapshot frees segments. If a snapshot no longer fit, the disk would stay full.
        let has_retired_segments = !self.is_short_of_space;
        if has_retired_segments {
            wal.retire_segments();
        }
        let step = Step::Replicating { until: now + WAIT_TICKS_MAX };
        self.running = Some(Rewrite { replies, last_index, has_retired_segments, step });
    }

    /// Requests the snapshot once the entries are `replicated`. Returns true when the old files can
    /// go: the snapshot is durable, or there is none to be had.
    pub(super) fn advance(&mut self, local: &mut LocalSnapshots, published: u64, replicated: u64, now: Tick) -> bool {
        let Some(rewrite) = &mut self.running else { return false };
        if let Step::Replicating { until } = rewrite.step
            && (replicated >= rewrite.last_index || now >= until)
        {
            rewrite.step = Step::Snapshotting { index: rewrite.last_index.min(published) };
        }
        let Step::Snapshotting { index } = rewrite.step else { return false };
        let is_waiting = local.retention.index() < index && local.error.is_none();
        if is_waiting {
            local.request(index);
        }
        // An overtaken snapshot has an old state, and would appear after the deletion.
        !is_waiting && local.running.as_ref().is_none_or(|attempt| !attempt.is_overtaken)
    }

    /// Deletes the older snapshots, and waits for the WAL, which the caller has compacted up to
    /// the entry `base`.
    pub(super) fn delete(&mut self, base: u64, local: &LocalSnapshots, wal: &DurableLog, tasks: &mut SnapshotTasks) {
        let rewrite = self.running.as_mut().expect("a rewrite has taken its snapshot");
        let is_repairing = local.repair.is_pending();
        rewrite.step = Step::Deleting { is_covered: base >= rewrite.last_index && !is_repairing };
        // During a repair, the newest snapshot may be corrupt, so index 0 keeps all files.
        tasks.finish_rewrite(if is_repairing { 0 } else { local.retention.index() }, wal.has_retired_files());
    }

    /// Responds to the requests. `is_deleted` tells whether the old snapshots and segments are gone.
    pub fn finish(&mut self, is_deleted: bool) {
        let Rewrite { replies, last_index, has_retired_segments, step } =
            self.running.take().expect("a rewrite has deleted files");
        let is_complete = has_retired_segments && is_deleted && matches!(step, Step::Deleting { is_covered: true });
        count_reached("snapshot: the files are rewritten");
        self.previous_index = last_index;
        replies.into_iter().for_each(|reply| channel::respond(reply, is_complete));
    }
}
