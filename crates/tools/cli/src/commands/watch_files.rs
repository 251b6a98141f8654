//! `raftkv watch --files`: keeps a directory equal to a prefix, and runs a command after each change.
//!
//! Three loops run side by side. The first applies the watch's events to a snapshot in memory. The
//! second writes the latest snapshot and runs the command, and so combines the changes that arrive
//! meanwhile. The third deletes replaced copies.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use raftkv_base::{Backoff, blocking, counted};
use raftkv_client::{Client, Range, Update};
use raftkv_config::values::duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::{CommandError, Result};
use crate::client::next_update;
use crate::error::warn;
use crate::files::mirror::{Mirror, Origin, Outcome, Snapshot, delete_copy};
use crate::files::write::Mode;
use crate::files::{self, Value};
use crate::printer::escape_line;
use crate::process_group::ProcessGroup;
use crate::security::Security;

/// The pauses before a failed copy or command is retried. A new change ends the pause.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// A command that takes longer gets a warning, because it holds back all changes.
const COMMAND_SLOW: Duration = Duration::from_secs(10);

/// A replaced copy, and the time at which it is deleted.
type Expiry = (PathBuf, Instant);

#[derive(Debug, Args)]
#[command(next_help_heading = "Files")]
pub struct WatchFiles {
    /// Keep this directory equal to the prefix. It becomes a symbolic link to a complete copy
    #[arg(long, id = "files", value_name = "DIR", conflicts_with_all = ["revision", "initial"])]
    pub files: Option<PathBuf>,

    #[command(flatten)]
    mode: Mode,

    /// How long a replaced copy stays for the programs that still read it
    #[arg(long, value_name = "TIME", default_value = "1m", requires = "files")]
    #[arg(value_parser = duration(Duration::from_secs(1)..=Duration::from_hours(24)))]
    keep_replaced: Duration,
}

impl WatchFiles {
    /// Updates `directory` until the cluster rejects the watch. `running` holds the user's command
    /// while it runs.
    pub async fn run(
        &self,
        directory: &Path,
        source: KeySource<'_>,
        command: &[OsString],
        running: &mut Option<ProcessGroup>,
    ) -> Result<()> {
        let prefix = files::prefix(std::slice::from_ref(&source.range))?;
        let unusable = |error| CommandError::File(format!("cannot use {}: {error}", directory.display()));
        let mirror = Mirror::open(directory, self.mode).map_err(unusable)?;

        // The queue has one entry for each replaced copy on the disk, so `keep_replaced` bounds it.
        let (expiries, queued) = mpsc::unbounded_channel();
        let (replaced, age) = mirror.replaced_copies().map_err(unusable)?;
        for copy in replaced {
            expiries.send((copy, Instant::now() + self.keep_replaced.saturating_sub(age))).expect("the queue is open");
        }

        let (snapshots, latest) = watch::channel(Snapshot::default());
        let updater = Updater { directory, keep_replaced: self.keep_replaced, expiries, command, running };
        tokio::select! {
            failed = source.follow(prefix, snapshots) => failed,
            never = updater.run(mirror, latest) => match never {},
            never = delete_expired(queued) => match never {},
        }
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
            snapshots.send_modify(|snapshot| apply(snapshot, Origin { cluster_id, prefix: prefix.to_vec() }, update));
        }
    }
}

fn apply(snapshot: &mut Snapshot, origin: Origin, update: Update) {
    for event in update.events {
        let Some(name) = event.key.strip_prefix(&origin.prefix[..]) else { continue };
        if let Some(put) = event.put {
            let value = Value { bytes: put.value.into(), create_revision: put.create_revision };
            snapshot.keys.insert(name.to_vec(), value);
        } else {
            snapshot.keys.remove(name);
        }
    }
    snapshot.origin = origin;
    snapshot.revision = update.revision;
}

