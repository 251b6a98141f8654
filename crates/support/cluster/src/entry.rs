//! What the log and a state machine both know about an entry: its time, and the size of its
//! commands.

use serde::{Deserialize, Serialize};

/// The largest command in bytes.
///
/// The limit is above every limit that an operator can set, and is the same on all nodes. So each
/// node can store and send any command that another node accepts.
pub const COMMAND_BYTES_MAX: usize = (4 << 20) + (8 << 10);

/// The cluster's Unix time jumps back only if it is more than this far ahead of the system clocks.
/// A smaller error is *slewed*: the leader removes 1 ms of it per tick.
pub const SLEWED_MILLIS_MAX: u64 = 1000;

/// A point in the cluster's time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timestamp {
    /// A monotonic clock for deadlines. It never runs faster than real time, whatever the system
    /// clocks do, and stands still while the cluster has no leader or is paused.
    pub clock_millis: u64,
    /// The wall-clock time since 1970. It follows the median of the members' system clocks.
    pub unix_millis: u64,
}

impl Timestamp {
    /// Returns `next`, but keeps each clock from going backward.
    ///
    /// A leader that has just restarted may be behind the times in its own log. The result then
    /// stands still until the leader has caught up. The exception is a Unix time that goes back by
    /// more than a second: that is the correction of a wrong clock, and takes effect.
    #[must_use]
    pub fn advance_to(self, next: Timestamp) -> Timestamp {
        let is_correction = self.unix_millis.saturating_sub(next.unix_millis) > SLEWED_MILLIS_MAX;
        Timestamp {
            clock_millis: self.clock_millis.max(next.clock_millis),
            unix_millis: if is_correction { next.unix_millis } else { self.unix_millis.max(next.unix_millis) },
        }
    }

    /// Returns this time plus `millis`.
    #[must_use]
    pub fn after(self, millis: u64) -> Timestamp {
        Timestamp {
            clock_millis: self.clock_millis.saturating_add(millis),
            unix_millis: self.unix_millis.saturating_add(millis),
        }
    }
}

/// How a command affects the size of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Space {
    /// The state may grow.
    Takes,
    /// The state does not grow, so the command is accepted on a full disk. However, it cannot use
    /// the final reserve of log space, which is kept for [`Space::Frees`].
    Keeps,
    /// The state may shrink, and does not grow.
    Frees,
}
