//! Updates the directory, and runs the check and the command in turn, so that the directory is stable
//! while they run.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftkv_base::message::escape_line;
use raftkv_base::{blocking, counted};
use raftkv_process::ProcessGroup;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Error;
use super::mirror::{Counts, Mirror, Outcome, Snapshot};
use crate::observer::Observer;

/// A check or a command that takes longer gets a warning, because it holds back all changes.
const COMMAND_SLOW: Duration = Duration::from_secs(10);

/// Why the directory does not have a snapshot.
pub enum Failure {
    /// The directory is not one that a watcher may use.
    Refused(Error),
    /// Only another snapshot can help.
    Rejected(String),
    /// A retry can help.
    Temporary(String),
}

/// What the check and the command learn about an update.
#[derive(Clone, Copy)]
struct Event {
    revision: u64,
    skipped_keys: usize,
}

pub struct Updater<'a> {
    /// Shared with the thread that writes, so that a drop can wait for that thread.
    mirror: Arc<Mutex<Mirror>>,
    stop: CancellationToken,
    directory: &'a Path,
    check: Option<&'a str>,
    command: &'a [OsString],
    running: &'a mut Option<ProcessGroup>,
    pub(super) observer: Observer,
    /// Whether the latest snapshot has passed the check. If not, the next one is checked and announced
    /// even if it changes no file.
    is_accepted: bool,
    /// The update for which the command has not succeeded yet.
    unannounced: Option<Event>,
}

impl<'a> Updater<'a> {
    pub fn new(
        mut mirror: Mirror,
        directory: &'a Path,
        check: Option<&'a str>,
        command: &'a [OsString],
        running: &'a mut Option<ProcessGroup>,
        observer: Observer,
    ) -> Self {
        mirror.report_notices(observer);
        let (mirror, stop) = (Arc::new(Mutex::new(mirror)), CancellationToken::new());
        Updater { mirror, stop, directory, check, command, running, observer, is_accepted: false, unannounced: None }
    }

    pub async fn is_whole(&self) -> io::Result<bool> {
        self.with_mirror(|mirror| mirror.is_whole()).await
    }

    /// Gives the directory the files of a snapshot, and keeps them if they pass the check.
    pub async fn update(&mut self, snapshot: Snapshot) -> Result<Counts, Failure> {
        let (directory, revision, stop) = (self.directory.display(), snapshot.revision, self.stop.clone());
        let (cluster_id, prefix) = (snapshot.origin.cluster_id.clone(), escape_line(&snapshot.origin.prefix));
        let failed =
            |why: String| Failure::Temporary(format!("cannot update {directory} to revision {revision}: {why}"));
        let counts = match self.with_mirror(move |mirror| mirror.apply(&snapshot, &stop)).await {
            Ok(Outcome::Applied { has_changed: false, counts }) if self.is_accepted => return Ok(counts),
            Ok(Outcome::Applied { counts, .. }) => counts,
            Ok(Outcome::EmptyOtherOrigin) => {
                return Err(Failure::Rejected(format!(
                    "keeping the files in {directory}, because they are from another cluster or prefix, and cluster \
                     {cluster_id} has no files under \"{prefix}\"; check --endpoints and the prefix"
                )));
            }
            Err(error @ Error::OtherContent(_)) => return Err(Failure::Refused(error)),
            Err(error) => {
                self.is_accepted = false;
                return Err(failed(error.to_string()));
            }
        };

        let event = Event { revision, skipped_keys: counts.skipped };
        let kept = match self.run_check(event).await {
            Ok(0) => self.with_mirror(Mirror::commit).await.map_err(|error| failed(error.to_string())),
            Ok(code) => Err(Failure::Rejected(format!(
                "the check has rejected revision {revision} (exit code {code}); {directory} keeps its previous files"
            ))),
            Err(why) => Err(failed(why)),
        };
        self.is_accepted = kept.is_ok();
        if let Err(failure) = kept {
            let restored = self.with_mirror(Mirror::roll_back).await;
            restored.map_err(|error| failed(format!("cannot restore the previous files: {error}")))?;
            return Err(failure);
        }
        self.observer.warn(format_args!("{directory} has {} of revision {revision}", counted(counts.files, "file")));
        if counts.files == 0 {
            self.observer.warn(format_args!("warning: the cluster has no files under \"{prefix}\"; check the prefix"));
        }
        self.unannounced = Some(event);
        Ok(counts)
    }

    /// Runs the user's command, unless it has succeeded since the last change.
    pub async fn run_command(&mut self) -> Result<(), String> {
        let (Some(event), [program, arguments @ ..]) = (self.unannounced, self.command) else { return Ok(()) };
        let mut command = Command::new(program);
        command.args(arguments);
        let program = program.display().to_string();
        match self.run(command, &program, event).await? {
            0 => self.unannounced = None,
            code => return Err(format!("{program} has failed for revision {} (exit code {code})", event.revision)),
        }
        Ok(())
    }

    async fn run_check(&mut self, event: Event) -> Result<u8, String> {
        let Some(check) = self.check else { return Ok(0) };
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", check]);
        self.run(shell, "the check", event).await
    }

    /// Runs a program, and returns its exit code.
    async fn run(&mut self, mut command: Command, name: &str, event: Event) -> Result<u8, String> {
        command.stdin(Stdio::null()).env("RAFTKV_EVENT_REVISION", event.revision.to_string());
        command.env("RAFTKV_SKIPPED_KEYS", event.skipped_keys.to_string());
        let failed = |error| format!("cannot run {name}: {error}");
        let (group, _child) = ProcessGroup::spawn(command).map_err(failed)?;

        let mut exit = pin!(group.wait_and_release(self.running, self.observer.on_message));
        if let Ok(code) = timeout(COMMAND_SLOW, &mut exit).await {
            return code.map_err(failed);
        }
        let directory = self.directory.display();
        self.observer
            .warn(format_args!("warning: {name} is still running, and {directory} gets no changes until it exits"));
        exit.await.map_err(failed)
    }

    async fn with_mirror<T: Send + 'static>(&self, work: impl FnOnce(&mut Mirror) -> T + Send + 'static) -> T {
        let mirror = self.mirror.clone();
        let output = blocking::run(move || work(&mut lock(&mirror))).await;
        lock(&self.mirror).report_notices(self.observer);
        output
    }
}

impl Drop for Updater<'_> {
    /// Takes back an unchecked update, because the next start may be far off.
    fn drop(&mut self) {
        self.stop.cancel();
        if let Err(error) = lock(&self.mirror).roll_back() {
            self.observer
                .warn(format_args!("cannot restore the previous files in {}: {error}", self.directory.display()));
        }
    }
}

fn lock(mirror: &Mutex<Mirror>) -> MutexGuard<'_, Mirror> {
    // A rollback depends only on the disk, so it also works after a panic.
    mirror.lock().unwrap_or_else(PoisonError::into_inner)
}
