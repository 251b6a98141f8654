//! `raftkv watch --files`: keeps a directory equal to a prefix, and runs a command after each change.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use raftkv_base::counted;
use raftkv_base::message::quote;
use raftkv_client::{Client, Error, Range};
use raftkv_copy::files;
use raftkv_copy::files::mirror::{Mirror, Origin, Snapshot};
use raftkv_copy::files::updater::{Failure, Updater};
use raftkv_copy::files::watcher::{self, apply};
use raftkv_process::ProcessGroup;
use tokio::sync::watch;
use tokio::time::sleep;

use super::mode_flag::ModeFlag;
use super::{CommandError, Result};
use crate::client::next_update;
use crate::error::without_outcome;
use crate::observer::STDERR;
use crate::security::Security;

#[derive(Debug, Args)]
#[command(next_help_heading = "Files")]
pub struct WatchFiles {
    /// Keep the files in this directory equal to the prefix
    #[arg(long, id = "files", value_name = "DIR", conflicts_with_all = ["revision", "initial"])]
    pub files: Option<PathBuf>,

    #[command(flatten)]
    mode: ModeFlag,

    /// Run this shell command on the new files. If it fails, the previous files return
    #[arg(long, value_name = "COMMAND", requires = "files", value_parser = parse_check)]
    check: Option<String>,

    /// Update DIR once, and exit with 0 if it is current, or with 6 if it is whole but may be stale
    #[arg(long, requires = "files")]
    once: bool,
}

/// Rejects an empty check, such as an unset variable, because it would pass every push.
fn parse_check(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() { Err("give a shell command, such as 'nginx -t'") } else { Ok(text.to_owned()) }
}

impl WatchFiles {
    /// Updates `directory` once, or until the cluster rejects the watch. `running` holds the check or
    /// the command while it runs.
    pub async fn run(
        &self,
        directory: &Path,
        source: KeySource<'_>,
        command: &[OsString],
        running: &mut Option<ProcessGroup>,
    ) -> Result<()> {
        let prefix = files::prefix(std::slice::from_ref(&source.range))?;
        let mirror = self.open(directory, source.client.current_timeout()).await?;
        let mut updater = Updater::new(mirror, directory, self.check.as_deref(), command, running, STDERR);
        if self.once {
            return update_once(&mut updater, directory, source.read(prefix).await).await;
        }
        let (snapshots, latest) = watch::channel(Snapshot::default());
        tokio::select! {
            failed = source.follow(prefix, snapshots) => failed,
            error = watcher::keep_updating(&mut updater, latest) => Err(unusable(directory, &error)),
        }
    }

    /// Locks the directory. With `--once`, waits up to `timeout` for another watcher to make it whole.
    async fn open(&self, directory: &Path, timeout: Duration) -> Result<Mirror> {
        let patience = if self.once { timeout } else { Duration::ZERO };
        watcher::open(directory, self.mode.mode, patience).await.map_err(|error| match error {
            files::Error::Busy { is_whole: true } if self.once => {
                stale(directory, "another `raftkv watch` is using it")
            }
            error => unusable(directory, &error),
        })
    }
}

fn unusable(directory: &Path, error: &files::Error) -> CommandError {
    let mut message = format!("cannot use {}: {error}", directory.display());
    if let (files::Error::OtherContent(_), Some(name)) = (error, directory.file_name()) {
        let mut aside = name.to_owned();
        aside.push(".old");
        message += &format!(
            ". If the keys should replace all of this directory, as after a watcher of 0.8, move it aside and start \
             again:\n  mv {} {}",
            quote(directory.with_file_name(name)),
            quote(directory.with_file_name(aside))
        );
    }
    CommandError::File(message)
}

fn stale(directory: &Path, why: &str) -> CommandError {
    CommandError::Stale(format!("{} is whole, but may be stale: {why}", directory.display()))
}

async fn update_once(updater: &mut Updater<'_>, directory: &Path, snapshot: Result<Snapshot>) -> Result<()> {
    let error = match snapshot {
        Err(error) => error,
        Ok(snapshot) => match updater.update(snapshot).await {
            Ok(counts) => {
                updater.run_command().await.map_err(CommandError::Failed)?;
                return match counts.skipped {
                    0 => Ok(()),
                    keys => Err(stale(directory, &format!("it lacks {}", counted(keys, "key")))),
                };
            }
            Err(Failure::Refused(error)) => return Err(unusable(directory, &error)),
            Err(Failure::Rejected(why)) => CommandError::Failed(why),
            Err(Failure::Temporary(why)) => CommandError::File(why),
        },
    };
    let is_whole = updater.is_whole().await.map_err(|error| unusable(directory, &error.into()))?;
    Err(if is_whole { stale(directory, &without_outcome(&error)) } else { error })
}

/// The keys to watch.
pub struct KeySource<'a> {
    pub client: &'a Client,
    pub security: Option<&'a Security>,
    pub range: Range,
}

impl KeySource<'_> {
    /// Keeps a snapshot up to date, revision by revision.
    async fn follow(&self, prefix: &[u8], snapshots: watch::Sender<Snapshot>) -> Result<()> {
        let mut watch = self.client.watch_relisting(self.range.clone()).await?;
        loop {
            let update = next_update(&mut watch, self.client, self.security).await?;
            let cluster_id = watch.cluster_id().unwrap_or_default().to_owned();
            snapshots
                .send_if_modified(|snapshot| apply(snapshot, Origin { cluster_id, prefix: prefix.to_vec() }, update));
        }
    }

    /// Returns the current keys, or an error after the client's timeout.
    async fn read(&self, prefix: &[u8]) -> Result<Snapshot> {
        // A watch retries forever. An ordinary read says why the cluster is unavailable.
        self.client.list(&self.range, true, None, 1, None).await?;
        let (snapshots, mut latest) = watch::channel(Snapshot::default());
        let limit = self.client.current_timeout();
        tokio::select! {
            failed = self.follow(prefix, snapshots) => failed?,
            () = sleep(limit) => Err(Error::NotApplied(format!("the keys have not arrived in {limit:?}").into()))?,
            changed = latest.changed() => changed.expect("the sender lives as long as the watch"),
        }
        Ok(latest.borrow().clone())
    }
}
