//! Reads the members' entries and votes from their data directories, for the console.
//!
//! The server has no endpoint for log entries, because a log holds the keys and values of all
//! users.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raftkv_base::blocking;
use raftkv_log::offline::LogTail;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{IDS, entries};

/// The number of cells that the console draws for a log.
const ENTRIES_MAX: u64 = 32;

/// How long a request waits for a new scan, before it takes the previous one.
const SCAN_TIMEOUT: Duration = Duration::from_millis(200);

/// A pause after each scan, as a multiple of its duration, keeps long logs from occupying a core.
const PAUSE_FACTOR: u32 = 4;

/// The JSON of each member's log, by ID.
type MemberLogs = BTreeMap<u64, Value>;

/// Scans the logs on demand, in one task for all browsers.
pub struct Logs {
    demand: Arc<Notify>,
    scans: watch::Sender<MemberLogs>,
    _task: AbortOnDropHandle<()>,
}

impl Logs {
    /// `directory` has a data directory for each member, named after its ID.
    pub fn new(directory: PathBuf) -> Self {
        let demand = Arc::new(Notify::new());
        let scans = watch::Sender::default();
        let task = tokio::spawn(scan_on_demand(directory, demand.clone(), scans.clone()));
        Logs { demand, scans, _task: AbortOnDropHandle::new(task) }
    }

    pub async fn latest(&self) -> MemberLogs {
        let mut scans = self.scans.subscribe();
        self.demand.notify_one();
        timeout(SCAN_TIMEOUT, scans.changed()).await.ok();
        self.scans.borrow().clone()
    }
}

async fn scan_on_demand(directory: PathBuf, demand: Arc<Notify>, scans: watch::Sender<MemberLogs>) {
    loop {
        demand.notified().await;
        let began = Instant::now();
        let directory = directory.clone();
        let logs = blocking::run(move || IDS.map(|id| (id, read(&directory.join(id.to_string()))))).await;
        scans.send_replace(logs.into());
        sleep(began.elapsed() * PAUSE_FACTOR).await;
    }
}

fn read(data_dir: &Path) -> Value {
    match LogTail::read(data_dir, ENTRIES_MAX) {
        Ok(tail) => json!({ "term": tail.term, "vote": tail.vote, "entries": entries::describe(&tail.entries) }),
        Err(error) => json!({ "error": error.to_string() }),
    }
}
