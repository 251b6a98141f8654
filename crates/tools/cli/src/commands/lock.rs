//! `raftkv lock`.
//!
//! `raftkv lock` grants a lease and keeps it alive, waits for the lock, runs the user's command,
//! and revokes the lease. If the lease or the lock's key is lost meanwhile, the user's command is
//! killed.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Error};
use raftkv_config::values::duration;
use raftkv_process::ProcessGroup;
use raftkv_process::Signals;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::signals::forwarded_signals;
use super::{ClientCommand, CommandError, Printer, Result};
use crate::client::TTL_MAX;
use crate::error::warn;
use crate::printer::escape;

const EXAMPLES: &str = "\
The command runs in a process group of its own, and cannot read from the terminal. It gets RAFTKV_LOCK_TOKEN, a fencing
token that is higher for each later holder, and RAFTKV_LOCK_KEY. The lock is the same as that of `etcdctl lock NAME`.
Processes that the command leaves behind are killed after 1/8 of the TTL, and at most 10s.
Other clients see the holder's program, host name and process ID, but not its arguments.

If renewals fail, the group gets SIGTERM after 3/4 of the TTL and SIGKILL after 7/8, so it ends before the lease does.
That cannot help if this process is paused, or the lock is taken away: another holder may then start first. Only
the fencing token protects against that, if the resource rejects lower tokens than it has seen.

The exit code is that of the command, 1 if the --wait timeout expires, and 5 if the lock was lost.

Examples:
  Wait for the lock, and run a script:
    raftkv lock nightly -- ./report.sh
  Fail if another deployment runs:
    raftkv lock deploy --wait 0s -- make deploy";

const TTL_MIN: Duration = Duration::from_secs(1);

/// The timeout of one lock request, split evenly among the endpoints. A member waits for half of
/// its share: with three endpoints, for 5 s out of 10 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the first request waits for the lock. It is short, so that the user soon sees who holds
/// the lock.
const FIRST_POLL_TIME: Duration = Duration::from_secs(1);
/// How long the last request may run past `--wait`.
const WAIT_MARGIN: Duration = Duration::from_secs(3);
/// The timeout for looking up the lock's holder, which only serves to name it in a message.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(2);
const HOLDER_CHARS_MAX: usize = 200;
/// The longest wait for processes that the command has left behind.
const LEFTOVER_GRACE_MAX: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Run a command while holding a lock
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Lock {
    /// The lock name. The holder and each waiting client have a key under NAME/
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,

    /// Release the lock after this time if its holder crashes
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = duration(TTL_MIN..=TTL_MAX))]
    ttl: Duration,

    /// Give up if another client still holds the lock after this time [default: wait forever]
    #[arg(long, value_name = "TIME", value_parser = duration(Duration::ZERO..=TTL_MAX))]
    wait: Option<Duration>,

    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl ClientCommand for Lock {
    async fn send(self, client: &Client, _: &mut Printer) -> Result<()> {
        let lease = client.grant(self.ttl).await.map_err(not_run)?;
        // Start renewing at once: the grant may have spent most of the TTL waiting for an election.
        let mut lost = pin!(client.keep_alive(lease).await.map_err(not_run)?);
        let mut signals = forwarded_signals().map_err(CommandError::Runtime)?;
        // Ignore Ctrl-Z. It would stop this process and its lease renewals, but the command would
        // keep running in its own process group.
        let _ignored = signal(SignalKind::from_raw(Signal::TSTP.as_raw())).map_err(CommandError::Runtime)?;

        let wait_max = self.wait.map_or(Duration::MAX, |wait| wait + WAIT_MARGIN);
        let acquired = tokio::select! {
            biased;
            error = &mut lost => {
                let why = format!("the lease was lost while waiting for the lock: {error}; the command did not run");
                Err(Error::NotApplied(why.into()).into())
            }
            // As in a shell, the exit code for a signal is 128 plus its number.
            signal = signals.next() => Err(CommandError::Reported(128 + signal as u8)),
            lock = timeout(wait_max, self.acquire(client, lease)) => lock.unwrap_or_else(|_| {
                let why = format!(
                    "the cluster did not grant the lock {:?} within --wait; check `raftkv status`", self.name
                );
                Err(Error::Condition(why.into()).into())
            }),
        };

        let outcome = match acquired {
            Ok(lock) => {
                let lost = async {
                    tokio::select! {
                        error = lost => error,
                        error = until_deleted(client, &lock.key, self.ttl / 4) => error,
                    }
                };
                self.run(client, &lock, lost, &mut signals).await
            }
            Err(error) => Err(error),
        };
        // The renewals have failed, so a revocation would only delay the exit.
        if matches!(&outcome, Err(CommandError::LockLost(error)) if !matches!(error, Error::NotFound(_))) {
            return outcome;
        }

        // Revoke the lease even if the lock's key is gone. A hung member may still have a copy of the
        // lock request, which could otherwise acquire the lock again.
        match client.revoke(lease).await {
            Ok(()) | Err(Error::NotFound(_)) => {}
            Err(error) => warn(format_args!("cannot release the lock, so it expires with its lease: {error}")),
        }
        outcome
    }
}

