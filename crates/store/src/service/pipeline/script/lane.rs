//! The fast and the slow lane, and the limits of a script in each.
//!
//! Every script starts in the fast lane. A script that exceeds the limits there runs again, alone,
//! in the slow lane. Each user has one queue per lane.

use std::time::Duration;

use raftkv_memory_budget::{Account, Charge};

use super::context::RunLimits;
use crate::command::OPS_MAX;
use crate::service::Error;
use crate::service::writes::ENCODED_BYTES_MAX;

/// The limits with which every script starts.
const FAST: RunLimits = RunLimits {
    time: Duration::from_millis(20),
    memory_bytes: 1 << 20,
    operations: 256,
    log_bytes: 64 << 10,
    is_fast: true,
};

/// The limits of a script that has exceeded `FAST`. The memory limit is lowered if the clients'
/// memory budget is small.
pub(super) const SLOW: RunLimits = RunLimits {
    time: Duration::from_secs(1),
    memory_bytes: 32 << 20,
    operations: OPS_MAX,
    log_bytes: ENCODED_BYTES_MAX - 1024,
    is_fast: false,
};

/// Which of a user's two queues a script is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Fast,
    Slow,
}

impl Lane {
    /// Reserves the memory for a batch, and returns the limits of its scripts.
    pub async fn reserve_memory(self, account: &Account) -> Result<(RunLimits, Charge), Error> {
        let mut charge = account.charge(0);
        if self == Lane::Fast {
            // The number of threads already bounds the memory of this lane.
            return Ok((FAST, charge));
        }
        // The limit applies twice: to the script's own memory, and to the data that it reads.
        // Together, they take at most a third of the memory for large requests.
        let memory_bytes = SLOW.memory_bytes.min(account.budget().large_bytes_max() / 6);
        charge.grow(2 * memory_bytes).await?;
        Ok((RunLimits { memory_bytes, ..SLOW }, charge))
    }
}
