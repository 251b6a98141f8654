//! What makes the process stop or reload: signals, and the exit of a temporary member's parent.

use std::convert::Infallible;
use std::process;
use std::time::Duration;

use raftkv_process::Signals;
use rustix::process::{Pid, getpid, getppid};
use tokio::signal::unix::Signal;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{Server, logging};

const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Cancels `stop` at the first signal, and exits the process at the second.
pub async fn stop_then_exit(mut signals: Signals, stop: CancellationToken) {
    signals.next().await;
    stop.cancel();
    let signal = signals.next().await;
    warn!("received a second signal: exiting immediately");
    logging::finish("");
    // This is the exit code that a shell reports for a process killed by the signal.
    process::exit(128 + signal);
}

/// Reloads the secret and the certificates at each SIGHUP.
pub async fn reload_on_hangup(hangups: &mut Signal, server: &Server) -> Infallible {
    loop {
        hangups.recv().await;
        info!("received SIGHUP: checking the secret and the certificates");
        server.reload_certificates();
    }
}

/// Cancels `stop` when the process that started this one has exited.
///
/// Linux could send a signal instead, but it does so as soon as the parent's *thread* ends.
pub fn stop_with_parent(stop: CancellationToken) -> impl Future<Output = ()> {
    let parent = getppid();
    async move {
        let is_orphan = parent.is_some_and(has_adopted_this_process);
        while !is_orphan && getppid() == parent {
            sleep(PARENT_CHECK_INTERVAL).await;
        }
        info!("stopping this temporary member, because its parent process has exited");
        stop.cancel();
    }
}

/// Returns whether the original parent has already exited, so that `parent` is init or a subreaper.
///
/// A process stays in the session of its original parent, unless it leads a new session.
#[expect(unsafe_code, reason = "rustix cannot return the session 0, which is outside of a PID namespace")]
fn has_adopted_this_process(parent: Pid) -> bool {
    // SAFETY: the call takes and returns only integers.
    let session_of = |process: Pid| unsafe { libc::getsid(process.as_raw_pid()) };
    let own = getpid();
    let own_session = session_of(own);
    let parent_session = session_of(parent);
    let leads_session = own_session == own.as_raw_pid();
    let is_parent_session_known = parent_session != -1;
    !leads_session && is_parent_session_known && parent_session != own_session
}
