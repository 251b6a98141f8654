//! `raftkv watch`.

use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Event};
use raftkv_process::{ProcessGroup, reap_orphans};
use rustix::process::Signal;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;
use tokio::task::spawn_blocking;

use super::signals::forwarded_signals;
use super::watch_files::{KeySource, WatchFiles};
use super::{ClientCommand, CommandError, Printer, Result};
use crate::client::next_update;
use crate::error::warn;
use crate::keys::{self, OneKey};
use crate::security::Security;

const EXAMPLES: &str = "\
COMMAND runs once for each change, in order. It gets the new value on stdin, and the variables RAFTKV_EVENT (put or
delete), RAFTKV_EVENT_KEY and RAFTKV_EVENT_REVISION. If it fails, the watch prints a warning and continues. It cannot
read from the terminal. A signal that stops the watch also goes to a running command, which is killed after 10s.

With --files, COMMAND instead runs once DIR is up to date and after each later change, and is retried if it fails. It
and the check get only RAFTKV_EVENT_REVISION, and RAFTKV_SKIPPED_KEYS with the number of keys that have no file. DIR
does not change while they run, and the changes of that time become one update.

Examples:
  raftkv watch config/db
  raftkv watch config/ --prefix --initial
  raftkv watch web/ --prefix --files /etc/web/config \\
    --check 'nginx -t' -- nginx -s reload
  raftkv watch web/ --prefix --files /etc/web/config --once
  raftkv watch config/nginx --initial -- \\
    sh -c '[ $RAFTKV_EVENT = put ] && cat > nginx.conf && nginx -s reload'";

/// How long a command may take to exit after the watch has passed on a signal.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// Print the changes of a key or a prefix, or run a command for each
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Watch {
    #[command(flatten)]
    key: OneKey,

    /// Start at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,

    /// First report each existing key as a put, and then all later changes
    ///
    /// If the watch falls behind a compaction, it starts over with a put for each current key, and
    /// a delete for each key that is gone.
    #[arg(long, conflicts_with = "revision")]
    initial: bool,

    /// Run this command instead of printing
    #[arg(last = true)]
    command: Vec<OsString>,

    #[command(flatten)]
    directory: WatchFiles,

    #[arg(skip)]
    security: Option<Security>,
}

impl ClientCommand for Watch {
    const ALLOWS_TRUNCATION: bool = true;

    fn keep_security(&mut self, security: &Security) {
        self.security = Some(security.clone());
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let mut running = None;
        if self.command.is_empty() && self.directory.files.is_none() {
            return tokio::select! {
                outcome = self.follow(client, out, &mut running) => outcome,
                () = reader_gone() => Ok(()),
            };
        }
        let mut signals = forwarded_signals().map_err(CommandError::Runtime)?;
        let signal = tokio::select! {
            biased;
            signal = signals.next() => signal,
            error = reap_orphans() => return Err(CommandError::Runtime(error)),
            outcome = self.follow(client, out, &mut running) => return outcome,
        };
        // Wait for the running command to exit. A supervisor may start the next watch at once, and
        // the commands of the two watches must not overlap.
        if let Some(group) = running {
            group.signal(Signal::from_named_raw(signal).unwrap_or(Signal::TERM));
            group.wait_empty(STOP_GRACE).await;
        }
        Err(die_by(signal))
    }
}

/// Waits until stdout is a pipe or a socket whose reader has exited, as `head -n 1` does. A write
/// would find that out only at the next change.
async fn reader_gone() {
    // A regular file cannot be polled, and has no reader to lose.
    if let Ok(stdout) = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked) {
        while let Ok(state) = stdout.ready(Interest::WRITABLE).await {
            if state.is_write_closed() {
                return;
            }
            // This makes tokio wait for the next change of the state.
            stdout.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into())).ok();
        }
    }
    pending().await
}

/// Terminates this process with a signal that it has caught.
///
/// systemd counts death by the signal as a clean stop, but a nonzero exit code as a failure.
/// Returns only on a system without a shell.
fn die_by(signal: i32) -> CommandError {
    // tokio never removes a signal handler, but exec does. So become a shell, which kills itself.
    let _no_shell = Command::new("sh").args(["-c", &format!("kill -{signal} $$")]).exec();
    CommandError::Reported(128 + signal as u8)
}

impl Watch {
    /// Handles events until an error. `running` holds the user's command while it runs.
    async fn follow(self, client: &Client, out: &mut Printer, running: &mut Option<ProcessGroup>) -> Result<()> {
        let range = self.key.range();
        if let Some(directory) = &self.directory.files {
            let source = KeySource { client, security: self.security.as_ref(), range };
            return self.directory.run(directory, source, &self.command, running).await;
        }
        let mut watch = if self.initial {
            // Start with an ordinary read, because a watch retries forever. If the cluster is
            // unavailable, a script that needs the current keys must get an error after --timeout.
            client.list(&range, true, None, 1, None).await?;
            client.watch_initial(range.clone()).await?
        } else {
            client.watch(range.clone(), self.revision).await?
        };
        keys::warn_if_prefix(client, &range).await;
        let mut is_first = true;
        loop {
            let update = next_update(&mut watch, client, self.security.as_ref()).await?;
            if update.is_reset && !is_first {
                warn(format_args!(
                    "the watch cannot resume, and may have missed changes; reporting all watched keys again as of \
                     revision {}",
                    update.revision
                ));
            }
            is_first = false;
            for event in &update.events {
                match &self.command[..] {
                    [] => out.event(event)?,
                    [program, arguments @ ..] => run(program, arguments, event, running).await?,
                }
            }
        }
    }
}

/// Runs the user's command for one event, and waits for it.
async fn run(program: &OsStr, arguments: &[OsString], event: &Event, running: &mut Option<ProcessGroup>) -> Result<()> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped());
    let program = program.display();
    let failed = |error: io::Error| CommandError::Usage(format!("cannot run {program}: {error}"));
    // An environment variable cannot hold a zero byte, so write `\0` instead.
    let pieces = Vec::from_iter(event.key.split(|byte| *byte == 0));
    let key = pieces.join(&b"\\0"[..]);
    command.env("RAFTKV_EVENT", event.kind());
    command.env("RAFTKV_EVENT_KEY", OsStr::from_bytes(&key));
    command.env("RAFTKV_EVENT_REVISION", event.revision.to_string());
    let (group, mut child) = ProcessGroup::spawn(command).map_err(failed)?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let value = event.put.as_ref().map(|put| put.value.clone()).unwrap_or_default();
    // The command need not read the value, so a failed write is ignored.
    let written = spawn_blocking(move || stdin.write_all(&value));
    let (_, code) = tokio::join!(written, group.wait_and_release(running, warn));
    let code = code.map_err(failed)?;
    if code != 0 {
        warn(format_args!(
            "{program} has failed for revision {} (exit code {code}); the watch continues without a retry",
            event.revision
        ));
    }
    Ok(())
}
