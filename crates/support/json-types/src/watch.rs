//! The events of a watch, in a long poll or in a stream of server-sent events.

use serde::{Deserialize, Serialize};

use crate::field::{FieldBytes, KeyField, ValueField};
use crate::keys::ListEntry;

/// A change of one key, as a watch reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Event<B: FieldBytes = Vec<u8>> {
    /// The revision of the change. All changes of a transaction share one.
    pub revision: u64,
    /// The key that has changed.
    #[serde(flatten, with = "KeyField")]
    pub key: B,
    /// `None` if the key was deleted or has expired.
    #[serde(flatten)]
    pub put: Option<NewValue<B>>,
    /// The version before the change, if it was requested and the key existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<ListEntry<B>>,
}

impl<B: FieldBytes> Event<B> {
    /// Returns `put` or `delete`.
    pub fn kind(&self) -> &'static str {
        if self.put.is_some() { "put" } else { "delete" }
    }
}

/// What a put has written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NewValue<B: FieldBytes = Vec<u8>> {
    /// Arbitrary bytes.
    #[serde(flatten, with = "ValueField")]
    pub value: B,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision of this write.
    pub mod_revision: u64,
    /// The number of writes since the key was created.
    pub version: u64,
    /// The ID of the key's lease, or 0.
    pub lease: u64,
}

/// The response to a long poll.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Poll<B: FieldBytes = Vec<u8>> {
    /// The last revision whose changes were delivered completely.
    pub revision: u64,
    /// The changes, in order.
    pub events: Vec<PollEvent<B>>,
    /// Pass it to the next poll.
    pub last_event_id: String,
}

/// A change of one key. Only a put has the fields of the new value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Event"))]
pub struct PollEvent<B: FieldBytes = Vec<u8>> {
    /// The known values are `put` and `delete`. An expiry is a delete.
    #[serde(rename = "type")]
    #[cfg_attr(feature = "schema", schemars(extend("x-extensible-enum" = ["put", "delete"])))]
    pub kind: String,
    /// Pass it as `last_event_id` to continue after this event.
    pub id: String,
    /// The change.
    #[serde(flatten)]
    pub event: Event<B>,
}

/// One server-sent event of a streaming watch. It serializes to its `data` line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum WatchMessage<B: FieldBytes = Vec<u8>> {
    /// The client must discard its keys. The puts up to the next `Progress` are all keys at this
    /// revision.
    Reset(WatchMark),
    /// A put or a delete.
    Change(Event<B>),
    /// The client has all changes up to this revision, and only whole revisions.
    Progress(WatchMark),
    /// The watch cannot continue.
    Error(WatchError),
}

/// The data of a `reset` or `progress` event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchMark {
    /// The revision to which the event refers.
    pub revision: u64,
}

/// The data of an `error` event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchError {
    /// Identifies the error, as in an error response.
    pub code: String,
    /// What has failed, and what to do.
    pub detail: String,
}

impl<B: FieldBytes> WatchMessage<B> {
    /// Returns the name in the `event` line.
    pub fn name(&self) -> &'static str {
        match self {
            WatchMessage::Reset(_) => "reset",
            WatchMessage::Change(event) => event.kind(),
            WatchMessage::Progress(_) => "progress",
            WatchMessage::Error(_) => "error",
        }
    }
}

impl WatchMessage {
    /// Parses the data of an event with this name. Returns `None` for an unknown name.
    ///
    /// # Errors
    ///
    /// Fails if the data does not fit the name.
    pub fn parse(name: &str, data: &str) -> serde_json::Result<Option<Self>> {
        let message = match name {
            "reset" => WatchMessage::Reset(serde_json::from_str(data)?),
            "put" | "delete" => WatchMessage::Change(serde_json::from_str(data)?),
            "progress" => WatchMessage::Progress(serde_json::from_str(data)?),
            "error" => WatchMessage::Error(serde_json::from_str(data)?),
            _ => return Ok(None),
        };
        // serde reads an invalid `put` field as `None`, which must not pass for a deletion.
        if message.name() != name {
            return Err(serde::de::Error::custom(format!("invalid data in a {name} event")));
        }
        Ok(Some(message))
    }
}
