//! Divides the memory limit at startup. `docs/design/limits.md` explains the shares.

use raftkv_process::MemoryLimit;
use raftkv_store::settings::{HISTORY_BYTES, MemberSettings, QUOTA_BYTES, Setting, format_bytes};
use raftkv_store::state::HISTORY_BYTES_MIN;
use tracing::{debug, warn};

use crate::{Config, HISTORY_BYTES_DEFAULT, MEMORY_BYTES_MIN};

/// Memory for the program, its buffers and the minimum history, however small the store is.
const FIXED_BYTES: u64 = 64 << 20;

/// The smallest client budget holds the largest request, or 200 waiting uploads. The largest one
/// holds all connections with TLS.
const CLIENT_BYTES_MIN: u64 = 48 << 20;
const CLIENT_BYTES_MAX: u64 = 1 << 30;

/// How much memory each part of the server may use.
#[derive(Debug, PartialEq, Eq)]
pub struct Shares {
    /// The whole limit. The other fields are shares of it.
    pub memory_bytes: u64,
    pub quota_bytes: u64,
    pub history_bytes: u64,
    pub client_bytes: u64,
    /// For the log entries that stay in memory.
    pub log_bytes: u64,
}

impl Shares {
    /// Looks up the memory limit of this process, and divides it.
    pub fn new(config: &Config) -> Self {
        Shares::divide(config, MemoryLimit::new(config.memory_bytes).bytes())
    }

    /// Divides a memory limit. Flags override single shares, but cannot raise the quota.
    ///
    /// For example, 1 GiB gives a quota of 320 MiB, 64 MiB of history, 224 MiB for clients, and 80
    /// MiB for the log.
    pub fn divide(config: &Config, memory_bytes: u64) -> Self {
        let quota_bytes = config.quota_bytes.unwrap_or(u64::MAX).min(safe_quota_bytes(memory_bytes));
        let default_history_bytes = HISTORY_BYTES_DEFAULT.min(quota_bytes / 4);
        let default_client_bytes =
            (memory_bytes.saturating_sub(2 * FIXED_BYTES) / 4).clamp(CLIENT_BYTES_MIN, CLIENT_BYTES_MAX);
        Shares {
            memory_bytes,
            quota_bytes,
            history_bytes: config.history_bytes.unwrap_or(default_history_bytes),
            client_bytes: config.client_memory_bytes.unwrap_or(default_client_bytes),
            log_bytes: (memory_bytes.max(MEMORY_BYTES_MIN) + 4 * FIXED_BYTES) / 16,
        }
    }

    /// Returns the quota and the history limit that this member reports to the other voters. Each
    /// has a cap: the largest value that this member's memory allows.
    pub fn shared_settings(&self, config: &Config) -> MemberSettings {
        let quota = Setting {
            // Report the flag unchanged even if it exceeds the cap, which then limits it. Reporting
            // the lowered value would tell the log that the operator accepts that quota, even if
            // the data exceeds it.
            value: config.quota_bytes.unwrap_or(self.quota_bytes),
            cap: Some(safe_quota_bytes(self.memory_bytes)),
            is_derived: config.quota_bytes.is_none(),
        };
        let history = Setting {
            value: self.history_bytes.max(HISTORY_BYTES_MIN.get()),
            cap: Some(self.history_cap_bytes()),
            is_derived: config.history_bytes.is_none(),
        };
        [(QUOTA_BYTES.to_owned(), quota), (HISTORY_BYTES.to_owned(), history)].into()
    }

    /// Returns the history limit that applies, which is at least the minimum and at most the cap.
    pub fn effective_history_bytes(&self) -> u64 {
        self.history_bytes.clamp(HISTORY_BYTES_MIN.get(), self.history_cap_bytes())
    }

    /// Returns the largest history: half of a safe quota.
    ///
    /// The cap depends only on the memory limit. If a flag could raise this cap, then omitting that
    /// flag on one member would shorten the history of all.
    fn history_cap_bytes(&self) -> u64 {
        (safe_quota_bytes(self.memory_bytes) / 2).max(HISTORY_BYTES_MIN.get())
    }

    /// Logs the limits, and warns if they do not fit together.
    pub fn log(&self, config: &Config) {
        let Shares { memory_bytes, quota_bytes, client_bytes, .. } = *self;
        debug!(memory_bytes, quota_bytes, client_memory_bytes = client_bytes, "memory limits");
        if let Some(wanted_bytes) = config.quota_bytes
            && wanted_bytes > quota_bytes
        {
            let [wanted, quota, memory] = [wanted_bytes, quota_bytes, memory_bytes].map(format_bytes);
            warn!(
                "--quota-bytes is {wanted}, but the quota is {quota}, because {memory} of memory cannot hold more; \
                 add memory or lower --quota-bytes"
            );
        }
        if memory_bytes < MEMORY_BYTES_MIN {
            warn!("this member may run out of memory when the store fills up; give it more memory");
        }
        let cap_bytes = self.history_cap_bytes();
        if self.history_bytes > cap_bytes {
            warn!(
                cap_bytes,
                "this member has too little memory for --history-bytes, so the cluster keeps less history; give it \
                 more memory"
            );
        }
    }
}

/// Returns the largest quota, which is also the default: a third of the memory above `FIXED_BYTES`.
///
/// The memory of a store can double: with tiny values if a client deletes all keys at once, and
/// with any values if clients overwrite them during a backup. The last third is for the history and
/// the log. `scripts/test overload --sizing` measures the margin that a deletion leaves.
pub fn safe_quota_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes.max(MEMORY_BYTES_MIN) - FIXED_BYTES) / 3
}
