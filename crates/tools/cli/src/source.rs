//! The flags of the commands that read keys from the history, from backups or from a file.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use raftkv_backup::ClusterTimeline;
use raftkv_config::kind::Declare;
use raftkv_copy::source::{BackupAccess, Source};

use crate::observer::STDERR;

// The flags of the commands that read either the cluster or backups.
#[derive(Debug, Args)]
#[command(next_help_heading = "Backups")]
pub struct SourceArgs {
    /// Read from backups or a data directory instead of the cluster's history
    ///
    /// Pass a backup directory, s3://BUCKET/PREFIX, or one file: a backup, an etcd snapshot, or the
    /// output of `raftkv export`. A stopped member's data directory yields all writes in its log,
    /// committed or not, and stays unchanged.
    #[arg(long, value_name = "URL")]
    pub from: Option<OsString>,

    #[command(flatten)]
    access: BackupArgs,
}

impl SourceArgs {
    /// Returns the source. Call it only once, like [`BackupArgs::open`].
    pub fn open(&self) -> Source {
        Source { from: self.from.clone(), access: self.access.open() }
    }
}

// The flags of the commands that read backups.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Decrypt backups with the private keys in this file from `age-keygen`
    #[arg(long, protective(), value_name = "FILE", env = "RAFTKV_IDENTITY")]
    pub identity: Option<PathBuf>,

    /// Accept files that are not encrypted, although --identity is set
    #[arg(long)]
    allow_plaintext: bool,

    /// The backup timeline to read, from the first column of `raftkv list-backups`
    ///
    /// Each new, restored, cloned or rolled-back cluster starts its own timeline. If the backups
    /// have several, this flag is required, except that `revert` and `undo` default to the running
    /// cluster's. A cluster ID is enough if that cluster has only one timeline.
    #[arg(long, value_name = "TIMELINE")]
    timeline: Option<ClusterTimeline>,
}

impl BackupArgs {
    /// Returns the access to the backups. Call it only once, because `--identity` may be a pipe.
    pub fn open(&self) -> BackupAccess {
        BackupAccess::new(self.identity.clone(), self.allow_plaintext, self.timeline, STDERR)
    }
}

// The flag of the commands that write the keys of a source.
#[derive(Debug, Args)]
pub struct Completeness {
    /// Accept JSON lines that are not a complete export, such as a filtered one. No keys are
    /// deleted in that case
    #[arg(long)]
    pub allow_incomplete: bool,
}
