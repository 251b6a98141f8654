//! Keeps an operator who follows an error's advice from ending up with an empty store.
//!
//! That advice comes from the replicated log's library, which knows neither that the default data
//! directory depends on the flags, nor that `raftkv etcd` keeps its store in a subdirectory.

use std::path::{Path, PathBuf};

use raftkv_backup::inspect::advice_without_quorum;
use raftkv_base::message::quote;
use raftkv_config::{Config, DEFAULT_DIR, Join};
use raftkv_data_dir::etcd_directory::MEMBER;
use raftkv_data_dir::member_directory::{find_store, nested_store};
use raftkv_log::{Mark, Marked, NodeStopped, Remedy, StartError, WalError};
use tracing::warn;

use super::error::Error;

/// How a member has chosen its data directory.
pub(super) struct DirectoryChoice {
    pub data_dir: PathBuf,
    is_default: bool,
    is_drop_in: bool,
}

impl DirectoryChoice {
    /// Chooses the directory. Warns if a single member would start with an empty store, although
    /// the usual default directory holds the data of an earlier start.
    pub fn new(config: &Config) -> Self {
        let data_dir = config.data_dir();
        let is_default = config.data_dir.is_none();
        let is_single = config.cluster.len() == 1 && config.join == Join::No;
        if is_default && is_single && !has_store(&data_dir) && has_store(Path::new(DEFAULT_DIR)) {
            warn!(
                "this member starts with an empty store in {}, although {DEFAULT_DIR} has data. To serve that data \
                 instead, restart it with `--data-dir {DEFAULT_DIR}`, and with --advertise-peer instead of --cluster",
                data_dir.display()
            );
        }
        DirectoryChoice { data_dir, is_default, is_drop_in: config.etcd.drop_in.is_some() }
    }

    /// Adds advice about the data directory to an error, if the error needs it.
    pub fn explain(&self, mut error: Error) -> Error {
        // Only the files themselves show whether a disaster recovery would help.
        if is_corruption(&error)
            && let Ok(store) = find_store(&self.data_dir)
        {
            error = Error::Directory { source: Box::new(error), advice: advice_without_quorum(&store).to_owned() };
        }

        let dir = quote(&self.data_dir);
        let member = self.data_dir.join(MEMBER);
        let advice = if self.is_default && advises_other_flags(&error) && has_store(&self.data_dir) {
            format!("The default directory depends on the flags. To keep this member's data, add `--data-dir {dir}`")
        } else if self.is_drop_in && matches!(error, Error::Start(StartError::Bind { .. })) {
            "With etcd's flags, change --listen-peer-urls and --initial-advertise-peer-urls".to_owned()
        } else if !self.is_drop_in || error.remedy() != Some(Remedy::MoveAside) {
            return error;
        } else if member.is_file() {
            format!("With etcd's flags, leave {} in place, or the member may start an empty cluster", member.display())
        } else {
            let store = nested_store(&self.data_dir);
            format!("With etcd's flags, move only {}, or the member may start an empty cluster", store.display())
        };
        Error::Directory { source: Box::new(error), advice }
    }
}

fn has_store(dir: &Path) -> bool {
    matches!(raftkv_log::owner(dir), Ok(Some(_)))
}

/// Returns whether corrupt files keep the member from starting.
fn is_corruption(error: &Error) -> bool {
    match error {
        Error::Start(StartError::Wal(WalError::Marked(Marked { mark, .. }))) => *mark == Mark::Corrupt,
        Error::Start(StartError::Wal(error) | StartError::Replay(NodeStopped::Wal(error))) => {
            error.mark() == Some(Mark::Corrupt)
        }
        _ => false,
    }
}

/// Returns whether the error recommends a flag on which the default directory depends.
fn advises_other_flags(error: &Error) -> bool {
    matches!(
        error,
        Error::Start(
            StartError::NotTheOwner { .. }
                | StartError::AnotherCluster { .. }
                | StartError::NotListed { .. }
                | StartError::Bind { .. }
                | StartError::AmbiguousEntry
                | StartError::OtherMachine { .. }
                | StartError::OwnUrls(_)
        )
    )
}
