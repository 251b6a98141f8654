//! Member IDs, and the 0 that stands for "none" in raft, JSON and the peer protocol.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Identifies a member within its cluster. IDs start at 1, and are never reused.
///
/// It is displayed, parsed and serialized as its number. The default is 0, which no member has.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberId(pub u64);

impl MemberId {
    /// Reads a number in which 0 means no member.
    pub fn from_optional(number: u64) -> Option<MemberId> {
        if number == 0 { None } else { Some(MemberId(number)) }
    }

    /// Returns the number of a member, or 0 for `None`.
    pub fn or_zero(id: Option<MemberId>) -> u64 {
        id.map_or(0, |id| id.0)
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Shows only the number, because log lines have lists such as `[2, 3]`.
impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for MemberId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(MemberId)
    }
}

#[cfg(feature = "schema")]
impl schemars::JsonSchema for MemberId {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        u64::schema_name()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        u64::json_schema(generator)
    }
}

/// Serializes an `Option<MemberId>` as a number that is 0 for `None`.
pub(crate) mod none_as_zero {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::MemberId;

    pub fn serialize<S: Serializer>(id: &Option<MemberId>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(MemberId::or_zero(*id))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<MemberId>, D::Error> {
        u64::deserialize(deserializer).map(MemberId::from_optional)
    }
}
