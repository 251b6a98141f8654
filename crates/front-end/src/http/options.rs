//! What the client port needs besides the [`Api`](crate::Api) that all front ends share.

use super::origin::OriginPolicy;

/// The options of the client port.
pub struct Options {
    /// The web pages that may send requests.
    pub origins: OriginPolicy,
    /// Returns the field `backup` of `/status`, which is `null` without scheduled backups.
    pub backup_status: Box<dyn Fn() -> serde_json::Value + Send + Sync>,
    /// Returns whether scheduled backups work, and so could bring deleted keys back.
    pub has_backups: Box<dyn Fn() -> bool + Send + Sync>,
}
