//! Keeps the service within its memory.
//!
//! `quota` rejects writes to a full store, and `history` sets the size limit of the history.
//! `results` counts the results of commands toward the clients' memory budget. `memory` and
//! `deletions` are for a server that measures its memory.

mod deletions;
pub mod history;
pub mod memory;
pub mod quota;
pub mod results;

use parking_lot::Mutex;
use raftkv_json_types::MemoryStatus;
use raftkv_log::MemberId;

use self::quota::{AlarmCause, Quota};
use crate::service::Service;
use crate::settings::QUOTA_BYTES;

/// What a member checks before it accepts a write.
pub(crate) struct Limits {
    value_bytes_max: usize,
    pub quota: Quota,
    /// The server's last measurement.
    memory: Mutex<Option<MemoryStatus>>,
}

impl Limits {
    pub fn new(value_bytes_max: usize) -> Self {
        Limits { value_bytes_max, quota: Quota::default(), memory: Mutex::default() }
    }
}

impl Service {
    /// Returns the store's approximate size in memory, in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.log.read_stale(|store| store.summary().size_bytes)
    }

    /// Returns the member that the `NOSPACE` alarm names, or `None` if there is no alarm.
    ///
    /// An alarm that an operator has raised comes first. Otherwise, a full store names the voter
    /// whose memory caps the quota, or this member if there is no such voter.
    pub fn alarm(&self) -> Option<MemberId> {
        match quota::alarm_cause(&self.log)? {
            AlarmCause::Operator { member } => Some(member),
            AlarmCause::Quota => Some(self.quota_capped_by().unwrap_or(self.id)),
        }
    }

    /// Returns the voter whose memory keeps the quota below another voter's value.
    pub(crate) fn quota_capped_by(&self) -> Option<MemberId> {
        self.log.read_settings(|settings| settings.capped_by(QUOTA_BYTES))
    }

    /// Returns whether writes that take space are rejected.
    pub fn is_full(&self) -> bool {
        self.alarm().is_some()
    }

    /// Returns the size at which the store is full.
    pub fn quota_bytes(&self) -> u64 {
        quota::quota_bytes(&self.log)
    }

    /// Returns the size of the largest accepted value, in bytes.
    pub fn value_bytes_max(&self) -> usize {
        self.limits.value_bytes_max
    }
}
