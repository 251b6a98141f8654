//! Reads of keys and ranges, of the present and of the past, and watches.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::writes::check_key;
use super::{Error, KeyRange, Query, Result, Revisioned, Session, Watcher};
use crate::command::to_bytes;
use crate::store::{ApplyError, Entry, KeyValue, Page, State};
use raftkv_log::blocking;
use raftkv_log::cluster::ClusterId;

/// A range is read under the lock of the store up to this number of keys. Longer reads use a copy.
pub(super) const LOCKED_KEYS_MAX: usize = 1000;

/// Bytes of keys and values in one page of a list, unless the first entry is larger.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Which writes a read must include.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// All writes that any member acknowledged before the read began.
    Linearizable,
    /// The writes that this member has applied. The read does not wait.
    Stale,
}

/// The keys that a query has found, and the revision at which they were so.
#[derive(Debug, Clone)]
pub struct List {
    pub revision: u64,
    pub page: Page,
}

impl Session<'_> {
    /// Returns the value of `key`, at a past revision if one is given, or `None` if it did not exist.
    pub async fn get(&self, key: &[u8], revision: Option<u64>, consistency: Consistency) -> Result<Option<KeyValue>> {
        check_key(key).map_err(|error| self.reject(error))?;
        self.wait_for(consistency).await?;
        let state = self.service.log.state();
        match revision.map(|revision| state.check_revision(revision).map(|()| revision)) {
            None => Ok(self.reply(&state, state.get(key))),
            Some(Ok(revision)) => Ok(self.reply(&state, state.get_at(key, revision))),
            Some(Err(refused)) => Err(self.reply(&state, refused.into())),
        }
    }

    /// Returns whether there is a key of this name, or was one as far as the history reaches.
    pub async fn knows(&self, key: &[u8]) -> Result<bool> {
        self.wait_for(Consistency::Linearizable).await?;
        let state = self.service.log.state();
        Ok(self.reply(&state, state.knows(key)))
    }

    /// Returns a hash of all keys at a revision. Members with the same history have the same hash.
    pub async fn hash(&self, revision: Option<u64>) -> Result<u64> {
        self.read_copy(revision, move |state| {
            let keys = state.read(&Query { revision, ..Query::new(KeyRange::ALL) }, usize::MAX);
            let entries = keys.expect("the state has the revision").entries;
            entries.iter().fold(1, |sum: u64, entry| sum.rotate_left(1) ^ xxh3_64(&to_bytes(entry)))
        })
        .await
    }

    /// Returns any key, or `None` if there is none. Each key is as likely as the others.
    pub async fn random_key(&self) -> Result<Option<Bytes>> {
        self.wait_for(Consistency::Linearizable).await?;
        let random = getrandom::u64().expect("the system has random numbers");
        let read = move |state: &State| {
            let place = random.checked_rem(state.len() as u64)?;
            state.key_at(place as usize).map(Bytes::copy_from_slice)
        };
        self.read_copy(None, read).await
    }

    /// Returns the first keys that a query asks for, up to 1 MiB.
    pub async fn list(&self, query: Query<'static>, consistency: Consistency) -> Result<List> {
        self.read_keys(query, consistency, PAGE_BYTES_MAX).await
    }

    /// Returns all keys that a query asks for, however large they are.
    pub async fn range(&self, query: Query<'static>, consistency: Consistency) -> Result<List> {
        self.read_keys(query, consistency, usize::MAX).await
    }

    async fn read_keys(&self, query: Query<'static>, consistency: Consistency, bytes_max: usize) -> Result<List> {
        self.wait_for(consistency).await?;
        let page = Query { count: false, limit: query.limit.min(LOCKED_KEYS_MAX as u64), ..query.clone() };
        if query.revision.is_none() && page.stops_at_limit() && page.limit > 0 {
            let state = self.service.log.state();
            let mut first = read(&state, &page, bytes_max);
            let is_whole = page.limit == query.limit && !query.count;
            if !first.page.more || is_whole {
                first.page.count = query.count.then_some(first.page.entries.len() as u64);
                return Ok(self.reply(&state, first));
            }
        }
        // All other reads may take long, so they use a copy of the state. It also answers the page
        // again, so that page and count are from one revision.
        self.read_copy(query.revision, move |state| read(state, &query, bytes_max)).await
    }

    /// Returns a range part by part, however long it is.
    ///
    /// All parts are from one revision, and the leader is asked once. Fails with
    /// [`Error::TooManyLists`] if [`Parts::LISTS_MAX`] lists are in progress.
    pub async fn parts(&self, query: Query<'static>, consistency: Consistency) -> Result<Parts> {
        let turn = self.service.long_lists.clone().try_acquire_owned();
        let turn = turn.map_err(|_| self.reject(Error::TooManyLists))?;
        self.wait_for(consistency).await?;
        Ok(self.copy_state(query.revision)?.map(|state| Parts {
            revision: query.revision.unwrap_or(state.revision()),
            deadline: Instant::now() + Parts::TIME_MAX,
            state: Some(Arc::new(state)),
            rest: Some(query),
            _turn: turn,
        }))
    }

    /// Runs `read` on a copy of the state, on another thread, so that other requests need not wait.
    pub(super) async fn read_copy<T: Send + 'static>(
        &self,
        revision: Option<u64>,
        read: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T> {
        let turn = self.service.long_reads.clone().acquire_owned().await.expect("the semaphore is never closed");
        let Revisioned { header, value: state } = self.copy_state(revision)?;
        let read = move || {
            let found = read(&state);
            // The copy may be the last owner of a million deleted keys.
            drop(state);
            drop(turn);
            found
        };
        Ok(Revisioned { header, value: blocking::run(read).await })
    }

    /// Returns a copy of the state that can answer reads at this revision. While it exists, writes copy
    /// what they change.
    fn copy_state(&self, revision: Option<u64>) -> Result<State> {
        let state = self.service.log.state();
        match revision.map_or(Ok(()), |revision| state.check_revision(revision)) {
            Ok(()) => Ok(self.reply(&state, state.clone())),
            Err(refused) => Err(self.reply(&state, refused.into())),
        }
    }

    /// Returns a watcher for the changes of a range: from `revision` on, or all after the reply's
    /// position. If `revision` is compacted, the watcher's first read fails.
    pub async fn watch(&self, keys: KeyRange<'static>, revision: Option<u64>) -> Result<Watcher> {
        // A member that is behind would otherwise report old writes as new, or refuse a revision
        // that the cluster already has.
        if revision.is_none_or(|revision| revision > self.service.position().revision + 1) {
            self.wait_for(Consistency::Linearizable).await?;
        }
        let header = self.service.position();
        let next = header.revision + 1;
        match revision {
            // Only a store that was replaced can have had this revision.
            Some(revision) if revision > next => Err(Revisioned {
                header,
                value: ApplyError::FutureRevision { revision, newest: header.revision }.into(),
            }),
            _ => Ok(Revisioned { header, value: self.resume(keys, (revision.unwrap_or(next), 0)) }),
        }
    }

    /// Continues a watch at the position of another watcher, at this member or another one.
    pub fn resume(&self, keys: KeyRange<'static>, position: (u64, usize)) -> Watcher {
        Watcher::new(self.service.log.clone(), self.service.watchers.clone(), keys, position)
    }

    /// Checks that a position, which a client hands back, belongs to this store.
    pub async fn check_cluster_id(&self, cluster_id: ClusterId) -> Result<()> {
        let own = self.service.cluster_id().await.map_err(|error| self.reject(error))?;
        let header = self.service.position();
        if own == cluster_id {
            Ok(Revisioned { header, value: () })
        } else {
            Err(Revisioned { header, value: Error::AnotherCluster })
        }
    }
}

