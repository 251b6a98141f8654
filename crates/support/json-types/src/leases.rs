//! Leases, and the locks that they hold.

use serde::{Deserialize, Serialize};

use crate::field::{FieldBytes, KeyField, NameField, ValueField};

/// A time to live that several keys can share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Lease<B: FieldBytes = Vec<u8>> {
    /// The ID.
    pub lease: u64,
    /// The milliseconds until the lease expires.
    pub left_ms: u64,
    /// The milliseconds that each renewal grants.
    pub ttl_ms: u64,
    /// The user that has granted the lease. Only that user and the role `root` see this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The keys that expire with the lease.
    pub keys: Vec<LeasedKey<B>>,
}

/// A key that expires with its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct LeasedKey<B: FieldBytes = Vec<u8>> {
    /// 1 to 4096 arbitrary bytes.
    #[serde(flatten, with = "KeyField")]
    pub key: B,
}

/// A lease that was just granted or renewed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LeaseTtl {
    /// The ID.
    pub lease: u64,
    /// The milliseconds that each renewal grants.
    pub ttl_ms: u64,
}

/// The response to `GET /v1/leases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LeaseList {
    /// The IDs of all leases.
    pub leases: Vec<u64>,
}

/// The response to `GET /v1/locks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LockList<B: FieldBytes = Vec<u8>> {
    /// The locks that a lease holds or waits for, by name.
    pub locks: Vec<ListedLock<B>>,
}

/// A lock that is in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct ListedLock<B: FieldBytes = Vec<u8>> {
    /// The lock's queue consists of the keys under `NAME/`.
    #[serde(flatten, with = "NameField")]
    pub name: B,
}

/// A lock that a lease holds. Its value is the holder's description of itself, if it has one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Holder"))]
pub struct Lock<B: FieldBytes = Vec<u8>> {
    /// The holder's key in the queue of the lock.
    #[serde(flatten, with = "KeyField")]
    pub key: B,
    /// How the holder describes itself.
    #[serde(flatten, with = "ValueField")]
    pub value: B,
    /// The holder's lease. Revoking it releases the lock.
    pub lease: u64,
    /// The fencing token, which is the key's create revision. Each later holder has a higher one.
    pub token: u64,
}
