//! Takes a snapshot on request, and erases deleted data from the files of this member. See
//! `docs/design/storage.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_log::internal;
use raftkv_log::status::Erasure;
use tokio::time::{Instant, sleep};

use crate::service::session::Guarded;
use crate::service::{Consistency, KeyRange, Result, Session, StoreInstant};
use crate::state::{ApplyError, CommandResult, KEPT_MILLIS, OpResult, Output, Requirement, State, WorkLimit};

/// How long an erasure waits for the stored results to expire, and for the upload of the journal.
const WAIT_MAX: Duration = Duration::from_millis(2 * KEPT_MILLIS);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before a second attempt. The member measures its free space once per second.
const ERASE_RETRY_DELAY: Duration = Duration::from_secs(2);

const STATE_REMAINS: &str =
    "it still has older stored results, or changes that wait for the backup archive; check `raftkv status`, and retry";
const FILES_REMAIN: &str = "it cannot write its new files, a follower still needs the old ones, or it is receiving a \
                            snapshot; check `raftkv status`, and retry";

impl Session<'_> {
    /// Takes an ordinary snapshot, unless the newest snapshot already includes all key changes and
    /// all compactions. The caller needs the role `root`. The call needs no quorum.
    pub async fn take_snapshot(&self) -> Result<()> {
        self.authorize(Requirement::RootTo("defragment")).await?;
        let log = &self.service.log;
        let index = log.read_stale(|store| store.last_change.index);
        Ok(self.now(internal::take_snapshot(log, index).await?))
    }

    /// Erases from this member's files the values that have been deleted and compacted so far,
    /// through any member. The caller needs the role `root`. The result lists where deleted data
    /// may remain.
    pub async fn erase(&self) -> Result<Erasure> {
        self.authorize(Requirement::RootTo("erase deleted data")).await?;
        let mut remaining = Vec::new();
        if !self.wait_for_older_copies().await?.value {
            remaining.push(STATE_REMAINS.to_owned());
        }
        // On a nearly full disk, the first attempt may lack space for the new segment. It still
        // frees space, so a second attempt can succeed.
        if !self.erase_files().await?.value {
            sleep(ERASE_RETRY_DELAY).await;
            if !self.erase_files().await?.value {
                remaining.push(match internal::missing_disk_bytes(&self.service.log).div_ceil(1 << 20) {
                    0 => FILES_REMAIN.to_owned(),
                    missing => format!("its disk lacks {missing} MiB for the new files; free that space, and retry"),
                });
            }
        }
        let node = self.service.status().await?.node;
        remaining.extend(node.set_aside.iter().map(|dir| format!("it has a copy of older data; delete {dir}")));
        Ok(self.now(Erasure { member: node.id, remaining }))
    }

    /// Replaces this member's files as far as it can. Returns whether all older files are gone.
    async fn erase_files(&self) -> Result<bool> {
        Ok(self.now(internal::erase_files(&self.service.log).await?))
    }

    /// Catches up, and then waits until the journal records that exist now, and the stored results
    /// that could reveal deleted data, have been removed from the state. Returns false if they remain
    /// after `WAIT_MAX`.
    async fn wait_for_older_copies(&self) -> Result<bool> {
        let deadline = Instant::now() + WAIT_MAX;
        self.wait_for(Consistency::Linearizable).await?;
        let read = |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Root)?;
            Ok((newest_revealing_result(state, work_limit)?, state.journal().end().offset))
        };
        let (revealing, offset) = self.read_long(read).await?.value;
        let are_gone = |state: &State| {
            let is_uploaded = state.journal().size_bytes() == 0 || state.journal().start().offset >= offset;
            is_uploaded
                && revealing.is_none_or(|newest| state.oldest_result_time().is_none_or(|oldest| oldest > newest))
        };
        loop {
            let checked = self.read_current(are_gone).await?;
            if checked.value || Instant::now() >= deadline {
                return Ok(checked);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_current<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T> {
        self.wait_for(Consistency::Linearizable).await?;
        self.read_local(|state| Ok(read(state.require(Requirement::Root)?)))
    }
}

/// Returns when the newest stored result that could reveal deleted data was written.
///
/// A result reveals the keys and values that it returns. It also comes with a hash of its command,
/// against which a value can be guessed. So the result of a write is harmless only if the
/// compaction has kept all that it wrote.
///
/// So after `raftkv put` and `raftkv del`, an erasure waits until the put is 60 s old. The result
/// cannot be dropped earlier, because a late retry of the put would then write the value again.
fn newest_revealing_result(
    state: &State,
    work_limit: &WorkLimit,
) -> std::result::Result<Option<StoreInstant>, ApplyError> {
    let mut newest = None;
    // For each compacted revision with a result: its time, and its writes that are not found yet.
    let mut compacted = BTreeMap::<u64, (StoreInstant, usize)>::new();
    for (time, stored) in state.stored_results() {
        match stored.and_then(|stored| Some((stored.revision, writes_without_data(&stored)?))) {
            None => newest = newest.max(Some(time)),
            Some((revision, writes @ 1..)) if revision < state.compacted() => {
                compacted.insert(revision, (time, writes));
            }
            Some(_) => {}
        }
    }
    if !compacted.is_empty() {
        for found in state.range_at(&KeyRange::ALL, state.compacted(), work_limit) {
            if let Some((_, writes)) = found?.1.read().and_then(|kept| compacted.get_mut(&kept.revisions.modify)) {
                *writes = writes.saturating_sub(1);
            }
        }
    }
    let discarded = compacted.into_values().filter(|(_, writes)| *writes > 0);
    Ok(newest.max(discarded.map(|(time, _)| time).max()))
}

/// Returns how many values a command has written, or `None` if its result has keys or values.
fn writes_without_data(stored: &CommandResult) -> Option<usize> {
    fn count(results: &[OpResult]) -> Option<usize> {
        let writes = results.iter().map(|result| match result {
            OpResult::Put { prev: None } | OpResult::Appended { .. } => Some(1),
            OpResult::Put { prev: Some(_) } | OpResult::Added { .. } => None,
            OpResult::Deleted { prev, .. } => prev.is_empty().then_some(0),
            OpResult::Got(page) => page.entries.is_empty().then_some(0),
            OpResult::Txn(nested) => count(&nested.results),
        });
        writes.sum()
    }
    match &stored.result {
        Ok(Output::Put) => Some(1),
        Ok(Output::Txn(txn)) => count(&txn.results),
        Ok(Output::Granted { .. } | Output::Renewed(_) | Output::Revoked { .. } | Output::Compacted | Output::Done)
        | Err(_) => Some(0),
    }
}
