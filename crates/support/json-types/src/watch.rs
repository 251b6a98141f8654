//! The events of a watch.

use serde::Deserialize;

use crate::keys::Entry;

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
