//! `raftkv restore`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use raftkv_backup::{Location, restore};
use raftkv_kv::backup::State;
use raftkv_log::{Member, PeerUrl};

use crate::cli::client::block_on;
use crate::cli::error::{CommandError, Result, succeed, warn};
use crate::cli::source::{BackupAccess, MomentArg};
use crate::config::CLUSTER_DEFAULT;

const EXAMPLES: &str = "\
The new cluster has one member and a new cluster ID. No flags need to change:
  1. Stop all members, and move their data directories aside.
  2. On one machine: raftkv restore monday.raftkv --data-dir /var/lib/raftkv
  3. Start that member with its usual flags. Once it is ready, start the others.

If a restore fails, run it again. Until it succeeds, no member starts from the directory.

To put keys back into a running cluster, use `raftkv revert` instead.

Examples:
  raftkv restore s3://backups/prod --data-dir /var/lib/raftkv
  raftkv restore s3://backups/prod --to 2026-03-06T17:00:00Z --data-dir /var/lib/raftkv";

/// What the operator does after a restore or a recovery.
pub const NEXT_STEPS: &str =
    "start this member with its usual flags. Once it is ready, start the others with empty data directories";

/// Create the data directory of a new cluster from a backup
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Restore {
    /// The directory or the s3://BUCKET/PREFIX of --backup-to, or one backup
    ///
    /// One backup is a file or s3://BUCKET/KEY from --backup-to, `raftkv backup`, or `etcdctl
    /// snapshot save` against raftkv. S3 settings come from the AWS_* variables.
    url: OsString,

    /// The data directory to create
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// A revision, an RFC 3339 time, or a duration ago such as 10m [default: the last covered
    /// moment]
    #[arg(long, value_name = "MOMENT", value_parser = MomentArg::parse)]
    to: Option<MomentArg>,

    #[command(flatten)]
    access: BackupAccess,

    #[command(flatten)]
    new_cluster: NewCluster,
}

// The options that `restore` and `recover` share.
#[derive(Debug, Args)]
pub struct NewCluster {
    /// Increase the revision by N [default: jump to the Unix time in microseconds]
    ///
    /// The new revision must exceed every revision that clients have seen. The default assumes a
    /// correct clock, and an average of less than a million revisions per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub bump_revision: Option<u64>,
}

impl Restore {
    pub fn run(self) -> Result<()> {
        let location = Location::parse(&self.url).map_err(CommandError::Usage)?;
        raftkv_log::offline::begin_restore(&self.data_dir).map_err(CommandError::failed)?;
        let source = block_on(self.access.fetch(&location, self.to.as_ref(), &self.data_dir));
        let source = source.map_err(CommandError::failed)?;
        let own = Member { id: 1, urls: vec![PeerUrl::parse(CLUSTER_DEFAULT).expect("the default is valid")] };
        let bump = self.new_cluster.bump_revision;
        let replay = |state: &mut State| source.replay(state).map(|()| warn(restore::describe_reached(state)));
        let restored = restore::restore(source.path(), replay, &self.data_dir, own, bump);
        let summary = restored.map_err(|error| CommandError::Failed(source.explain(&error)))?;
        if self.access.identity.is_some() {
            warn("the new cluster writes plaintext backups unless its members have --backup-recipients");
        }
        succeed(format_args!("{summary} restored; {NEXT_STEPS}"))
    }
}
