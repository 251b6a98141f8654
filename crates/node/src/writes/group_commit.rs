//! Group commit: writes wait a short time so that one log append serves many of them.
//!
//! Each append costs an iteration of the node, a message to each follower and an fsync on every
//! member, regardless of its size. So a batch waits until it holds half of all in-flight writes.
//! With many clients, two large batches alternate: the cluster commits one while the other collects
//! writes from the clients that just got a response. A single client never waits.
//!
//! For example, take 100 clients that write sequentially. While 50 writes are being committed, the
//! other 50 accumulate and are flushed together. Without the wait, the first new write would be
//! flushed alone, then the next few, and each small batch would cost an fsync.
//!
//! This assumes that clients send their next write soon. Three rules limit the wait if they do not:
//!
//! - A batch is flushed when no write has arrived for as long as the last commit took.
//! - A batch is flushed after 5 ms, measured from the last commit if it holds all in-flight writes.
//! - After a wait times out, the target size is reset from the writes then in flight.
//!
//! The timer can be up to 2 ms late.

use std::time::Duration;

use tokio::time::Instant;

use crate::timer::Timer;

/// The longest time that a write waits for others.
const WAIT_MAX: Duration = Duration::from_millis(5);

#[derive(Default)]
pub struct GroupCommit {
    /// Peak number of in-flight writes, including waiting ones, since a wait last timed out.
    most_in_flight: usize,
    batch: Option<Batch>,
    timer: Timer,
    timed: Option<TimedBatch>,
    last_commit: Option<TimedCommit>,
}

/// The batch whose commit latency is being measured.
#[derive(Debug, PartialEq)]
struct TimedBatch {
    /// The counter of its last write. A member numbers its writes in the order of admission.
    last: u64,
    sent_at: Instant,
}

/// The commit of a [`TimedBatch`].
#[derive(Debug, Clone, Copy, PartialEq)]
struct TimedCommit {
    at: Instant,
    latency: Duration,
}

/// The writes waiting to be flushed.
struct Batch {
    /// The time from which [`WAIT_MAX`] counts.
    since: Instant,
    writes: usize,
    last_arrival: Instant,
}

impl GroupCommit {
    /// Whether to flush the `waiting` writes now.
    ///
    /// `in_flight` counts them and the writes that are being committed.
    ///
    /// After `false`, ask again when [`GroupCommit::due`] returns.
    pub fn is_due(&mut self, waiting: usize, in_flight: usize) -> bool {
        self.most_in_flight = self.most_in_flight.max(in_flight);
        if waiting < self.most_in_flight / 2 {
            let now = Instant::now();
            let last_commit = self.last_commit.unwrap_or(TimedCommit { at: now, latency: Duration::ZERO });
            let batch = self.batch.get_or_insert_with(|| {
                // If all in-flight writes are waiting, no client is about to get a response and
                // send its next write.
                let since = if waiting == in_flight { last_commit.at } else { now };
                Batch { since, writes: waiting, last_arrival: now }
            });
            if waiting > batch.writes {
                batch.last_arrival = now;
            }
            batch.writes = waiting;

            let due = (batch.last_arrival + last_commit.latency).min(batch.since + WAIT_MAX);
            if now < due {
                self.timer.set(due);
                return false;
            }
            self.most_in_flight = in_flight;
        }
        self.batch = None;
        self.timer.clear();
        true
    }

    /// Records that a batch was sent. `last` is the counter of its last write.
    pub fn sent(&mut self, last: u64) {
        self.timed.get_or_insert_with(|| TimedBatch { last, sent_at: Instant::now() });
    }

    /// Records that writes were committed.
    ///
    /// `oldest` is the counter of the first write that is still in flight.
    pub fn committed(&mut self, oldest: u64) {
        if let Some(batch) = self.timed.take_if(|batch| batch.last < oldest) {
            let now = Instant::now();
            self.last_commit = Some(TimedCommit { at: now, latency: now - batch.sent_at });
        }
    }

