//! The entries with which a leader lets leases expire.
//!
//! The store's clock advances only with log entries. If a lease is due to expire while no client
//! writes, the leader writes a *clock entry*: an envelope without commands. The same loop proposes
//! a new limit of the history, which `limits/history.rs` decides.

use std::time::Duration;

use raftkv_log::{Failure, Handle, Rejection};
use tokio::time::sleep;
use tracing::debug;

use crate::command::Envelope;
use crate::service::check_timer::CheckTimer;
use crate::service::limits::history;
use crate::state::State;
use crate::state_machine::Store;

/// The delay after a failed write or read barrier.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs while this member is the leader of `term`.
pub async fn run(log: &Handle<Store>, term: u64) {
    let mut next_clock_entry = log.read_stale(|store| store.next_clock_entry.subscribe());
    let mut timer = CheckTimer::new(log);
    loop {
        let due = *next_clock_entry.borrow_and_update();
        let (now, is_new_term) = log.read_stale(|store| {
            let now = store.summary().time_at(log.now()).clock;
            (now, store.summary().time_term < term)
        });
        let wait = match due {
            None => Duration::MAX,
            // A new leader extends the leases by a grace period, which starts with the first entry
            // of its term. So that entry is due now.
            Some(_) if is_new_term => Duration::ZERO,
            Some(due) => Duration::from_millis(due.millis_since(now)),
        };

        if wait.is_zero() {
            propose(log, Envelope::default()).await;
        } else if history::is_outdated(log) {
            limit_history(log).await;
        } else {
            tokio::select! {
                biased;
                Ok(()) = next_clock_entry.changed() => {}
                () = timer.due() => {}
                () = sleep(wait) => {}
            }
        }
    }
}

async fn limit_history(log: &Handle<Store>) {
    match history::change(log).await {
        Ok(Some(command)) => propose(log, command.into()).await,
        Ok(None) => {}
        Err(error) => {
            debug!(%error, "the leader cannot confirm the settings; retrying");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Writes a clock entry if an absolute deadline has passed during an outage. Any member calls this
/// after a read barrier, because the read could otherwise overtake the leader's own clock entry.
pub async fn expire_missed_deadlines(log: &Handle<Store>) -> Result<(), Rejection> {
    let has_missed_deadline = |state: &State| {
        // The first check spares most reads the locks of the clock and the term.
        state.leases().absolute_deadlines().first().is_some()
            && state.has_missed_deadline(log.leadership().term, log.now())
    };
    if !log.read_stale(|store| store.loaded().is_ok_and(has_missed_deadline)) {
        return Ok(());
    }
    // The box keeps this rare write from enlarging the future of every read.
    match Box::pin(log.write(Envelope::default().encode().expect("the envelope is small"))).await {
        // Nothing expires on a disk without any space, and reads must go on there.
        Ok(_) | Err(Failure::Rejected(Rejection::DiskFull { .. })) => Ok(()),
        Err(Failure::Rejected(rejection)) => Err(rejection),
        Err(Failure::Unknown) => Err(Rejection::NoLeader),
    }
}

/// Writes an envelope in the leader's own name. After a failure it sleeps, so the caller can retry
/// in a loop without spinning.
pub async fn propose(log: &Handle<Store>, envelope: Envelope<'_>) {
    if let Err(error) = log.write(envelope.encode().expect("the envelope is small")).await {
        debug!(%error, "the leader cannot write its own entry; retrying");
        sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests;
