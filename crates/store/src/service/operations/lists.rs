//! Long lists, which a front end streams part by part. All parts are from one revision.
//!
//! Each part is a read of that revision on the current state, so a list holds no copy of the store
//! while it waits for its client. If a compaction drops versions that the list has yet to read,
//! `state_machine/lists.rs` saves them.

use std::sync::Arc;

use parking_lot::Mutex;
use raftkv_base::rare_paths::Threshold;
use raftkv_log::Rejection;

use crate::command::Query;
use crate::service::session::Guarded;
use crate::service::{Caller, Consistency, Error, Failed, Result, Revisioned, Service, Session};
use crate::state::{Page, Requirement, WorkLimit};
use crate::state_machine::{ListAborted, ListCursor, Store};

const PART_KEYS_MAX: Threshold<u64> = Threshold { normal: 1000, tiny: 2 };
const PART_BYTES_MAX: Threshold = Threshold { normal: 256 << 10, tiny: 120 };

impl Session<'_> {
    /// Lists a range in key order. No compaction can interrupt it.
    pub async fn parts(&self, query: Query<'static>, consistency: Consistency) -> Result<ListParts> {
        self.wait_for(consistency).await?;
        let mut changes = self.service.log.watch_state();
        loop {
            let opened = self.read_store(|store| self.open_list(store, &query))?;
            if let Revisioned { header, value: Some(value) } = opened {
                return Ok(Revisioned { header, value });
            }
            changes.changed().await.map_err(|_| Rejection::Stopping)?;
        }
    }

    /// Returns `None` if the list must wait for the entry that is being applied.
    fn open_list(&self, store: &Store, query: &Query<'static>) -> std::result::Result<Option<ListParts>, Failed> {
        let state = store.loaded()?;
        self.authorize_in(state, Requirement::Read(&query.keys))?;
        let revision = query.revision.unwrap_or(state.revision());
        state.check_revision(revision)?;
        let Some(cursor) = store.lists.open(query, revision, self.account().clone()) else { return Ok(None) };
        Ok(Some(ListParts {
            service: self.service.clone(),
            caller: self.caller.clone(),
            cursor,
            advances_cursor: true,
            rest: Some(Query { revision: Some(revision), ..query.clone() }),
        }))
    }
}

/// The rest of a list.
#[derive(Debug)]
pub struct ListParts {
    service: Service,
    caller: Caller,
    cursor: Arc<Mutex<ListCursor>>,
    /// False for a [preview](ListParts::preview).
    advances_cursor: bool,
    rest: Option<Query<'static>>,
}

impl ListParts {
    /// Returns the next part, or `None` after the last one. Only the first part has the count.
    ///
    /// Fails if the caller has lost its access, or if the member has received a snapshot. Also
    /// fails if the old versions that the list has saved for its unread keys exceed the clients'
    /// memory budget.
    pub async fn next(&mut self) -> Option<std::result::Result<Page, Error>> {
        let rest = self.rest.take()?;
        let page = self.read(Query { limit: rest.limit.min(PART_KEYS_MAX.get()), ..rest.clone() }).await;
        if let Ok(page) = &page {
            self.rest = rest_after(rest, page);
        }
        if self.advances_cursor
            && let Some(rest) = &self.rest
        {
            self.cursor.lock().advance(rest.keys.clone());
        }
        Some(page)
    }

    async fn read(&self, part: Query<'static>) -> std::result::Result<Page, Error> {
        let cursor = self.cursor.clone();
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Read(&part.keys))?;
            let saved = cursor.lock().saved();
            Ok(match saved {
                Ok(saved) => Ok(state.read_part(&part, &saved, PART_BYTES_MAX.get(), work_limit)?),
                Err(aborted) => Err(aborted),
            })
        };
        // One part is small, but the whole list is not. So each part queues as a *long* read, which
        // runs on a copy of the state instead of under the store's lock.
        let page = self.service.session(&self.caller).read_long(read).await?.value;
        page.map_err(|aborted| match aborted {
            ListAborted::BudgetFull => Error::NotApplied(Rejection::Busy),
            ListAborted::TooLarge => Error::OverBudget { max: self.caller.account.budget().large_bytes_max() },
            ListAborted::Snapshot => Error::NotApplied(Rejection::Behind),
        })
    }

    /// Returns the remaining parts without consuming them, for example to measure them. Drop the
    /// preview before this list continues.
    pub fn preview(&self) -> ListParts {
        ListParts {
            service: self.service.clone(),
            caller: self.caller.clone(),
            cursor: self.cursor.clone(),
            advances_cursor: false,
            rest: self.rest.clone(),
        }
    }

    /// Returns whether the last part has been returned.
    pub fn is_done(&self) -> bool {
        self.rest.is_none()
    }
}

/// Returns the query for the keys after `page`, or `None` if the list is complete.
pub fn rest_after(query: Query<'static>, page: &Page) -> Option<Query<'static>> {
    let limit = query.limit - page.entries.len() as u64;
    if !page.more || limit == 0 {
        return None;
    }
    let last = page.entries.last()?;
    Some(Query { keys: query.keys.after(&last.key), limit, count: false, ..query })
}

#[cfg(test)]
mod tests;
