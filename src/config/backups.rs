//! The flags for scheduled backups.

use std::time::Duration;

use clap::Args;

use super::values::{duration, number, value};
use crate::backup::{Location, Schedule};

const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Backups")]
pub struct BackupFlags {
    /// Take scheduled backups, to a directory or to s3://BUCKET/PREFIX [default: none]
    ///
    /// The leader takes them, so use the same backup flags on all members. S3 settings come from
    /// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
    // `schedule` checks the value. An error from clap would quote the value, including any
    // credentials.
    #[arg(long, value_name = "URL", value_parser = value(|text| Ok(text.to_owned())))]
    backup_to: Option<String>,

    /// Time between scheduled backups
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration(INTERVAL_MIN..=INTERVAL_MAX))]
    backup_interval: Duration,

    /// Number of scheduled backups to keep
    #[arg(long, value_name = "BACKUPS", default_value = "48", value_parser = number(1..=100_000_usize))]
    backup_keep: usize,
}

impl BackupFlags {
    /// Returns the schedule, or `None` without `--backup-to`. The error says what to change.
    pub fn schedule(&self) -> Result<Option<Schedule>, String> {
        let Some(url) = &self.backup_to else { return Ok(None) };
        let location = Location::parse(url.as_ref()).map_err(|why| format!("--backup-to: {why}"))?;
        if self.backup_interval.subsec_nanos() != 0 {
            return Err(format!("--backup-interval {:?}: use whole seconds", self.backup_interval));
        }
        Ok(Some(Schedule { location, interval: self.backup_interval, keep: self.backup_keep }))
    }
}
