//! Reads entries from the WAL for lagging followers, on a thread that may block.
//!
//! Only one read runs at a time, so a hung disk blocks only one thread. If a read fails or hangs,
//! the follower gets a snapshot instead, which the leader can send without reading its disk.

use raftkv_base::blocking;
use raftkv_base::rare_paths::{Threshold, count_reached};
use raftkv_wal::EntryReader;
use tokio::task::JoinSet;
use tracing::warn;

use crate::core::Core;
use crate::core::disk_log::{Batch, Fetched};
use crate::timer::Tick;

/// Ticks after which a read counts as hung.
const TIMEOUT_TICKS: Threshold<u64> = Threshold { normal: 50, tiny: 1 };

/// Fetches the batches that the core is missing.
pub struct Fetcher {
    reader: EntryReader,
    running: JoinSet<FetchOutcome>,
    /// When the running read began.
    started_at: Tick,
    /// The number of reads so far.
    reads: usize,
}

/// The entries of a batch, or why they cannot be read.
pub struct FetchOutcome {
    batch: Batch,
    result: Result<Fetched, String>,
}

impl Fetcher {
    pub fn new(reader: EntryReader) -> Self {
        Fetcher { reader, running: JoinSet::new(), started_at: Tick::START, reads: 0 }
    }

    /// Starts reading a batch that a follower is waiting for. If an earlier read hangs, gives up on
    /// all missing batches, so that their followers get a snapshot.
    pub fn fetch_missing(&mut self, core: &mut Core, now: Tick) {
        let missing = core.update_fetched();
        if missing.is_empty() {
            return;
        }
        if self.running.is_empty() {
            // Serve the followers round-robin.
            self.start(missing[self.reads % missing.len()], now);
        } else if now - self.started_at >= TIMEOUT_TICKS.get() {
            for batch in missing {
                give_up(batch, "the disk is not responding", core);
            }
        }
    }

    fn start(&mut self, batch: Batch, now: Tick) {
        self.started_at = now;
        self.reads += 1;
        let reader = self.reader.clone();
        let read = move || {
            let entries = reader.read(batch.first, batch.last).map_err(|error| error.to_string())?;
            Fetched::new(batch, entries).ok_or_else(|| "the entries are not those that were written".to_owned())
        };
        self.running.spawn(async move { FetchOutcome { batch, result: blocking::run(read).await } });
    }

    /// Waits for the running read. Returns `None` if there is none.
    pub async fn done(&mut self) -> Option<FetchOutcome> {
        blocking::outcome(self.running.join_next().await?)
    }
}

impl FetchOutcome {
    /// Passes the outcome to the core. Returns false if the WAL may be damaged.
    pub fn deliver(self, core: &mut Core) -> bool {
        // The core compacts its log before the WAL is compacted. If the batch has left the log, the
        // WAL may have recycled its segment, so a failed read is no sign of damage.
        if !core.has_batch(self.batch) {
            return true;
        }
        match self.result {
            Ok(fetched) => {
                count_reached("log: entries are read from the WAL");
                core.on_fetched(self.batch, Some(fetched));
                true
            }
            Err(error) => {
                give_up(self.batch, &error, core);
                false
            }
        }
    }
}

fn give_up(batch: Batch, error: &str, core: &mut Core) {
    count_reached("log: a read from the WAL fails or hangs");
    warn!(
        index = batch.first,
        error, "cannot read old entries from the WAL; sending the follower a snapshot instead. Check the disk"
    );
    core.on_fetched(batch, None);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftkv_cluster::MemberId;
    use raftkv_wal::testing::MemoryDisk;
    use raftkv_wal::{Options, Wal};

    use super::*;
    use crate::fixtures::{new_leader, replicate_write, settle};

    /// Returns a fetcher whose WAL is empty, so that each read fails.
    fn new_fetcher() -> Fetcher {
        blocking::in_place();
        let options = Options { dir: "/data/wal".into(), segment_bytes: 8 << 10 };
        let (wal, _) = Wal::create(Arc::new(MemoryDisk::new()), &options, &[], 1, Arc::default()).unwrap();
        Fetcher::new(wal.reader())
    }

    /// Returns a leader without entries in memory, and the entries that members 4 and 5 need next.
    fn leader_with_lagging_followers() -> (Core, [u64; 2]) {
        let mut core = new_leader(&[1, 2, 3, 4, 5]);
        let needed = [replicate_write(&mut core, &[2, 3, 5]), replicate_write(&mut core, &[2, 3])];
        core.report_unreachable(MemberId(4));
        core.report_unreachable(MemberId(5));
        core.shrink(core.last_index(), 0);
        (core, needed)
    }

    #[tokio::test]
    async fn lagging_followers_take_turns() {
        let (mut core, needed) = leader_with_lagging_followers();
        let mut fetcher = new_fetcher();
        let mut read = Vec::new();
        for _ in 0..4 {
            fetcher.fetch_missing(&mut core, Tick(0));
            read.push(fetcher.done().await.unwrap().batch.first);
        }
        assert_eq!(read[..2], read[2..]);
        read[..2].sort();
        assert_eq!(read[..2], needed);
    }

    #[tokio::test]
    async fn leader_reads_once_for_a_follower_that_is_up() {
        let mut core = new_leader(&[1, 2, 3]);
        let mut fetcher = new_fetcher();
        core.report_unreachable(MemberId(3));
        let needed = replicate_write(&mut core, &[2]);
        core.shrink(needed, 0);
        fetcher.fetch_missing(&mut core, Tick(0));
        assert!(fetcher.done().await.is_none(), "member 3 has not responded to its probe");

        core.send_heartbeats();
        settle(&mut core, &[2, 3]);
        fetcher.fetch_missing(&mut core, Tick(0));
        let outcome = fetcher.done().await.unwrap();
        assert_eq!(outcome.batch.first, needed);
        outcome.deliver(&mut core);
        fetcher.fetch_missing(&mut core, Tick(0));
        assert!(fetcher.done().await.is_none(), "the batch is fetched");
    }

    #[tokio::test]
    async fn failed_read_of_compacted_entries_is_no_damage() {
        for is_compacted in [false, true] {
            let (mut core, _) = leader_with_lagging_followers();
            let mut fetcher = new_fetcher();
            fetcher.fetch_missing(&mut core, Tick(0));
            if is_compacted {
                core.compact(core.last_index());
            }
            let is_intact = fetcher.done().await.unwrap().deliver(&mut core);
            assert_eq!(is_intact, is_compacted);
        }
    }
}