/// Writes the copies and runs the command in turn, so the directory is stable while the command runs.
struct Updater<'a> {
    directory: &'a Path,
    keep_replaced: Duration,
    expiries: mpsc::UnboundedSender<Expiry>,
    command: &'a [OsString],
    running: &'a mut Option<ProcessGroup>,
}

impl Updater<'_> {
    async fn run(mut self, mut mirror: Mirror, mut latest: watch::Receiver<Snapshot>) -> Infallible {
        let directory = self.directory.display();
        let mut backoff = RETRY;
        let mut retry_delay = None;
        // The revision of a copy for which the command has not succeeded yet.
        let mut unannounced = None;
        loop {
            let changed = timeout(retry_delay.unwrap_or(Duration::MAX), latest.changed()).await;
            changed.unwrap_or(Ok(())).expect("the sender lives as long as this loop");
            let snapshot = latest.borrow_and_update().clone();
            let (revision, origin) = (snapshot.revision, snapshot.origin.clone());
            let outcome;
            (outcome, mirror) = blocking::run(move || (mirror.update(&snapshot), mirror)).await;

            let mut failure = None;
            match outcome {
                Ok(Outcome::Unchanged) => {}
                Ok(Outcome::EmptyOtherOrigin) => warn(format_args!(
                    "warning: keeping the files in {directory}, because they are from another cluster or prefix, and \
                     cluster {} has no files under \"{}\"; check --endpoints and the prefix",
                    origin.cluster_id,
                    escape_line(&origin.prefix)
                )),
                Ok(Outcome::Published { files, replaced }) => {
                    warn(format_args!("{directory} has {} of revision {revision}", counted(files, "file")));
                    if files == 0 {
                        let prefix = escape_line(&origin.prefix);
                        warn(format_args!("warning: the cluster has no files under \"{prefix}\"; check the prefix"));
                    }
                    if let Some(copy) = replaced {
                        self.expiries.send((copy, Instant::now() + self.keep_replaced)).expect("the queue is open");
                    }
                    unannounced = Some(revision);
                    backoff.reset();
                }
                Err(error) => failure = Some(format!("cannot update {directory} to revision {revision}: {error}")),
            }
            if let (None, Some(revision), [program, arguments @ ..]) = (&failure, unannounced, self.command) {
                failure = self.run_command(program, arguments, revision).await.err();
                unannounced = failure.is_some().then_some(revision);
            }
            retry_delay = failure.map(|why| {
                let delay = backoff.next_delay();
                warn(format_args!("{why}; retrying in {delay:?}"));
                delay
            });
        }
    }

    /// Runs the user's command, and waits for it.
    async fn run_command(&mut self, program: &OsStr, arguments: &[OsString], revision: u64) -> Result<(), String> {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).env("RAFTKV_EVENT_REVISION", revision.to_string());
        let (program, directory) = (program.display(), self.directory.display());
        let failed = |error| format!("cannot run {program}: {error}");
        let (group, _child) = ProcessGroup::spawn(command).map_err(failed)?;

        let mut exit = pin!(group.wait_and_release(self.running));
        let code = match timeout(COMMAND_SLOW, &mut exit).await {
            Ok(code) => code,
            Err(_elapsed) => {
                warn(format_args!(
                    "warning: {program} is still running, and {directory} gets no changes until it exits"
                ));
                exit.await
            }
        };
        match code.map_err(failed)? {
            0 => Ok(()),
            code => Err(format!("{program} has failed for revision {revision} (exit code {code})")),
        }
    }
}

async fn delete_expired(mut expiries: mpsc::UnboundedReceiver<Expiry>) -> Infallible {
    loop {
        let (copy, deadline) = expiries.recv().await.expect("the sender lives as long as this loop");
        sleep_until(deadline).await;
        blocking::run(move || {
            if let Err(error) = delete_copy(&copy) {
                warn(format_args!("warning: cannot delete the replaced copy {}: {error}", copy.display()));
            }
        })
        .await;
    }
}
