//! Decides which members have recently failed as the leader. `Succession` does not transfer
//! leadership to them for their priority.
//!
//! A leader has failed if an election without a transfer ends its term, or if it gives up
//! leadership for its health. A leader forgets its own crash, so each voter keeps a record. A
//! graceful shutdown is no failure, because it begins with a transfer.
//!
//! A leader that takes part in the election of its successor has not failed either. It is running
//! and reachable, so the network has probably failed for all members at once.
//!
//! A voter that misses the transfer's vote request blames the leader wrongly. That only delays a
//! transfer for priority.

use std::time::Duration;

use super::peer_table::PeerTable;
use super::timer::ticks;

/// How long a failure counts.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(600);

/// Follows the leaders, and records their failures in the table of peers. Times are in ticks.
pub struct LeaderFailures {
    age_max: u64,
    /// The leader to blame when a later term begins. `None` if that leader is known not to have
    /// failed.
    last: Option<Leader>,
}

#[derive(Clone, Copy)]
struct Leader {
    id: u64,
    term: u64,
}

impl LeaderFailures {
    pub fn new(tick: Duration) -> Self {
        LeaderFailures { age_max: ticks(FAILURE_AGE_MAX, tick), last: None }
    }

    /// Records the leader of the current term, and the failure of its predecessor, if any.
    pub fn note_leader(&mut self, term: u64, leader: u64, table: &mut PeerTable, now: u64) {
        if let Some(last) = self.last
            && last.term < term
        {
            table.note_failure(last.id, now);
        }
        self.last = Some(Leader { id: leader, term });
    }

    /// Records that a transfer has caused the election for `term`.
    pub fn note_transfer(&mut self, term: u64) {
        if self.last.is_some_and(|last| last.term + 1 == term) {
            self.last = None;
        }
    }

    /// Records that `member` has asked for a vote or responded, while this member knew no leader.
    pub fn note_voting(&mut self, member: u64) {
        if self.last.is_some_and(|last| last.id == member) {
            self.last = None;
        }
    }

    pub fn has_failed_recently(&self, member: u64, table: &PeerTable, now: u64) -> bool {
        table.get(member).failed_at.is_some_and(|failed_at| now - failed_at < self.age_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_that_takes_part_in_the_election_has_not_failed() {
        for (voting, has_failed) in [(2, false), (3, true)] {
            let mut table = PeerTable::new(1, 10);
            let mut failures = LeaderFailures::new(Duration::from_millis(100));
            failures.note_leader(5, 2, &mut table, 0);
            failures.note_voting(voting);
            failures.note_leader(6, 1, &mut table, 10);
            assert_eq!(failures.has_failed_recently(2, &table, 10), has_failed, "{voting}");
        }
    }

    /// Member 2 leads term 5.
    #[test]
    fn term_that_ends_without_transfer_is_a_failure() {
        for (transfer_term, next_term, has_failed) in
            [(None, 5, false), (None, 6, true), (Some(6), 6, false), (Some(6), 7, false), (Some(7), 7, true)]
        {
            let mut table = PeerTable::new(1, 10);
            let mut failures = LeaderFailures::new(Duration::from_millis(100));
            failures.note_leader(5, 2, &mut table, 0);
            transfer_term.into_iter().for_each(|term| failures.note_transfer(term));
            failures.note_leader(next_term, if next_term == 5 { 2 } else { 3 }, &mut table, 10);
            let recently = [6009, 6010].map(|now| failures.has_failed_recently(2, &table, now));
            assert_eq!(recently, [has_failed, false], "{transfer_term:?}, {next_term}");
        }
    }
}
