//! `raftkv delete-backups`.

use std::ffi::OsString;
use std::slice;

use bytesize::ByteSize;
use clap::Args;
use raftkv_backup::{ClusterTimeline, Deleted, Location, Target, delete_timeline, timelines};
use raftkv_base::counted;

use crate::client::block_on;
use crate::confirm::Confirmation;
use crate::error::{CommandError, Result, succeed, warn, warn_in_lines};

const EXAMPLES: &str = "\
A timeline is the series of backups from one cluster. This command asks for confirmation, and then deletes all its
scheduled and manual backups, except for files that another timeline needs. If it fails, run it again.

It refuses to delete the timeline of a running cluster. It cannot detect a cluster that has no leader or cannot reach
the backups, so first check that `raftkv status -o plain` shows a different timeline.

Examples:
  raftkv list-backups s3://backups/prod
  raftkv delete-backups s3://backups/prod --timeline 5f0c2a9be1d34c77-00000000";

/// Delete the backups of a former cluster, a clone or a rollback
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DeleteBackups {
    /// A directory or s3://BUCKET/PREFIX
    url: OsString,

    /// The backup timeline to delete, from the first column of `raftkv list-backups`
    #[arg(long, value_name = "TIMELINE")]
    timeline: ClusterTimeline,

    #[command(flatten)]
    confirmation: Confirmation,
}

impl DeleteBackups {
    pub fn run(self) -> Result<()> {
        let location = Location::parse(&self.url).map_err(CommandError::Usage)?;
        block_on(self.delete(&location))
    }

    async fn delete(&self, location: &Location) -> Result<()> {
        let target = Target::open_for_command(location, warn).await?;
        let timeline = timelines::choose(&target, Some(self.timeline)).await?;
        warn_in_lines(format_args!(
            "this deletes all scheduled and manual backups of:{}\n",
            timelines::describe(slice::from_ref(&timeline))
        ));
        if timelines::find(&target, None).await?.len() == 1 {
            warn(format_args!("warning: {location} has no other backups"));
        }
        self.confirmation.ask("the deletion")?;

        let Deleted { files, size_bytes, shared_files } =
            delete_timeline(&timeline, warn).await.map_err(CommandError::failed)?;
        if shared_files > 0 {
            warn(format_args!("kept {} that another timeline needs", counted(shared_files, "file")));
        }
        succeed(format_args!("deleted {}, {}", counted(files, "file"), ByteSize(size_bytes)))
    }
}