/// Reads a state that has the revision.
fn read(state: &State, query: &Query<'_>, bytes_max: usize) -> List {
    let page = state.read(query, bytes_max).expect("the state has the revision");
    List { revision: query.revision.unwrap_or(state.revision()), page }
}

/// A long list in parts. It holds a copy of the state, which takes memory while others write.
#[derive(Debug)]
pub struct Parts {
    pub revision: u64,
    /// The front end must end the list then, because the copy takes memory. The client can start again.
    pub deadline: Instant,
    /// `None` only while it is dropped.
    state: Option<Arc<State>>,
    rest: Option<Query<'static>>,
    _turn: OwnedSemaphorePermit,
}

impl Parts {
    /// Lists in parts that may run at once.
    pub const LISTS_MAX: usize = 4;
    pub const TIME_MAX: Duration = Duration::from_secs(60);

    const KEYS_MAX: u64 = 2000;
    const BYTES_MAX: usize = 256 << 10;

    /// Returns the next part, or `None` after the last one.
    pub async fn next(&mut self) -> Option<Vec<Entry>> {
        let rest = self.rest.take().filter(|rest| rest.limit > 0)?;
        let part = Query { limit: rest.limit.min(Self::KEYS_MAX), ..rest.clone() };
        let state = self.state.clone()?;
        // A part may pass many keys that did not exist at that revision.
        let read = move || state.read(&part, Self::BYTES_MAX).expect("the state has the revision");
        let Page { entries, more, .. } = blocking::run(read).await;
        self.rest = entries.last().filter(|_| more).map(|last| Query {
            keys: rest.keys.after(&last.key),
            limit: rest.limit - entries.len() as u64,
            ..rest
        });
        Some(entries)
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        // The copy may be the last owner of a million deleted keys.
        let state = self.state.take();
        spawn_blocking(move || drop(state));
    }
}