    /// Waits until the writes have waited long enough. If none wait, it never returns.
    pub async fn due(&mut self) {
        self.timer.expired().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    const COMMIT: Duration = Duration::from_millis(2);

    /// Returns a group commit whose last batch was committed just now, after [`COMMIT`].
    async fn after_commit() -> GroupCommit {
        let mut group_commit = GroupCommit::default();
        assert!(group_commit.is_due(1, 1), "the first write does not wait");
        group_commit.sent(7);
        group_commit.committed(7);
        advance(COMMIT).await;
        group_commit.committed(8);
        group_commit
    }

    #[tokio::test(start_paused = true)]
    async fn batch_flushes_at_half_of_in_flight_writes() {
        let mut group_commit = after_commit().await;
        for (waiting, in_flight, due) in [(1, 3, true), (1, 4, false), (2, 4, true), (1, 1, false), (2, 2, true)] {
            assert_eq!(group_commit.is_due(waiting, in_flight), due, "{waiting} of {in_flight}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn batch_flushes_when_no_more_writes_arrive() {
        let mut group_commit = after_commit().await;
        let start = Instant::now();
        assert!(!group_commit.is_due(1, 9));
        advance(COMMIT * 3 / 4).await;
        assert!(!group_commit.is_due(2, 9));
        advance(COMMIT * 3 / 4).await;
        assert!(!group_commit.is_due(2, 3), "the second write has just arrived");
        while !group_commit.is_due(2, 5) {
            group_commit.due().await;
        }
        assert!((COMMIT * 7 / 4..COMMIT * 3).contains(&start.elapsed()), "{:?}", start.elapsed());
        assert!(group_commit.is_due(2, 5), "five writes are in flight now, not nine");
    }

    #[tokio::test(start_paused = true)]
    async fn slowly_arriving_writes_wait_5_ms_at_most() {
        let mut group_commit = after_commit().await;
        let start = Instant::now();
        for waiting in 1.. {
            if group_commit.is_due(waiting, 64) {
                break;
            }
            advance(COMMIT / 2).await;
        }
        assert_eq!(start.elapsed(), WAIT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn single_write_after_burst_flushes_soon() {
        let mut group_commit = after_commit().await;
        assert!(group_commit.is_due(64, 64));
        group_commit.sent(71);
        advance(COMMIT).await;
        group_commit.committed(72);
        assert!(!group_commit.is_due(1, 1), "the other clients may send more");
        advance(COMMIT).await;
        assert!(group_commit.is_due(1, 1), "they sent nothing");

        assert!(group_commit.is_due(64, 64));
        advance(WAIT_MAX).await;
        assert!(group_commit.is_due(1, 1), "the last commit is 5 ms ago");
    }

    #[tokio::test(start_paused = true)]
    async fn writes_wait_5_ms_at_most_if_commits_are_slow() {
        let mut group_commit = after_commit().await;
        group_commit.sent(8);
        group_commit.sent(9);
        advance(10 * WAIT_MAX).await;
        group_commit.committed(9);
        let start = Instant::now();
        assert!(!group_commit.is_due(1, 9));
        group_commit.due().await;
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&start.elapsed()), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn next_batch_restarts_the_wait() {
        let mut group_commit = after_commit().await;
        assert!(!group_commit.is_due(1, 9));
        advance(COMMIT / 2).await;
        assert!(group_commit.is_due(5, 9), "half of the writes wait");
        assert!(timeout(WAIT_MAX, group_commit.due()).await.is_err(), "nothing waits");
        assert!(!group_commit.is_due(1, 9));
    }

    /// The commit of a batch is timed from its own start, whatever was sent before.
    #[tokio::test(start_paused = true)]
    async fn each_commit_is_timed_from_its_own_batch() {
        let mut group_commit = after_commit().await;
        advance(WAIT_MAX).await;
        group_commit.sent(9);
        advance(COMMIT / 2).await;
        group_commit.sent(10);
        group_commit.committed(10);
        assert_eq!(group_commit.last_commit, Some(TimedCommit { at: Instant::now(), latency: COMMIT / 2 }));
        assert_eq!(group_commit.timed, None, "the next batch that is sent is timed");
    }
}
