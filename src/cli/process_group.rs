//! Child processes that must not outlive `raftkv`.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

/// Reads the ID of a process group, and kills it when stdin ends, which it does even if `raftkv`
/// gets SIGKILL.
const WATCHDOG: &str = "read group && { read _; kill -s KILL -- \"-$group\"; }";

/// A command with its descendants. They are killed when this is dropped, or when this process dies.
pub struct ProcessGroup {
    id: Pid,
    /// `None` on a system without a shell, such as the container image.
    watchdog: Option<Child>,
}

impl ProcessGroup {
    /// The command leads the group. Otherwise `timeout` and shells would start one of their own.
    pub fn spawn(command: &mut Command) -> io::Result<(Self, Child)> {
        let mut shell = Command::new("sh");
        shell.args(["-c", WATCHDOG]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let watchdog = shell.process_group(0).spawn().ok();
        let child = command.process_group(0).spawn()?;
        let group = ProcessGroup { id: Pid::from_child(&child), watchdog };
        if let Some(mut pipe) = group.watchdog.as_ref().and_then(|watchdog| watchdog.stdin.as_ref()) {
            pipe.write_all(format!("{}\n", child.id()).as_bytes())?;
        }
        Ok((group, child))
    }

    /// Also resumes stopped processes, which would not handle the signal.
    pub fn signal(&self, signal: Signal) {
        // All processes may have exited.
        kill_process_group(self.id, signal).and_then(|()| kill_process_group(self.id, Signal::CONT)).ok();
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.kill().and_then(|()| watchdog.wait()).ok();
        }
    }
}
