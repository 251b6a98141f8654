//! Stops single threads of a member with ptrace, as a deadlock or a blocking call would.

use std::marker::PhantomData;
use std::process::Command;
use std::{fs, io};

use crate::harness::{KillOnDrop, Node};

/// A thread that stays stopped until this value is dropped. Drop it before the process is killed.
pub struct StoppedThread {
    id: i32,
    /// Only the tracing thread can resume it.
    not_send: PhantomData<*const ()>,
}

impl StoppedThread {
    /// Returns `None` if the thread has ended, or if the host does not permit ptrace.
    pub fn stop(id: i32) -> Option<Self> {
        ptrace::stop(id).ok().map(|()| StoppedThread { id, not_send: PhantomData })
    }
}

impl Drop for StoppedThread {
    fn drop(&mut self) {
        ptrace::resume(self.id);
    }
}

/// Returns whether this process may stop the threads of its children.
pub fn can_stop_threads() -> bool {
    let child = KillOnDrop(Command::new("sleep").arg("60").spawn().unwrap());
    StoppedThread::stop(child.0.id().cast_signed()).is_some()
}

impl Node {
    /// Returns the IDs of the threads with this name. Works on Linux only.
    pub fn threads(&self, name: &str) -> Vec<i32> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid().as_raw_nonzero())).unwrap();
        let id_if_named = |thread: io::Result<fs::DirEntry>| {
            // A thread may end meanwhile.
            let thread = thread.ok()?;
            fs::read_to_string(thread.path().join("comm")).ok().filter(|found| found.trim_end() == name)?;
            thread.file_name().to_str()?.parse().ok()
        };
        threads.filter_map(id_if_named).collect()
    }

    /// Stops the threads that serve clients and apply entries, but not raft.
    pub fn stop_workers(&self) -> Vec<StoppedThread> {
        self.threads("worker").into_iter().filter_map(StoppedThread::stop).collect()
    }
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "ptrace has no safe interface")]
mod ptrace {
    use std::io;
    use std::ptr::null_mut;

    pub fn stop(thread: i32) -> io::Result<()> {
        for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
            // SAFETY: these requests access no memory.
            if unsafe { libc::ptrace(request, thread, null_mut::<()>(), null_mut::<()>()) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        wait(thread);
        Ok(())
    }

    pub fn resume(thread: i32) {
        // SAFETY: this request accesses no memory.
        if unsafe { libc::ptrace(libc::PTRACE_DETACH, thread, null_mut::<()>(), null_mut::<()>()) } != 0 {
            // The thread has ended, and its process cannot exit until the tracer has noticed that.
            wait(thread);
        }
    }

    /// Waits until the thread has stopped or ended.
    fn wait(thread: i32) {
        // SAFETY: the status pointer may be null.
        unsafe { libc::waitpid(thread, null_mut(), libc::__WALL) };
    }
}

#[cfg(not(target_os = "linux"))]
mod ptrace {
    use std::io;

    pub fn stop(_: i32) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn resume(_: i32) {}
}
