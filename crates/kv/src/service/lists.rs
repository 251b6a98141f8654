//! Long lists, which a front end streams part by part. All parts are from one revision.

use std::sync::Arc;
use std::time::Duration;

use raftkv_log::blocking;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{Consistency, Error, Result, Revisioned, Session};
use crate::command::Query;
use crate::store::{Entry, Page, State};

const PART_KEYS_MAX: u64 = 1000;

impl<'a> Session<'a> {
    /// Lists a range in key order from a copy of the state, so that no compaction can interrupt it.
    ///
    /// Fails with [`Error::TooManyLists`] if [`LONG_LISTS_MAX`](crate::LONG_LISTS_MAX) are running.
    pub async fn parts(&self, query: Query<'static>, consistency: Consistency) -> Result<Parts> {
        let permit = self.service.long_lists.clone().try_acquire_owned();
        let permit = permit.map_err(|_| self.reject(Error::TooManyLists))?;
        self.wait_for(consistency).await?;
        self.read_local(|state| {
            query.revision.map_or(Ok(()), |revision| state.check_revision(revision))?;
            Ok(Parts {
                revision: query.revision.unwrap_or(state.revision()),
                deadline: Instant::now() + Parts::TIMEOUT,
                state: Some(Arc::new(state.clone())),
                rest: Some(Query { count: false, ..query }),
                _permit: permit,
            })
        })
    }

    /// Lists a range in key order from the history. It holds no memory between pages, so it needs
    /// no limit or deadline, but it fails if its revision is compacted.
    pub fn pages(self, query: Query<'static>, consistency: Consistency) -> Pages<'a> {
        Pages { session: self, consistency, rest: Some(query), count: None }
    }
}

/// A list that holds a copy of the state. The copy uses more memory with each concurrent write.
#[derive(Debug)]
pub struct Parts {
    pub revision: u64,
    /// The front end must drop the list at this time, to release the copy.
    pub deadline: Instant,
    /// `None` only during `drop`.
    state: Option<Arc<State>>,
    rest: Option<Query<'static>>,
    _permit: OwnedSemaphorePermit,
}

impl Parts {
    pub const TIMEOUT: Duration = Duration::from_secs(60);

    const BYTES_MAX: usize = 256 << 10;

    /// Returns the next part, or `None` after the last one.
    pub async fn next(&mut self) -> Option<Vec<Entry>> {
        let (rest, state) = (self.rest.take()?, self.state.clone()?);
        let part = first_part(&rest);
        // A part may skip many keys that did not exist at the revision.
        let page = blocking::run(move || state.read(&part, Self::BYTES_MAX).expect("the copy has the revision")).await;
        self.rest = rest_after(rest, &page);
        Some(page.entries)
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        // The copy may be the last owner of a million deleted keys.
        let state = self.state.take();
        spawn_blocking(move || drop(state));
    }
}

/// A list that reads each page from the history.
#[derive(Debug)]
pub struct Pages<'a> {
    session: Session<'a>,
    consistency: Consistency,
    rest: Option<Query<'static>>,
    /// The header and the count of the first page.
    count: Option<Revisioned<Option<u64>>>,
}

impl Pages<'_> {
    /// Returns the next page of up to 1 MiB, or `None` after the last one. All pages have the same
    /// header and count.
    pub async fn next(&mut self) -> Option<Result<Page>> {
        let rest = self.rest.take()?;
        let list = self.session.list(first_part(&rest), self.consistency).await;
        Some(list.map(|Revisioned { header, value: list }| {
            self.rest = rest_after(Query { revision: Some(list.revision), ..rest }, &list.page);
            // This member has applied the revision, so later pages need no barrier.
            self.consistency = Consistency::Stale;
            let first = self.count.get_or_insert(Revisioned { header, value: list.page.count });
            first.map(|count| Page { count, ..list.page })
        }))
    }

    /// Returns whether the last page has been returned.
    pub fn is_done(&self) -> bool {
        self.rest.is_none()
    }
}

fn first_part(query: &Query<'static>) -> Query<'static> {
    Query { limit: query.limit.min(PART_KEYS_MAX), ..query.clone() }
}

/// Returns the query for the keys after `page`, or `None` if the list is complete.
fn rest_after(query: Query<'static>, page: &Page) -> Option<Query<'static>> {
    let limit = query.limit - page.entries.len() as u64;
    let last = page.entries.last().filter(|_| page.more && limit > 0)?;
    Some(Query { keys: query.keys.after(&last.key), limit, count: false, ..query })
}