impl Lock {
    /// Repeats the lock request until it succeeds, or until `--wait` has passed.
    async fn acquire(&self, client: &Client, lease: u64) -> Result<raftkv_client::Lock> {
        let client = client.clone().timeout(REQUEST_TIMEOUT);
        let began = Instant::now();
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        // The description omits the command's arguments. They may contain secrets, which would stay
        // in the history and in backups.
        let description = format!("{} on {host}, pid {}", self.command[0].display(), std::process::id());
        let mut has_waited = false;
        loop {
            let left = self.wait.unwrap_or(Duration::MAX).saturating_sub(began.elapsed());
            let wait = if has_waited { left } else { left.min(FIRST_POLL_TIME) };
            match client.lock(&self.name, lease, &description, wait).await {
                Ok(Some(lock)) => return Ok(lock),
                Ok(None) if left.is_zero() => {
                    let holder = self.holder(&client).await;
                    let why = format!("the lock {:?} is held by {holder}", self.name);
                    return Err(Error::Condition(why.into()).into());
                }
                Ok(None) if has_waited => {}
                Ok(None) => {
                    let holder = self.holder(&client).await;
                    warn(format_args!("waiting for the lock {:?}, which is held by {holder}", self.name));
                    has_waited = true;
                }
                Err(Error::NotFound(_)) => {
                    return Err(Error::NotApplied(
                        "the lease has ended while waiting for the lock, so the command did not run; try again".into(),
                    )
                    .into());
                }
                // The request is safe to repeat. If the cluster stays unavailable, the lease is
                // lost.
                Err(Error::Unknown(_) | Error::NotApplied(_)) if !left.is_zero() => sleep(RETRY_DELAY).await,
                Err(error) => {
                    let advice = format!("; the lock needs readwrite on the prefix \"{}/\"", self.name);
                    return Err(CommandError::advise_if_forbidden(not_run(error), &advice));
                }
            }
        }
    }

    /// Describes the lock's holder for a message.
    ///
    /// An ordinary key under `NAME/` blocks the lock, too. The description then has only that key,
    /// because its value is an application's data, which must not end up in a log.
    async fn holder(&self, client: &Client) -> String {
        let holder = client.clone().timeout(HOLDER_TIMEOUT).on_retry(|_| {}).lock_holder(&self.name).await;
        let is_client =
            |holder: &raftkv_client::Lock| holder.key == format!("{}/{:x}", self.name, holder.lease).as_bytes();
        let description = match &holder {
            Ok(holder) if !is_client(holder) => {
                let key = escape(&holder.key, &[]);
                return format!("the key \"{key:.HOLDER_CHARS_MAX$}\"; any key under a lock's name blocks that lock");
            }
            Ok(holder) if !holder.value.is_empty() => str::from_utf8(&holder.value).ok(),
            Ok(_) | Err(_) => None,
        };
        let description = description.unwrap_or("another client");
        escape(format!("{description:.HOLDER_CHARS_MAX$}").as_bytes(), &[])
    }

    /// Runs the command until it exits or the lease is `lost`, and forwards signals to it.
    async fn run(
        &self,
        client: &Client,
        lock: &raftkv_client::Lock,
        lost: impl Future<Output = Error>,
        signals: &mut Signals,
    ) -> Result<()> {
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]);
        command.env("RAFTKV_LOCK_KEY", OsStr::from_bytes(&lock.key)).env("RAFTKV_LOCK_TOKEN", lock.token.to_string());
        // A background process group cannot read from the terminal.
        if io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let failed = |error| CommandError::Usage(format!("cannot run {}: {error}", self.command[0].display()));
        let (group, _) = ProcessGroup::spawn(command).map_err(failed)?;

        let mut lost = pin!(lost);
        let mut exited = pin!(group.wait(warn));
        // If renewals fail, `lost` completes with a quarter of the TTL left. The command gets half
        // of that time to exit, so it is killed before the lease expires.
        let grace = self.ttl / 8;
        let code = loop {
            tokio::select! {
                biased;
                error = &mut lost => {
                    group.signal(Signal::TERM);
                    let ended = async {
                        exited.await.ok();
                        group.wait_empty(grace).await;
                    };
                    // After this wait, the return drops `group`, which sends SIGKILL.
                    timeout(grace, ended).await.ok();
                    return Err(CommandError::LockLost(error));
                }
                code = &mut exited => break code.map_err(failed)?,
                signal = signals.next() => group.signal(Signal::from_named_raw(signal).unwrap_or(Signal::TERM)),
            }
        };

        // The command's children may still be cleaning up, or writing its output.
        group.wait_empty(grace.min(LEFTOVER_GRACE_MAX)).await;
        group.signal(Signal::KILL);
        if let Some(error) = deletion(client, &lock.key).await {
            return Err(CommandError::LockLost(error));
        }
        if code == 0 { Ok(()) } else { Err(CommandError::Reported(code)) }
    }
}

/// Turns an unknown outcome into "not applied", for a request before the command has started.
///
/// The user needs to know whether the command ran, and it did not. If the request has left a lease
/// behind, the lease expires together with its key.
fn not_run(error: Error) -> Error {
    let Error::Unknown(why) = error else { return error };
    let why = why.without_outcome();
    Error::NotApplied(format!("the command did not run; check `raftkv status`. The lock request failed: {why}").into())
}

async fn until_deleted(client: &Client, key: &[u8], period: Duration) -> Error {
    loop {
        sleep(period).await;
        if let Some(error) = deletion(client, key).await {
            return error;
        }
    }
}

/// Returns an error if the key of a lock is known to be deleted.
///
/// Deleting the key releases the lock but keeps the lease, so the renewals would not notice. A
/// failed read is ignored, because the renewals do notice an unavailable cluster.
async fn deletion(client: &Client, key: &[u8]) -> Option<Error> {
    let found = client.clone().on_retry(|_| {}).get(key).await;
    match found {
        Ok(None) => Some(Error::NotFound(format!("the key {:?} was deleted", String::from_utf8_lossy(key)).into())),
        Ok(Some(_)) | Err(_) => None,
    }
}
