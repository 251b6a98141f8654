//! Decides when a dead voter gives up its vote to a successor.
//!
//! The cluster records its *size*: the number of voters that were last all up together for the
//! dead-voter timeout. The leader demotes a voter that has been silent for that timeout, but only
//! while there are more voters than the size, and more than three. So an outage alone never changes
//! who votes.
//!
//! For example, member 3 of three dies, and nothing happens. Then member 4 joins. Four voters need
//! a quorum of three, so the next failure would stop the cluster. The size is still 3, and the
//! leader makes member 3 a learner. If it returns, it catches up and votes again, and the size
//! becomes 4.

use std::cmp::Reverse;
use std::time::Duration;

use tracing::{debug, info};

use super::core::Core;
use super::members::Members;
use super::notice::Notice;
use super::peer_table::PeerTable;
use super::timer::ticks;
use crate::settings::{DEAD_VOTER_TIMEOUT, DEAD_VOTER_TIMEOUT_DEFAULT, UNLIMITED};

/// Fewer voters tolerate no failure.
const VOTERS_MIN: usize = 3;

/// The shortest dead-voter timeout, in election timeouts. It must exceed 1, because a voter counts
/// as up for one election timeout after its last message.
const ELECTION_TIMEOUTS_MIN: u64 = 2;

/// What the leader has observed in its current term. Times are in ticks.
pub struct DeadVoters {
    tick: Duration,
    all_up: Option<AllUp>,
}

/// A period in which all voters have been up.
struct AllUp {
    voters: Vec<u64>,
    since: u64,
}

impl DeadVoters {
    pub fn new(tick: Duration) -> Self {
        DeadVoters { tick, all_up: None }
    }

    pub fn leader_changed(&mut self) {
        self.all_up = None;
    }

    /// Proposes a new size once all voters have been up for the timeout. Call it on each tick.
    pub fn record_size(&mut self, core: &mut Core, members: &Members, table: &PeerTable, now: u64) {
        if !core.is_leader() {
            return;
        }
        // The cluster has no size until all members are upgraded.
        let Some(size) = members.size() else { return };

        let voters = &core.conf_state().voters;
        // A connection that breaks and recovers within an election timeout does not end the period.
        let is_any_silent = voters.iter().any(|id| table.silent_ticks(*id, now) > table.timeout_ticks());
        let have_voters_changed = self.all_up.as_ref().is_some_and(|all_up| all_up.voters != *voters);
        if is_any_silent || have_voters_changed {
            self.all_up = None;
        }
        if !voters.iter().all(|id| table.is_up(*id, now)) {
            return;
        }
        let since = self.all_up.get_or_insert_with(|| AllUp { voters: voters.clone(), since: now }).since;

        // The size must stay current while demotions are off, because an operator may turn them on.
        let timeout_ticks = self.timeout_ticks(members, table).unwrap_or(ticks(DEAD_VOTER_TIMEOUT_DEFAULT, self.tick));
        let count = voters.len();
        if count == size || now - since < timeout_ticks || !core.is_settled() {
            return;
        }
        match core.propose_notice(&Notice::Size { voters: count }) {
            Ok(()) => {
                info!(from = size, to = count, "all voters have stayed up: recording the size of the cluster")
            }
            Err(error) => debug!(%error, "cannot propose the size of the cluster; retrying on the next tick"),
        }
    }

    /// Returns the voter that the leader should demote now. The longest silence goes first.
    pub fn find(&self, core: &Core, members: &Members, table: &PeerTable, now: u64) -> Option<u64> {
        let voters = &core.conf_state().voters;
        let voters_to_keep = members.size()?.max(VOTERS_MIN);
        if !core.is_settled() || voters.len() <= voters_to_keep {
            return None;
        }
        let timeout_ticks = self.timeout_ticks(members, table)?;
        let dead = voters.iter().copied().filter(|id| table.silent_ticks(*id, now) >= timeout_ticks);
        dead.max_by_key(|id| (table.silent_ticks(*id, now), Reverse(*id)))
    }

    /// Returns the dead-voter timeout on which the voters agree. Returns `None` if a voter has
    /// turned demotions off, or if its setting is unknown.
    fn timeout_ticks(&self, members: &Members, table: &PeerTable) -> Option<u64> {
        let millis = members.settings().agreed(DEAD_VOTER_TIMEOUT)?;
        if millis == UNLIMITED {
            return None;
        }
        Some(ticks(Duration::from_millis(millis), self.tick).max(ELECTION_TIMEOUTS_MIN * table.timeout_ticks()))
    }
}
