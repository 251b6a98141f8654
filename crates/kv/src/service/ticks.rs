//! The entries that a leader writes in its own name: ticks, and the limit of the history.
//!
//! Every write advances the store's clock. A tick is an envelope without commands, for a deadline
//! that is due while no client writes.

use std::time::Duration;

use raftkv_log::Handle;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::command::{Command, Envelope};
use crate::state_machine::Store;

/// The interval between two checks of the history, and the backoff after a failed write.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs while this member is the leader of `term`.
pub async fn run(log: &Handle<Store>, term: u64, history_bytes_max: u64) {
    let mut next_tick = log.read_stale(|store| store.next_tick.subscribe());
    loop {
        let due_millis = *next_tick.borrow_and_update();
        let (now_millis, is_new_term, lacks_limit) = log.read_stale(|store| {
            let now_millis = store.time_at(log.now()).clock_millis;
            (now_millis, store.time_term() < term, store.lacks_history_limit(history_bytes_max))
        });
        // The first entry of a term gives the leases their grace.
        let wait =
            due_millis.map(|due| Duration::from_millis(if is_new_term { 0 } else { due.saturating_sub(now_millis) }));
        if wait == Some(Duration::ZERO) {
            propose(log, Envelope::default()).await;
        } else if lacks_limit {
            propose(log, Command::Settings { history_bytes_max }.into()).await;
        } else {
            timeout(wait.map_or(POLL_INTERVAL, |wait| wait.min(POLL_INTERVAL)), next_tick.changed()).await.ok();
        }
    }
}

async fn propose(log: &Handle<Store>, envelope: Envelope<'_>) {
    if let Err(error) = log.write(envelope.encode().expect("the envelope is small")).await {
        debug!(%error, "the leader cannot write its own entry; retrying");
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
