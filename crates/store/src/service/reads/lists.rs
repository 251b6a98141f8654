//! Long lists, which a front end streams part by part. All parts are from one revision.
//!
//! Each part is a read of that revision on the current state, so a list holds no copy of the store
//! while it waits for its client. If a compaction drops versions that the list has yet to read,
//! `state_machine/lists.rs` saves them.

use std::sync::Arc;

use parking_lot::Mutex;
use raftkv_base::rare_paths::Threshold;
use raftkv_log::Rejection;
use raftkv_memory_budget::Account;

use crate::command::Query;
use crate::service::session::Guarded;
use crate::service::{Caller, Consistency, Error, Failed, Result, Revisioned, Service, Session};
use crate::state::{EntryRef, KeyEntry, Page, Requirement, WorkLimit};
use crate::state_machine::{ListAborted, ListCursor, Store};

/// A part costs two thread switches, so even one of short keys should come close to the size limit.
const PART_KEYS_MAX: Threshold<u64> = Threshold { normal: 2500, tiny: 2 };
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

/// A part of a list, with its entries in a form that the reader has chosen.
#[derive(Debug)]
pub struct Part<T> {
    /// What the reader has made of the entries.
    pub entries: T,
    /// Whether more keys match.
    pub more: bool,
    /// The number of keys in the range, if the query asks for it. Only the first part has it.
    pub count: Option<u64>,
}

impl ListParts {
    /// Returns the next part, or `None` after the last one.
    ///
    /// Fails if the caller has lost its access, or if the member has received a snapshot. Also
    /// fails if the old versions that the list has saved for its unread keys exceed the clients'
    /// memory budget.
    pub async fn next(&mut self) -> Option<std::result::Result<Page, Error>> {
        let part = self.next_as(|entries: &mut Vec<KeyEntry>, entry| entries.push(entry.into())).await?;
        Some(part.map(|Part { entries, more, count }| Page { entries, more, count, ..Page::default() }))
    }

    /// Like [`ListParts::next`], but `add` gets each entry by reference. A reader that only encodes
    /// or measures the entries saves two allocations per key, which are most of the cost of a list.
    pub async fn next_as<T: Default + Send + 'static>(
        &mut self,
        add: impl Fn(&mut T, EntryRef<'_>) + Send + Sync + 'static,
    ) -> Option<std::result::Result<Part<T>, Error>> {
        let query = self.rest.take()?;
        let cursor = self.cursor.clone();
        let account = self.caller.account.clone();
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let part = Query { limit: query.limit.min(PART_KEYS_MAX.get()), ..query.clone() };
            let state = state.require(Requirement::Read(&part.keys))?;
            let saved = cursor.lock().saved().map_err(|aborted| error_of(aborted, &account))?;
            let mut entries = T::default();
            let mut taken = 0;
            let mut last_key = None;
            let (more, count) = state.read_part(&part, &saved, PART_BYTES_MAX.get(), work_limit, |entry| {
                add(&mut entries, entry);
                taken += 1;
                last_key = Some(entry.key);
            })?;
            let rest = last_key.filter(|_| more).and_then(|last_key| query_after(&query, taken, last_key));
            Ok((Part { entries, more, count }, rest))
        };
        // One part is small, but the whole list is not. So each part queues as a *long* read, which
        // runs on a copy of the state instead of under the store's lock.
        let read = self.service.session(&self.caller).read_long(read).await;
        Some(read.map_err(Error::from).map(|Revisioned { value: (part, rest), .. }| {
            self.advance(rest);
            part
        }))
    }

    fn advance(&mut self, rest: Option<Query<'static>>) {
        if self.advances_cursor
            && let Some(rest) = &rest
        {
            self.cursor.lock().advance(rest.keys.clone());
        }
        self.rest = rest;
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

fn error_of(aborted: ListAborted, account: &Account) -> Error {
    match aborted {
        ListAborted::BudgetFull => Error::NotApplied(Rejection::Busy),
        ListAborted::TooLarge => Error::OverBudget { max: account.budget().large_bytes_max() },
        ListAborted::Snapshot => Error::NotApplied(Rejection::Behind),
    }
}

/// Returns the query for the keys after `page`, or `None` if the list is complete.
pub fn rest_after(query: Query<'static>, page: &Page) -> Option<Query<'static>> {
    let last = page.entries.last().filter(|_| page.more)?;
    query_after(&query, page.entries.len() as u64, &last.key)
}

/// Returns the query that continues after `taken` keys, or `None` if they have reached its limit.
fn query_after(query: &Query<'static>, taken: u64, last_key: &[u8]) -> Option<Query<'static>> {
    let limit = query.limit - taken;
    (limit > 0).then(|| Query { keys: query.keys.after(last_key), limit, count: false, ..query.clone() })
}

#[cfg(test)]
mod tests;
