//! Cleans up after this process if it is killed.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};

/// A shell that waits for the end of its stdin, which comes even if this process gets SIGKILL.
/// Dropping this value kills the shell first, so that it does nothing.
pub struct Watchdog(Child);

impl Watchdog {
    /// Runs `script` with these arguments. Returns `None` on a system without a shell, such as the
    /// container image.
    pub fn spawn(script: &str, arguments: &[&OsStr]) -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script, "watchdog"]).args(arguments);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // In a group of its own, it survives a signal to the group of this process.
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
