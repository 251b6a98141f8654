//! Decides when a leader sends its commit index to the followers.
//!
//! The commit index is piggybacked on the next append or heartbeat. A separate round trip for each
//! commit would double the replication cost, so the leader waits up to 5 ms for the next entries.
//! It skips the wait if a follower's client is waiting for the commit, or if a follower has
//! watchers.
//!
//! For example, a client sends a write to follower 2, which forwards it to the leader. The leader
//! appends it at index 7. Follower 2 cannot respond until it knows that 7 is committed, so the
//! leader notifies it immediately. Had the client written to the leader, follower 2 would learn of
//! the commit with entry 8.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::timer::Timer;

/// Maximum delay between a commit and its notification.
///
/// A lagging follower whose replication is paused learns of the commit later, with the missing
/// entries or a heartbeat.
const WAIT_MAX: Duration = Duration::from_millis(5);

#[derive(Default)]
pub struct CommitNotifier {
    /// Indexes that a follower's client is waiting for.
    awaited: BTreeSet<u64>,
    /// The oldest unsent commit, as of the last call of [`CommitNotifier::is_due`].
    oldest_unsent: Option<UnsentCommit>,
    timer: Timer,
}

#[derive(Clone, Copy)]
struct UnsentCommit {
    index: u64,
    since: Instant,
}

impl CommitNotifier {
    /// Records that a follower's client is waiting for `index` to commit.
    pub fn mark_awaited(&mut self, index: u64) {
        self.awaited.insert(index);
    }

    /// Whether to notify the followers now.
    ///
    /// `unsent` is the range of committed indexes that the followers have not been told about.
    ///
    /// After `false`, ask again when [`CommitNotifier::due`] returns.
    pub fn is_due(&mut self, unsent: Range<u64>) -> bool {
        while self.awaited.first().is_some_and(|index| *index < unsent.start) {
            self.awaited.pop_first();
        }
        if unsent.is_empty() {
            return false;
        }
        if self.awaited.first().is_some_and(|index| unsent.contains(index)) {
            return true;
        }

        let now = Instant::now();
        let since = match self.oldest_unsent {
            Some(oldest) if oldest.index == unsent.start => oldest.since,
            Some(_) | None => now,
        };
        self.oldest_unsent = Some(UnsentCommit { index: unsent.start, since });
        let due = since + WAIT_MAX;
        if now < due {
            self.timer.set(due);
        }
        now >= due
    }

    /// Waits until a notification may be due. Never returns unless `is_due` has postponed one.
    pub async fn due(&mut self) {
        self.timer.expired().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn followers_are_notified_after_5_ms() {
        let mut notifier = CommitNotifier::default();
        assert!(!notifier.is_due(8..9));
        advance(WAIT_MAX / 2).await;
        assert!(!notifier.is_due(9..10), "the next entries carried the commit of 8");
        let start = Instant::now();
        while !notifier.is_due(9..12) {
            notifier.due().await;
        }
        assert!((WAIT_MAX..=WAIT_MAX + Duration::from_millis(1)).contains(&start.elapsed()), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_follower_is_notified_immediately() {
        let mut notifier = CommitNotifier::default();
        notifier.mark_awaited(9);
        notifier.mark_awaited(7);
        assert!(!notifier.is_due(5..7), "only clients of the leader wait for these");
        assert!(notifier.is_due(5..8));
        assert!(!notifier.is_due(8..9));
        assert!(notifier.is_due(8..10));
        assert!(!notifier.is_due(10..10) && !notifier.is_due(10..12));
        assert!(notifier.awaited.is_empty(), "no client is waiting");
    }
}
