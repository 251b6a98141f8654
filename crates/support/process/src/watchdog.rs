//! Cleans up after this process if it is killed.
//!
//! A temporary member uses a watchdog to delete its directory. `raftkv lock` and `raftkv demo` use
//! one to kill their child processes.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};

/// A shell whose script waits for EOF on stdin, and then cleans up. The kernel closes that pipe
/// even if this process gets SIGKILL. Dropping this value kills the shell, and so cancels the
/// cleanup.
pub struct Watchdog(Child);

impl Watchdog {
    /// Runs `script` with these arguments. Returns `None` on a system without a shell, such as the
    /// container image.
    pub fn spawn(script: &str, arguments: &[&OsStr]) -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script, "watchdog"]).args(arguments);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // In its own process group, the shell survives a signal to the group of this process.
        shell.process_group(0).spawn().ok().map(Watchdog)
    }

    pub fn stdin(&self) -> &ChildStdin {
        self.0.stdin.as_ref().expect("stdin is piped")
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // The shell may have exited.
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}
