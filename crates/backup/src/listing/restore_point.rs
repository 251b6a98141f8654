//! A revision and its time.

use std::fmt;

use raftkv_store::moment::Time;
use serde::{Deserialize, Serialize};

use crate::FileName;

/// A moment that can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestorePoint {
    pub revision: u64,
    pub time: Time,
}

impl RestorePoint {
    pub(crate) fn end_of(file: FileName) -> Self {
        RestorePoint { revision: file.revision, time: file.time }
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (revision {})", self.time, self.revision)
    }
}
