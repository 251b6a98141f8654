//! Takes a snapshot on request, and erases deleted data from the files of this member. See
//! `docs/design/storage.md`.

use std::time::Duration;

use raftkv_log::internal;
use raftkv_log::status::Erasure;
use tokio::time::{Instant, sleep};

use crate::service::{Consistency, Result, Session};
use crate::state::{KEPT_MILLIS, Requirement, State};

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

    /// Catches up, and then waits until the stored results and the journal records that exist now
    /// have been removed from the state. Both may hold deleted values. Returns false if they remain
    /// after `WAIT_MAX`.
    async fn wait_for_older_copies(&self) -> Result<bool> {
        let deadline = Instant::now() + WAIT_MAX;
        let (now, offset) = self.read_current(|state| (state.time().clock, state.journal().end().offset)).await?.value;
        let are_gone = |state: &State| {
            let is_uploaded = state.journal().size_bytes() == 0 || state.journal().start().offset >= offset;
            is_uploaded && state.oldest_result_time().is_none_or(|oldest| oldest > now)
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
