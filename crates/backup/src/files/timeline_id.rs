//! The ID of a timeline, as it appears in file names.
//!
//! A timeline is one branch of a cluster's history, as in PostgreSQL. A cloned or rolled-back
//! cluster starts a new timeline.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Eight hexadecimal digits. The first timeline has the default ID, which file names omit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TimelineId(pub(crate) u32);

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for TimelineId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u32::from_str_radix(text, 16).map(TimelineId).map_err(|_| "a timeline ID has 8 hexadecimal digits")
    }
}

impl From<TimelineId> for String {
    fn from(id: TimelineId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for TimelineId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}
