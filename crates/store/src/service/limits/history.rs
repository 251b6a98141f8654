//! Brings the size limit of the history in line with the voters' settings.
//!
//! The limit decides what the store drops, so it is replicated, and only a command changes it. The
//! leader proposes that command between its clock entries.

use raftkv_log::{Handle, Rejection};
use tracing::info;

use crate::command::Command;
use crate::settings::HISTORY_BYTES;
use crate::state_machine::Store;

/// Returns whether the limit seems to need a change, as far as this member has applied the log.
pub fn is_outdated(log: &Handle<Store>) -> bool {
    new_history_limit(log).is_some()
}

/// Catches up, and returns the command that changes the limit, if it still needs a change.
pub async fn change(log: &Handle<Store>) -> Result<Option<Command<'static>>, Rejection> {
    // A new leader may not have applied the last changes of the voters and their settings.
    log.barrier().await?;
    let Some(history_bytes_max) = new_history_limit(log) else { return Ok(None) };
    let from_bytes = history_limit(log);
    info!(from_bytes, to_bytes = history_bytes_max, "changing the history size limit");
    Ok(Some(Command::Settings { history_bytes_max }))
}

/// Returns the history limit of the store, unless it is loading a snapshot.
fn history_limit(log: &Handle<Store>) -> Option<u64> {
    log.read_stale(|store| Some(store.loaded().ok()?.history_bytes_max()))
}

/// Returns the history limit from the voters' settings, or `None` if the store needs no change.
fn new_history_limit(log: &Handle<Store>) -> Option<u64> {
    let current = history_limit(log)?;
    // A lower limit drops changes for good, so it takes effect only once all voters have announced
    // their values.
    let limit = log.read_settings(|settings| match settings.value(HISTORY_BYTES) {
        Some(higher) if higher > current => Some(higher),
        _ => settings.agreed(HISTORY_BYTES),
    })?;
    log.read_stale(|store| store.loaded().is_ok_and(|state| state.needs_history_limit(limit))).then_some(limit)
}
