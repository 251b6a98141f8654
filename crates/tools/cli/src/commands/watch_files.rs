//! `raftkv watch --files`: keeps a directory equal to a prefix, and runs a command after each change.
//!
//! Two loops run side by side. The first applies the watch's events to a snapshot in memory. The
//! second hands the latest snapshot to the [`Updater`], and so combines the changes that arrive
//! meanwhile.

mod updater;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use raftkv_base::message::quote;
use raftkv_base::{Backoff, counted};
use raftkv_client::{Client, Error, Range, Update};
use raftkv_process::ProcessGroup;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::updater::{Failure, Updater};
use super::files_output::ModeFlag;
use super::{CommandError, Result};
use crate::client::next_update;
use crate::error::{warn, without_outcome};
use crate::files::mirror::{Mirror, Origin, Snapshot};
use crate::files::{self, Value};
use crate::security::Security;

/// The pauses before a failed update or command is retried. A new change ends the pause.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// How often `--once` looks whether another watcher has finished its update.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
        let mut updater = Updater::new(mirror, directory, self.check.as_deref(), command, running);
        if self.once {
            return update_once(&mut updater, directory, source.read(prefix).await).await;
        }
        let (snapshots, latest) = watch::channel(Snapshot::default());
        tokio::select! {
            failed = source.follow(prefix, snapshots) => failed,
            error = keep_updating(&mut updater, directory, latest) => Err(error),
        }
    }

    /// Locks the directory. With `--once`, waits up to `patience` for another watcher to make it whole.
    async fn open(&self, directory: &Path, patience: Duration) -> Result<Mirror> {
        let deadline = Instant::now() + patience;
        loop {
            match Mirror::open(directory, self.mode.mode) {
                Ok(mirror) => return Ok(mirror),
                Err(files::Error::Busy { is_whole: true }) if self.once => {
                    return Err(stale(directory, "another `raftkv watch` is using it"));
                }
                Err(files::Error::Busy { .. }) if self.once && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(unusable(directory, &error)),
            }
        }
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

/// Handles each new snapshot, and retries what has failed. Returns only if the directory is unusable.
async fn keep_updating(
    updater: &mut Updater<'_>,
    directory: &Path,
    mut latest: watch::Receiver<Snapshot>,
) -> CommandError {
    let mut backoff = RETRY;
    let mut retry_delay = None;
    let mut is_update_due = false;
    loop {
        if let Ok(changed) = timeout(retry_delay.unwrap_or(Duration::MAX), latest.changed()).await {
            changed.expect("the sender lives as long as this loop");
            is_update_due = true;
            backoff.reset();
        }
        let mut failure = None;
        if is_update_due {
            let snapshot = latest.borrow_and_update().clone();
            match updater.update(snapshot).await {
                Ok(_) => {}
                Err(Failure::Refused(error)) => return unusable(directory, &error),
                Err(Failure::Rejected(why)) => warn(format_args!("warning: {why}")),
                Err(Failure::Temporary(why)) => failure = Some(why),
            }
            is_update_due = failure.is_some();
        }
        if failure.is_none() {
            failure = updater.run_command().await.err();
        }
        retry_delay = failure.map(|why| {
            let delay = backoff.next_delay();
            warn(format_args!("{why}; retrying in {delay:?}"));
            delay
        });
    }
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

/// Returns `false` if the update only lists the known keys again, as after a lost connection. That is
/// no push, and must not bring rejected files back.
fn apply(snapshot: &mut Snapshot, origin: Origin, update: Update) -> bool {
    let mut is_new = !update.is_reset || snapshot.origin != origin;
    for event in update.events {
        let Some(name) = event.key.strip_prefix(&origin.prefix[..]) else { continue };
        let value = event.put.map(|put| Value { bytes: put.value.into(), create_revision: put.create_revision });
        is_new |= snapshot.keys.get(name) != value.as_ref();
        match value {
            Some(value) => snapshot.keys.insert(name.to_vec(), value),
            None => snapshot.keys.remove(name),
        };
    }
    snapshot.origin = origin;
    snapshot.revision = update.revision;
    is_new
}
