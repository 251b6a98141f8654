//! Reads of keys and ranges at the current or a past revision.
//!
//! A linearizable read first waits at a *read barrier*, until this member has applied all
//! acknowledged writes. It then runs on the local store: as a *short* read under the store's lock,
//! or as a *long* read on a copy if it needs too much work. See `session.rs`.
//!
//! ```text
//! lists.rs  long lists, in parts   history.rs  who changed what, and when
//! txn.rs    transactions that only read
//! ```

mod history;
pub mod lists;
mod txn;

use bytes::Bytes;
use raftkv_base::rare_paths::Threshold;
use raftkv_log::ClusterId;
use xxhash_rust::xxh3::xxh3_64;

use crate::command::append;
use crate::service::session::{Guarded, attach_to_result};
use crate::service::{Consistency, Error, KeyRange, Query, Result, Session, check_key};
use crate::state::{KeyCount, KeyValue, Page, Requirement, WorkLimit};

/// Bytes of keys and values in one page of a list, unless the first entry is larger.
const PAGE_BYTES_MAX: Threshold = Threshold { normal: 1 << 20, tiny: 250 };

/// The keys that match a query, and the revision at which they were read.
#[derive(Debug, Clone)]
pub struct List {
    /// The revision at which the keys were read.
    pub revision: u64,
    /// The keys.
    pub page: Page,
}

impl Session<'_> {
    /// Returns the value of `key`, at a past revision if one is given, or `None` if it did not
    /// exist.
    pub async fn get(&self, key: &[u8], revision: Option<u64>, consistency: Consistency) -> Result<Option<KeyValue>> {
        check_key(key)?;
        self.wait_for(consistency).await?;
        let get = move |key: &[u8], state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Read(&KeyRange::One(key.into())))?;
            let found = match revision {
                None => state.get(key),
                Some(revision) => {
                    state.check_revision(revision)?;
                    state.get_at(key, revision, work_limit)?
                }
            };
            work_limit.copy(found.as_ref().map_or(0, |found| found.value.len()))?;
            Ok(found)
        };
        if let Some(result) = self.read_short(|state, work_limit| get(key, state, work_limit)) {
            return result;
        }
        let key = key.to_vec();
        self.read_long(move |state: Guarded<'_>, work_limit: &WorkLimit| get(&key, state, work_limit)).await
    }

    /// Returns whether `key` exists, or existed at a revision in the history.
    pub async fn exists_or_existed(&self, key: &[u8]) -> Result<bool> {
        self.wait_for(Consistency::Linearizable).await?;
        self.read_local(|state| {
            Ok(state.require(Requirement::Read(&KeyRange::One(key.into())))?.exists_or_existed(key))
        })
    }

    /// Returns a hash of all keys at a revision. Members with the same history have the same hash.
    pub async fn hash(&self, revision: Option<u64>) -> Result<u64> {
        self.authorize(Requirement::RootTo("hash the store")).await?;
        self.read_long(move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Root)?;
            let revision = revision.unwrap_or(state.revision());
            state.check_revision(revision)?;
            let mut hash: u64 = 1;
            let mut encoded = Vec::new();
            for found in state.range_at(&KeyRange::ALL, revision, work_limit) {
                let (key, version) = found?;
                let found = version.parts().map(|(revisions, value)| (serde_bytes::Bytes::new(value), revisions));
                encoded.clear();
                append(&mut encoded, &(serde_bytes::Bytes::new(key), found));
                hash = hash.rotate_left(1) ^ xxh3_64(&encoded);
            }
            Ok(hash)
        })
        .await
    }

    /// Returns a uniformly random key of some disjoint ranges, or `None` if they are empty.
    pub async fn random_key(&self, ranges: &[KeyRange<'_>], consistency: Consistency) -> Result<Option<Bytes>> {
        self.wait_for(consistency).await?;
        let random = getrandom::u64().expect("the system provides random numbers");
        self.read_local(|state| {
            let count = |keys| state.require(Requirement::Read(keys)).map(|state| state.count(keys).keys);
            let counts = ranges.iter().map(count).collect::<std::result::Result<Vec<_>, _>>()?;
            let Some(mut position) = (random as usize).checked_rem(counts.iter().sum()) else { return Ok(None) };
            for (keys, count) in ranges.iter().zip(counts) {
                if position < count {
                    return Ok(state
                        .require(Requirement::Read(keys))?
                        .key_at(keys, position)
                        .map(Bytes::copy_from_slice));
                }
                position -= count;
            }
            unreachable!("the position is {position} keys beyond the ranges")
        })
    }

    /// Counts the keys of a range on this member. It needs no quorum.
    pub fn count_stale(&self, keys: &KeyRange<'_>) -> Result<KeyCount> {
        self.read_local(|state| Ok(state.require(Requirement::Read(keys))?.count(keys)))
    }

    /// Returns the first keys that match a query, up to 1 MiB.
    pub async fn list(&self, query: Query<'static>, consistency: Consistency) -> Result<List> {
        self.read_keys(query, consistency, PAGE_BYTES_MAX.get()).await
    }

    /// Returns all keys that match a query, or fails if they exceed the memory budget.
    /// [`Session::parts`] has no such limit.
    pub async fn range(&self, query: Query<'static>, consistency: Consistency) -> Result<List> {
        self.read_keys(query, consistency, usize::MAX).await
    }

    async fn read_keys(&self, query: Query<'static>, consistency: Consistency, bytes_max: usize) -> Result<List> {
        self.wait_for(consistency).await?;
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Read(&query.keys))?;
            let revision = query.revision.unwrap_or(state.revision());
            Ok(List { revision, page: state.read(&query, bytes_max, work_limit)? })
        };
        if let Some(result) = self.read_short(&read) {
            return result;
        }
        let (mut list, charge) = self.read_long_charged(read).await?;
        attach_to_result(charge, list.value.page.entries.first_mut());
        Ok(list)
    }

    /// Checks that a client's cursor or watch position belongs to this cluster.
    pub async fn check_cluster_id(&self, cluster_id: ClusterId) -> Result<()> {
        let own = self.service.cluster_id().await?;
        if own == cluster_id { Ok(self.now(())) } else { Err(Error::AnotherCluster.into()) }
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use crate::command::{Command, to_bytes};
    use crate::testing::Member;
    use crate::{KeyValue, Revisions};

    /// An operator compares the hashes of members with different versions during an upgrade.
    #[tokio::test]
    async fn hash_covers_the_encoded_key_and_value() {
        let member = Member::start();
        member.apply(member.service.position().index + 1, Command::Put { key: b"key", value: b"value" });
        let found = KeyValue { value: "value".into(), revisions: Revisions::first(2) };
        let expected = 2 ^ xxh3_64(&to_bytes(&(&b"key"[..], Some(found))));
        assert_eq!(member.session().hash(None).await.unwrap().value, expected);
    }
}
