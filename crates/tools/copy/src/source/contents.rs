//! The keys that a source has, and the ranges for which it has all keys.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_client::{ListEntry, Range};
use raftkv_store::backup::State;
use raftkv_store::undo::entry;

use crate::error::{CopyError, Result};

/// The keys of a source within some ranges.
#[derive(Debug)]
pub struct Contents {
    /// In key order.
    pub entries: Vec<ListEntry>,
    /// The TTL of each key that gets one when it is written.
    pub ttls: BTreeMap<Vec<u8>, Duration>,
    /// The source's revision, or 0 if it has none.
    pub revision: u64,
    /// Whether the source is a snapshot of etcd.
    pub is_etcd: bool,
    pub scope: Scope,
    pub tree: TreeDetails,
}

/// What a directory tree has besides its keys. It is empty for any other source.
#[derive(Debug, Default)]
pub struct TreeDetails {
    /// The key prefix of each empty directory.
    pub empty_directories: Vec<Vec<u8>>,
    /// The key of each file or directory that `--exclude` names.
    pub excluded: Vec<Vec<u8>>,
    /// The key for the list of executable files, even if there are none.
    pub executables_key: Option<Vec<u8>>,
}

/// The key ranges that a source covers completely.
///
/// Only within these ranges does a missing key prove that the key did not exist.
#[derive(Debug)]
pub enum Scope {
    /// The source has all keys of these ranges.
    Complete(Vec<Range>),
    /// The source is JSON lines, but not a complete export, for this reason.
    Incomplete(String),
}

impl Scope {
    /// Returns the ranges that the source covers completely.
    pub fn ranges(&self) -> &[Range] {
        match self {
            Scope::Complete(ranges) => ranges,
            Scope::Incomplete(_) => &[],
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.ranges().iter().any(|range| range.contains(key))
    }
}

impl Contents {
    /// Returns the contents of a source that is a whole store.
    pub fn whole(entries: Vec<ListEntry>, revision: u64) -> Self {
        let scope = Scope::Complete(vec![Range::Prefix(Vec::new())]);
        Contents { entries, ttls: BTreeMap::new(), revision, is_etcd: false, scope, tree: TreeDetails::default() }
    }

    /// Returns the longest prefix that the source's keys, its complete ranges and the `other` keys
    /// share. It is empty for an incomplete source.
    pub fn common_prefix<'k>(&'k self, other: impl IntoIterator<Item = &'k [u8]>) -> &'k [u8] {
        let mut bounds = Vec::new();
        for range in self.scope.ranges() {
            match range {
                Range::Key(start) | Range::Prefix(start) => bounds.push(&start[..]),
                Range::Between { start, end } => bounds.extend([&start[..], end.as_deref().unwrap_or_default()]),
            }
        }
        let mut prefix = bounds.first().copied().unwrap_or_default();
        for key in self.entries.iter().map(|entry| &entry.key[..]).chain(bounds).chain(other) {
            prefix = &prefix[..prefix.iter().zip(key).take_while(|(ours, theirs)| ours == theirs).count()];
        }
        prefix
    }

    /// Fails if the source is not complete.
    pub fn reject_incomplete(self) -> Result<Self> {
        match &self.scope {
            Scope::Complete(_) => Ok(self),
            Scope::Incomplete(why) => {
                Err(CopyError::File(format!("the source is not a complete export: {why}; export the keys again")))
            }
        }
    }

    /// Fails if the source of a write is not complete, unless the user has allowed that.
    pub fn check_complete(&self, allows_incomplete: bool) -> Result<()> {
        match &self.scope {
            Scope::Incomplete(why) if !allows_incomplete => Err(CopyError::Usage(format!(
                "the source is not a complete export: {why}. Export the keys again, or add --allow-incomplete to \
                 write the keys that it has"
            ))),
            Scope::Incomplete(_) | Scope::Complete(_) => Ok(()),
        }
    }

    pub(super) fn from_state(state: &State, is_wanted: impl Fn(&[u8]) -> bool) -> Self {
        let entries = state.iter().filter(|(key, _)| is_wanted(key)).map(|(key, found)| entry(key, &found));
        Contents::whole(entries.collect(), state.revision())
    }
}
