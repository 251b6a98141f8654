//! The flags for scheduled backups.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use raftkv_backup::{BackupPolicy, Location, MountPoint, Recipients, Schedule, VerifyInterval};
use raftkv_store::settings::MemberSettings;

use crate::kind::Declare;
use crate::ranges;
use crate::values::{boolean, duration, value};

/// Where and how often the leader takes backups. Without `backup_to`, it takes none.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Backups")]
pub struct BackupFlags {
    /// Back up continuously, to a directory or to s3://BUCKET/PREFIX [default: none]
    ///
    /// The leader takes full backups, and uploads each change within 10 s. So all members need the
    /// same backup flags, and a directory must be on a file system that they share. S3 settings
    /// come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
    // `schedule` checks the value. An error from clap would quote the value, including any
    // credentials.
    #[arg(long, protective(), value_name = "URL")]
    pub backup_to: Option<String>,

    /// Time between full backups
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration(ranges::BACKUP_INTERVAL))]
    pub backup_interval: Duration,

    /// How long to keep backups for point-in-time restores
    ///
    /// If the voters have different values, the longest applies.
    #[arg(long, protective(), value_name = "TIME", default_value = "7d")]
    #[arg(value_parser = duration(ranges::BACKUP_RETENTION))]
    pub backup_retention: Duration,

    /// How often the leader rereads all backup files to detect corruption, or 0 for never [default:
    /// --backup-retention]
    ///
    /// This needs no private key. On S3, it downloads each file once per interval. Even with 0, the
    /// leader checks that the files exist and have the right size.
    #[arg(long, value_name = "TIME", value_parser = duration(ranges::BACKUP_VERIFY_INTERVAL))]
    pub backup_verify_interval: Option<Duration>,

    /// Encrypt backups for these public keys from `age-keygen` [default: none]
    ///
    /// Each of their private keys can decrypt the backups. Keep those away from the members.
    // `schedule` checks the value, too. It may be a private key.
    #[arg(long, protective(), value_name = "KEY,KEY", value_parser = value(|text| Ok(text.to_owned())))]
    #[arg(additive(|_| true))]
    pub backup_recipients: Option<String>,

    /// Turn off backup encryption in a cluster that has used it
    ///
    /// Replace --backup-recipients with this flag on all voters. Until then, a leader without
    /// --backup-recipients writes no backups.
    #[arg(long, switch())]
    pub backup_allow_plaintext: bool,
}

impl BackupFlags {
    /// Returns the schedule, or `None` without `--backup-to`. The error says what to change.
    pub fn schedule(&self) -> Result<Option<Schedule>, String> {
        let recipients = self.recipients()?;
        let Some(url) = &self.backup_to else { return Ok(None) };
        if boolean(url).is_ok() && !Path::new(url).is_dir() {
            return Err(format!("--backup-to takes a directory or a URL, not {url}; to disable backups, remove it"));
        }
        let location = Location::parse(url.as_ref()).map_err(|why| format!("--backup-to: {why}"))?;
        if self.backup_interval.subsec_nanos() != 0 {
            return Err(format!("--backup-interval {:?}: use whole seconds", self.backup_interval));
        }
        let verify_interval = match self.backup_verify_interval {
            None => VerifyInterval::Retention,
            Some(Duration::ZERO) => VerifyInterval::Never,
            Some(interval) => VerifyInterval::Every(interval),
        };
        Ok(Some(Schedule {
            location,
            interval: self.backup_interval,
            recipients,
            verify_interval,
            mount_point: MountPoint::default(),
        }))
    }

    /// Returns this member's values for the flags that all voters share.
    ///
    /// # Panics
    ///
    /// Panics if [`BackupFlags::schedule`] rejects the public keys.
    pub fn shared_settings(&self) -> MemberSettings {
        let policy = BackupPolicy { retention: self.backup_retention, allows_plaintext: self.backup_allow_plaintext };
        policy.to_settings(self.backup_to.is_some(), &self.recipients().expect("the flags were checked"))
    }

    fn recipients(&self) -> Result<Recipients, String> {
        match &self.backup_recipients {
            Some(keys) => Recipients::parse(keys).map_err(|why| format!("--backup-recipients: {why}")),
            None => Ok(Recipients::default()),
        }
    }
}
