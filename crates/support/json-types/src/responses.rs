//! The bodies of responses.
//!
//! [`Page`] and [`Lease`] are generic over their items. A client deserializes owned [`Entry`]
//! values, whereas the server serializes items that borrow their bytes.

use serde::{Deserialize, Serialize};

use crate::field::{Field, FieldError};

/// A key in a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "EntryFields")]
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
struct EntryFields {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    lease: u64,
}

impl TryFrom<EntryFields> for Entry {
    type Error = FieldError;

    fn try_from(fields: EntryFields) -> Result<Self, FieldError> {
        let EntryFields { create_revision, mod_revision, version, lease, .. } = fields;
        let key = Field::decode("key", fields.key, fields.key_base64)?.unwrap_or_default();
        let value = Field::decode("value", fields.value, fields.value_base64)?.unwrap_or_default();
        Ok(Entry { key, value, create_revision, mod_revision, version, lease })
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

/// A page of the names directly under a prefix, like a directory listing. Its entries have no
/// values.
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
    /// Where the history begins.
    pub oldest: OldestMoment,
    /// The changes of this page.
    pub changes: Vec<Change>,
    /// How much the history can grow before it drops a change that is newer than the `since` of the
    /// request.
    pub room_bytes: u64,
    /// The size of the largest value that the member accepts.
    pub value_bytes_max: usize,
    /// Where the next page starts, or `None` if this is the last one.
    pub cursor: Option<String>,
}

/// The oldest moment that the history has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldestMoment {
    /// The oldest readable revision.
    pub revision: u64,
    /// Its time, in RFC 3339.
    pub time: String,
}

/// A change of one key, as the history lists it. A watch reports an `Event` instead.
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
    /// The user that has granted the lease. Only that user and the role `root` see this field.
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
    /// The fingerprints of the member's secrets, starting with the signing secret. Empty if the
    /// member has no secret, or if the responding member cannot reach it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// False for a learner.
    pub votes: bool,
    /// Whether this is the leader.
    pub leads: bool,
    /// Whether the leader has heard from the member recently.
    ///
    /// Without a leader, or in a stale list, this says whether the member is connected to the
    /// responding member. The responding member then reports `None` for itself.
    pub up: Option<bool>,
    /// Its lag behind the leader, in log entries. `None` if no leader responds.
    pub behind: Option<u64>,
    /// `healthy` if the member can store new entries. Otherwise `unreachable`, `hung_disk`,
    /// `full_disk` or `stuck`. `None` if no leader responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
}

/// A lock that a lease holds. Revoke the lease to release it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Lock {
    /// The holder's key in the queue of the lock.
    pub key: String,
    /// How the holder describes itself, unless that is empty or not UTF-8.
    pub value: Option<String>,
    /// The lease of that key.
    pub lease: u64,
    /// The fencing token. Each later holder has a higher one.
    pub token: u64,
}

/// A change of one key, as a watch reports it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Event {
    /// The revision of the change. All changes of a transaction share one.
    pub revision: u64,
    /// Whether the key was deleted or has expired.
    #[serde(skip)]
    pub is_delete: bool,
    /// The key, with its new value unless it was deleted.
    #[serde(flatten)]
    pub entry: Entry,
    /// The version before the change, if it was requested and the key existed.
    pub prev: Option<Entry>,
}
