//! Decides when a learner has caught up, so that the leader (`changes`) may promote it.
//!
//! The leader measures *rounds*. In each round, the learner receives everything that was committed
//! when the round began. The rounds get shorter, because fewer entries were written during the
//! previous one. Once a round takes less than an election timeout, the learner has caught up (Raft
//! thesis, section 4.2.1).

use std::collections::BTreeMap;
use std::mem;

use raftkv_cluster::MemberId;
use raftkv_cluster::status::{Progress, ProgressState};

use crate::core::Core;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// Election timeouts after which a round counts as stuck, for example on a full disk.
const ROUND_TIMEOUTS_MAX: u64 = 120;

/// The current round of each learner, in this leader's term.
#[derive(Default)]
pub struct CatchUp {
    rounds: BTreeMap<MemberId, Round>,
}

struct Round {
    /// The commit index when the round began.
    target: u64,
    /// The tick at which the round began.
    since: Tick,
    /// Whether the learner has finished a round in time, and has not fallen behind since.
    has_caught_up: bool,
    /// Whether the leader has logged that the promotion waits for a repair.
    is_wait_reported: bool,
}

impl CatchUp {
    /// Forgets the members that are no longer learners.
    pub fn retain(&mut self, learners: &[MemberId]) {
        self.rounds.retain(|id, _| learners.contains(id));
    }

    /// Updates the round of learner `id`. Returns whether the learner has finished it in time.
    pub fn advance(&mut self, id: MemberId, core: &Core, table: &PeerTable, now: Tick) -> bool {
        let commit = core.status().commit;
        let round = self.rounds.entry(id).or_insert(Round {
            target: commit,
            since: now,
            has_caught_up: false,
            is_wait_reported: false,
        });

        // A learner in the probe state can finish a round too. If no writes arrive, raft may keep
        // probing a learner that has all entries.
        let has_target =
            |progress: Progress| progress.matched >= round.target && progress.state != ProgressState::Snapshot;
        // For a learner, `may_lead` means that it is reachable and has no apply backlog.
        let is_finished = table.may_lead(id, now) && core.progress(id).is_some_and(has_target);
        let is_in_time = now - round.since < table.timeout_ticks();

        if is_finished && is_in_time {
            round.has_caught_up = true;
            return true;
        }
        if is_finished {
            // Begin the next round.
            round.target = commit;
            round.since = now;
        } else if !is_in_time {
            round.has_caught_up = false;
        }
        false
    }

    /// Whether learner `id` keeps up with the log, so that an operator may promote it.
    pub fn has_caught_up(&self, id: MemberId) -> bool {
        self.rounds.get(&id).is_some_and(|round| round.has_caught_up)
    }

    /// Records that the promotion of learner `id` is blocked. Returns true only the first time, so
    /// that the caller logs one warning.
    pub fn report_wait(&mut self, id: MemberId) -> bool {
        self.rounds.get_mut(&id).is_some_and(|round| !mem::replace(&mut round.is_wait_reported, true))
    }

    /// Whether the round of learner `id` has lasted so long that it may never end.
    pub fn is_stuck(&self, id: MemberId, table: &PeerTable, now: Tick) -> bool {
        let ticks_max = ROUND_TIMEOUTS_MAX * table.timeout_ticks();
        self.rounds.get(&id).is_some_and(|round| now - round.since >= ticks_max)
    }
}
