//! Keeps a directory equal to a prefix, for `raftkv watch --files`.
//!
//! Two loops run side by side. The caller's loop [applies](apply) the watch's events to a snapshot in
//! memory. [`keep_updating`] hands the latest snapshot to the [`Updater`], and so combines the changes
//! that arrive meanwhile.

use std::path::Path;
use std::time::Duration;

use raftkv_base::Backoff;
use raftkv_client::Update;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::mirror::{Mirror, Origin, Snapshot};
use super::mode::Mode;
use super::updater::{Failure, Updater};
use super::{Error, Value};

/// The pauses before a failed update or command is retried. A new change ends the pause.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// How often [`open`] looks whether another watcher has finished its update.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Locks a directory. Waits up to `patience` for another watcher to make it whole.
pub async fn open(directory: &Path, mode: Mode, patience: Duration) -> Result<Mirror, Error> {
    let deadline = Instant::now() + patience;
    loop {
        match Mirror::open(directory, mode) {
            Err(Error::Busy { is_whole: false }) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            opened => return opened,
        }
    }
}

/// Handles each new snapshot, and retries what has failed. Returns only if the directory is unusable.
pub async fn keep_updating(updater: &mut Updater<'_>, mut latest: watch::Receiver<Snapshot>) -> Error {
    let mut backoff = RETRY;
    let mut retry_delay = None;
    let mut is_update_due = false;
    loop {
        if let Ok(changed) = timeout(retry_delay.unwrap_or(Duration::MAX), latest.changed()).await {
            changed.expect("the sender lives as long as this loop");
            is_update_due = true;
            backoff.reset();
        }
        let mut failure = None;
        if is_update_due {
            let snapshot = latest.borrow_and_update().clone();
            match updater.update(snapshot).await {
                Ok(_) => {}
                Err(Failure::Refused(error)) => return error,
                Err(Failure::Rejected(why)) => updater.observer.warn(format_args!("warning: {why}")),
                Err(Failure::Temporary(why)) => failure = Some(why),
            }
            is_update_due = failure.is_some();
        }
        if failure.is_none() {
            failure = updater.run_command().await.err();
        }
        retry_delay = failure.map(|why| {
            let delay = backoff.next_delay();
            updater.observer.warn(format_args!("{why}; retrying in {delay:?}"));
            delay
        });
    }
}

/// Applies an update of a watch to a snapshot.
///
/// Returns `false` if the update only lists the known keys again, as after a lost connection. That is
/// no push, and must not bring rejected files back.
pub fn apply(snapshot: &mut Snapshot, origin: Origin, update: Update) -> bool {
    let mut is_new = !update.is_reset || snapshot.origin != origin;
    for event in update.events {
        let Some(name) = event.key.strip_prefix(&origin.prefix[..]) else { continue };
        let value = event.put.map(|put| Value { bytes: put.value.into(), create_revision: put.create_revision });
        is_new |= snapshot.keys.get(name) != value.as_ref();
        match value {
            Some(value) => snapshot.keys.insert(name.to_vec(), value),
            None => snapshot.keys.remove(name),
        };
    }
    snapshot.origin = origin;
    snapshot.revision = update.revision;
    is_new
}
