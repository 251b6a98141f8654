//! Reads of the history: the revision of a moment, and the changes of keys with their authors.
//!
//! The *history* holds the changes since the last compaction. A *moment* is a point in it, given as
//! a revision or as a time.

use crate::service::session::Guarded;
use crate::service::{Consistency, Error, KeyRange, Result, Service, Session};
use crate::state::{HistoryPage, HistoryQuery, Moment, OldestMoment, Requirement, WorkLimit};

/// How far a requested time may be in the future, because a client's clock may be slightly ahead.
const FUTURE_MILLIS_MAX: u64 = 1000;

impl Service {
    /// Returns how much the history can grow before it drops a change after `revision`.
    pub fn history_room_bytes(&self, revision: u64) -> std::result::Result<u64, Error> {
        self.log.read_stale(|store| Ok(store.loaded()?.history_room_bytes(revision)))
    }

    /// Returns whether the history has all changes after `revision`, with the values that they have
    /// replaced.
    pub fn has_changes_after(&self, revision: u64) -> bool {
        self.log.read_stale(|store| store.loaded().is_ok_and(|state| state.has_changes_after(revision)))
    }
}

impl Session<'_> {
    /// Returns the revision that the store had at a moment, for a read of `keys`.
    ///
    /// Fails with [`Error::BeforeHistory`] if the moment is compacted, and with
    /// [`Error::FutureTime`] or `FutureRevision` if it has not come yet.
    pub async fn revision_at(&self, keys: &KeyRange<'_>, moment: Moment) -> Result<u64> {
        self.wait_for(Consistency::Linearizable).await?;
        let now_millis = self.service.now().unix_millis;
        self.read_local(|state| {
            let state = state.require(Requirement::Read(keys))?;
            let revision = match moment {
                Moment::Revision(revision) if revision < state.compacted() => None,
                Moment::Revision(revision) => {
                    state.check_revision(revision)?;
                    Some(revision)
                }
                Moment::UnixMillis(millis) if millis > now_millis + FUTURE_MILLIS_MAX => {
                    return Err(Error::FutureTime { now_millis }.into());
                }
                Moment::UnixMillis(millis) => state.revision_at(millis),
            };
            Ok(revision.ok_or(Error::BeforeHistory(state.oldest_moment()))?)
        })
    }

    /// Returns whether a deletion of `keys` and its undo would both fit into the history.
    pub async fn history_holds_deletion(&self, keys: KeyRange<'static>) -> Result<bool> {
        self.wait_for(Consistency::Linearizable).await?;
        self.read(move |state: Guarded<'_>, work_limit: &WorkLimit| {
            Ok(state.require(Requirement::Write(&keys))?.history_holds_deletion(&keys, work_limit)?)
        })
        .await
    }

    /// Returns a page of changes from the newest to the oldest, and where the history begins.
    pub async fn history(&self, query: HistoryQuery, consistency: Consistency) -> Result<(HistoryPage, OldestMoment)> {
        self.wait_for(consistency).await?;
        self.read(move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Read(&query.keys))?;
            Ok((state.read_history(&query, work_limit)?, state.oldest_moment()))
        })
        .await
    }
}
