//! Reads entries from the WAL for lagging followers, on a thread that may block.
//!
//! Only one read runs at a time, so a hung disk holds only one thread. If a read fails or hangs,
//! the follower gets a snapshot, for which the leader needs no disk.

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

    /// Starts to read a batch for which a follower waits. Gives up on it if another read hangs.
    pub fn fetch_missing(&mut self, core: &mut Core, now: Tick) {
        let missing = core.update_fetched();
        if missing.is_empty() {
            return;
        }
        if self.running.is_empty() {
            // The followers take turns.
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
        // The log is compacted before the WAL. So this explains a segment that was recycled.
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
