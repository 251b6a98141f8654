//! The failures of a copy.

use std::fmt::Display;
use std::io;

use raftkv_client::Error;

pub type Result<T, E = CopyError> = std::result::Result<T, E>;

/// Why keys were not copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error(transparent)]
    Client(#[from] Error),
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// A check has refused the copy, or keys still differ after it.
    #[error("{0}")]
    Failed(String),
    /// A request has failed after some of the writes were applied.
    #[error("{done} before this error: {error}. Run the command again")]
    Partial { done: String, error: Error },
    /// A file cannot be accessed. Nothing was changed in the cluster.
    #[error("{0}")]
    File(String),
    /// Backups cannot be accessed. Nothing was changed in the cluster.
    #[error(transparent)]
    Backup(Box<raftkv_backup::Error>),
    /// The caller has failed to take a result.
    #[error(transparent)]
    Output(#[from] io::Error),
}

impl CopyError {
    pub(crate) fn usage(why: impl Display) -> Self {
        CopyError::Usage(why.to_string())
    }

    pub(crate) fn failed(why: impl Display) -> Self {
        CopyError::Failed(why.to_string())
    }
}

impl From<raftkv_backup::Error> for CopyError {
    fn from(error: raftkv_backup::Error) -> Self {
        CopyError::Backup(Box::new(error))
    }
}

/// Suggests `--from` if the error says that the wanted revision or time is compacted.
pub fn suggest_backups(error: Error) -> Error {
    let Error::Compacted(why) = error else { return error };
    Error::Compacted(format!("{why}. For older revisions, add --from with the URL of the backups").into())
}
