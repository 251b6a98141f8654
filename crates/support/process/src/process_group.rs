//! Child processes that must not outlive `raftkv`: the commands of `lock` and `watch`, and the
//! members of `demo`.

use std::io::{self, PipeWriter, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{self, Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, test_kill_process_group, wait, waitpid};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::Watchdog;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A shell script that reads the ID of a process group, and kills the group when stdin ends. This
/// process holds the other end of stdin, so the group dies even if this process gets SIGKILL.
const WATCHDOG: &str = "read group && { read _; kill -s KILL -- \"-$group\"; }";

/// Set while [`ProcessGroup::wait_and_release`] needs the exit code of a child.
static IS_WAITING: AtomicBool = AtomicBool::new(false);

/// A command with its descendants. They are killed when this is dropped, or when this process dies.
pub struct ProcessGroup {
    id: Pid,
    watchdog: Option<Watchdog>,
}

impl ProcessGroup {
    /// Starts a command as the leader of a new process group. If another process were the leader,
    /// `timeout` and shells would escape into a group of their own.
    pub fn spawn(mut command: Command) -> io::Result<(Self, Child)> {
        let watchdog = Watchdog::spawn(WATCHDOG, &[]);
        if let Some(watchdog) = &watchdog {
            report_id_before_exec(&mut command, watchdog.stdin().as_fd().try_clone_to_owned()?.into());
        }
        let child = command.process_group(0).spawn()?;
        Ok((ProcessGroup { id: Pid::from_child(&child), watchdog }, child))
    }

    /// Waits until the command exits, and returns its exit code as a shell would. `warn` gets a
    /// message for the user if the command has to be killed.
    pub async fn wait(&self, warn: fn(String)) -> io::Result<u8> {
        let id = self.id;
        loop {
            let changed = spawn_blocking(move || retry_on_intr(|| waitpid(Some(id), WaitOptions::UNTRACED)));
            let (_, status) = changed.await??.expect("the call blocks until there is a status");
            if let Some(code) = status.exit_status() {
                return Ok(code as u8);
            }
            if let Some(signal) = status.terminating_signal() {
                return Ok(128 + signal as u8);
            }
            // A background process group would stay stopped forever, for example at a password
            // prompt.
            let stopped_by = status.stopping_signal();
            if stopped_by == Some(Signal::TTIN.as_raw()) || stopped_by == Some(Signal::TTOU.as_raw()) {
                warn("killing the command, because it tried to use the terminal, which raftkv does not support".into());
                self.signal(Signal::KILL);
            }
        }
    }

    /// Like [`Self::wait`], but keeps the group in `running` meanwhile, where a caller that cancels
    /// the wait finds it. The remaining processes live on, because the command may have started a
    /// background service.
    pub async fn wait_and_release(self, running: &mut Option<Self>, warn: fn(String)) -> io::Result<u8> {
        IS_WAITING.store(true, Ordering::Relaxed);
        let code = running.insert(self).wait(warn).await;
        if let Some(group) = running.take() {
            group.release();
        }
        IS_WAITING.store(false, Ordering::Relaxed);
        reap_exited();
        code
    }

    /// Waits until all processes have exited, or for `grace`.
    pub async fn wait_empty(&self, grace: Duration) {
        let deadline = Instant::now() + grace;
        while test_kill_process_group(self.id).is_ok() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets the remaining processes run on, also after this process has ended.
    pub fn release(mut self) {
        self.watchdog = None;
        std::mem::forget(self);
    }

    /// Sends a signal to all processes, and resumes the stopped ones so that they can handle it.
    pub fn signal(&self, signal: Signal) {
        // All processes may have exited.
        kill_process_group(self.id, signal).and_then(|()| kill_process_group(self.id, Signal::CONT)).ok();
    }
}

/// Reaps the orphans that this process inherits as PID 1 of a container. Returns only an error.
///
/// The task that polls this must run all commands, and call [`ProcessGroup::wait_and_release`] right
/// after each spawn.
pub async fn reap_orphans() -> io::Error {
    let mut exits = match signal(SignalKind::child()) {
        Ok(exits) => exits,
        Err(error) => return error,
    };
    loop {
        exits.recv().await;
        if !IS_WAITING.load(Ordering::Relaxed) {
            reap_exited();
        }
    }
}

fn reap_exited() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Makes the child write its process ID to the watchdog's `pipe` before it executes the command.
///
/// If the parent wrote the ID after the spawn, the parent could be killed in between, and the
/// command would run without a watchdog.
#[expect(unsafe_code, reason = "std has no safe hook between fork and exec")]
fn report_id_before_exec(command: &mut Command, mut pipe: PipeWriter) {
    // SAFETY: The closure only calls getpid and write, and neither allocates nor locks.
    unsafe { command.pre_exec(move || writeln!(pipe, "{}", process::id())) };
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}
