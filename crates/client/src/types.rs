//! Request and response types. The server serializes the generic ones with borrowed entries.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

/// The value of a key, and the revision of its last write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Arbitrary bytes.
    pub value: Bytes,
    /// Usable as the condition of a later write.
    pub revision: u64,
}

/// A range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Range {
    /// One key.
    Key(Vec<u8>),
    /// All keys that start with these bytes.
    Prefix(Vec<u8>),
    /// From `start` (inclusive) to `end` (exclusive).
    Between { start: Vec<u8>, end: Vec<u8> },
}

impl Range {
    /// Returns whether the range has this key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Range::Key(only) => key == only,
            Range::Prefix(prefix) => key.starts_with(prefix),
            Range::Between { start, end } => (&start[..]..&end[..]).contains(&key),
        }
    }
}

/// A key in a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// 1 to 4096 arbitrary bytes.
    pub key: Vec<u8>,
    /// Empty if the request asked for keys only.
    pub value: Vec<u8>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision of the last write.
    pub mod_revision: u64,
    /// The number of writes since the key was created.
    pub version: u64,
    /// The ID of the key's lease, or 0.
    pub lease: u64,
}

/// The fields of a key as the server writes them: as text, or as base64.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Fields {
    key: String,
    key_base64: Option<String>,
    value: String,
    value_base64: Option<String>,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    lease: u64,
}

impl Fields {
    pub(crate) fn entry(self) -> Option<Entry> {
        let bytes = |text: String, base64: Option<String>| match base64 {
            Some(base64) => BASE64_STANDARD.decode(base64).ok(),
            None => Some(text.into_bytes()),
        };
        Some(Entry {
            key: bytes(self.key, self.key_base64)?,
            value: bytes(self.value, self.value_base64)?,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        })
    }
}

impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = Fields::deserialize(deserializer)?;
        fields.entry().ok_or_else(|| serde::de::Error::custom("invalid base64"))
    }
}

/// A part of a list. All parts are from one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<E = Entry> {
    /// The revision at which the list was read.
    pub revision: u64,
    /// The number of keys in the whole list.
    pub count: u64,
    /// The keys of this page, in order.
    pub kvs: Vec<E>,
    /// Where the next page starts, or `None` if this is the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// A part of one level of keys. Its entries have no values.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Level {
    /// The common prefixes of the keys that have a further `/`, each with that slash.
    pub prefixes: Vec<Entry>,
    /// The other keys.
    pub kvs: Vec<Entry>,
    /// Where the next page starts, or `None` if this is the last one.
    pub cursor: Option<String>,
}

/// A part of the history, from the newest change to the oldest.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct HistoryPage {
    /// The changes of this page.
    pub changes: Vec<Change>,
    /// Where the next page starts, or `None` if this is the last one.
    pub cursor: Option<String>,
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Change {
    /// The revision of the change.
    pub revision: u64,
    /// The cluster's time of the change, in RFC 3339.
    pub time: String,
    /// `None` for an expiry, and while authentication is off.
    pub user: Option<String>,
    /// `put`, `delete` or `expire`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The key, and its new value after a put.
    #[serde(flatten)]
    pub entry: Entry,
    /// The previous value, without the key. `None` if the key did not exist, or was compacted.
    pub prev: Option<Entry>,
}

/// A time to live that several keys can share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease<K = Entry> {
    /// The ID.
    pub lease: u64,
    /// The milliseconds until the lease expires.
    pub left_ms: u64,
    /// The milliseconds that each renewal grants.
    pub ttl_ms: u64,
    /// The user that has granted the lease. Only that user and the role `root` see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The keys that expire with the lease.
    pub keys: Vec<K>,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Never 0, and never reused.
    pub id: u64,
    /// A name that operators recognize. It need not be unique.
    pub name: String,
    /// The URLs at which the other members reach it.
    pub urls: Vec<String>,
    /// Where clients reach the member.
    pub client_urls: Vec<String>,
    /// The fingerprints of its secrets, starting with the one that signs. Empty if it has none, or
    /// if the responding member cannot reach it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// False for a learner.
    pub votes: bool,
    /// Whether this is the leader.
    pub leads: bool,
    /// Whether the leader has heard from it recently. Without a leader and in a stale list: whether
    /// it is connected to the responding member, which reports `None` for itself.
    pub up: Option<bool>,
    /// Its lag behind the leader, in log entries. `None` if no leader responds.
    pub behind: Option<u64>,
}
