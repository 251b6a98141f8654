//! Reads of the history: the revision of a moment, and the changes of keys with their authors.

use super::session::Guarded;
use super::{Consistency, Error, KeyRange, Result, Revisioned, Session};
use crate::store::{HistoryPage, HistoryQuery, Moment, OldestMoment, Requirement, WorkLimit};

/// A later time is rejected. The limit allows for a client whose clock is slightly ahead.
const FUTURE_MILLIS_MAX: u64 = 1000;

impl Session<'_> {
    /// Returns the revision that the store had at a moment, for a read of `keys`.
    ///
    /// Fails with [`Error::BeforeHistory`] if the moment is compacted, and with
    /// [`Error::FutureTime`] or `FutureRevision` if it has not come yet.
    pub async fn revision_at(&self, keys: &KeyRange<'_>, moment: Moment) -> Result<u64> {
        self.wait_for(Consistency::Linearizable).await?;
        let now_millis = self.service.now().unix_millis;
        let Revisioned { header, value } = self.read_local(|state| {
            let state = state.require(Requirement::Read(keys))?;
            let revision = match moment {
                Moment::Revision(revision) if revision < state.compacted() => None,
                Moment::Revision(revision) => Some(state.check_revision(revision).map(|()| revision)?),
                Moment::UnixMillis(millis) if millis > now_millis + FUTURE_MILLIS_MAX => {
                    return Ok(Err(Error::FutureTime { now_millis }));
                }
                Moment::UnixMillis(millis) => state.revision_at(millis),
            };
            Ok(revision.ok_or(Error::BeforeHistory(state.oldest_moment())))
        })?;
        value.map(|value| Revisioned { header, value }).map_err(|value| Revisioned { header, value })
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
