//! Handles the signals that would end a command before it has cleaned up.

use std::io;
use std::process::Command;

use raftkv_process::Signals;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{CommandError, Result};

/// Listens for the signals that this process passes on to the command.
pub fn forwarded_signals() -> io::Result<Signals> {
    // If the parent has ignored SIGCHLD, the kernel discards all exit codes. A handler ends that, and
    // tokio never removes one.
    drop(signal(SignalKind::child())?);
    // Under nohup, SIGHUP is ignored, and the command must inherit that. Installing a handler would
    // undo it. To find out whether SIGHUP is ignored, start a shell that sends the signal to
    // itself, and see whether the shell survives.
    let shell = Command::new("sh").args(["-c", "kill -s HUP $$"]).status();
    let ignores_hangup = shell.is_ok_and(|status| status.success());
    let mut signals = Signals::listen()?;
    for kind in [SignalKind::quit(), SignalKind::user_defined1(), SignalKind::user_defined2()] {
        signals = signals.and(kind)?;
    }
    if !ignores_hangup {
        signals = signals.and(SignalKind::hangup())?;
    }
    Ok(signals)
}

/// Runs `work` until a signal asks the process to end. The work is then dropped, which removes its
/// partial file.
pub async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut signals = forwarded_signals().map_err(CommandError::Runtime)?;
    tokio::select! {
        outcome = work => outcome,
        // As in a shell, the exit code for a signal is 128 plus its number.
        signal = signals.next() => Err(CommandError::Reported(128 + signal as u8)),
    }
}
