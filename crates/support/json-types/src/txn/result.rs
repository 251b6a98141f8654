//! The response to `POST /v1/txn`.

use serde::{Deserialize, Deserializer, Serialize};

use crate::field::{FieldBytes, ValueField};
use crate::keys::ListEntry;

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(bound(deserialize = "B: Deserialize<'de>"))]
pub struct TxnResult<B: FieldBytes = Vec<u8>> {
    /// The store's revision afterwards. Absent in a nested transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Whether all conditions held.
    pub succeeded: bool,
    /// One result for each operation that ran.
    #[serde(deserialize_with = "ignore_unknown_fields")]
    pub results: Vec<OpResult<B>>,
}

/// The result of one operation, under the name of that operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum OpResult<B: FieldBytes = Vec<u8>> {
    /// The result of a put.
    Put {
        /// The previous value, if it was requested and the key existed.
        #[serde(skip_serializing_if = "Option::is_none")]
        prev: Option<PrevValue<B>>,
    },
    /// The result of a delete.
    Delete {
        /// The number of deleted keys.
        deleted: u64,
        /// Those keys, if they were requested.
        prev: Vec<ListEntry<B>>,
    },
    /// The result of a get.
    Get {
        /// The keys, in order.
        kvs: Vec<ListEntry<B>>,
        /// Whether the limit has left out keys.
        more: bool,
    },
    /// The result of an add.
    Add {
        /// The new number.
        value: i64,
    },
    /// The result of an append.
    Append {
        /// The new length in bytes.
        length: u64,
    },
    /// The result of a nested transaction.
    Txn(TxnResult<B>),
}

/// The value that a put has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct PrevValue<B: FieldBytes = Vec<u8>> {
    /// Arbitrary bytes.
    #[serde(flatten, with = "ValueField")]
    pub value: B,
    /// The revision that wrote it.
    pub mod_revision: u64,
}

/// Reads a list of enums. Serde accepts other fields beside a variant only if the enum is flattened.
fn ignore_unknown_fields<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    #[derive(Deserialize)]
    struct Object<T> {
        #[serde(flatten)]
        variant: T,
    }

    let objects = Vec::<Object<T>>::deserialize(deserializer)?;
    Ok(objects.into_iter().map(|object| object.variant).collect())
}
