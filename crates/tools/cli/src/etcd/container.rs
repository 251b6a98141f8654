//! Finds the member that runs as etcd in this container, for the health check of the image.
//!
//! The image has one health check for all commands, and Docker does not pass the container's
//! command to the health check. So the check reads etcd's flags from `/proc`. It need not read the
//! member's environment variables, because it has the same environment.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{env, fs};

use super::flags_in;
use super::input::{self, EtcdInvocation, Values};
use super::translate::client_urls;

/// The settings of a running `raftkv etcd`.
pub struct EtcdProcess(Values);

impl EtcdProcess {
    /// Searches the processes in this cgroup for the member. The member is not PID 1 if the
    /// container has an init process, or shares the host's PID namespace.
    pub fn in_this_container() -> Option<Self> {
        let cgroup = |process: &Path| fs::read(process.join("cgroup")).ok();
        let own = cgroup(Path::new("/proc/self"));
        let processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
        processes.filter(|process| cgroup(process) == own).find_map(|process| EtcdProcess::read(&process))
    }

    /// Returns the settings of the process with this directory in `/proc`, if it runs as etcd.
    fn read(process: &Path) -> Option<Self> {
        let command_line = fs::read(process.join("cmdline")).ok()?;
        let words = command_line.strip_suffix(b"\0")?.split(|byte| *byte == 0);
        let words = Vec::from_iter(words.map(|word| OsStr::from_bytes(word).to_owned()));
        let flags = Vec::from_iter(flags_in(&words)?.iter().map(|flag| flag.to_string_lossy().into_owned()));
        match input::read(&flags, &env::vars_os().collect(), &mut Vec::new()).ok()? {
            EtcdInvocation::Serve(values) => Some(EtcdProcess(values)),
            EtcdInvocation::Help | EtcdInvocation::Version => None,
        }
    }

    /// Returns the first client URL without TLS, as a client on this machine would dial it.
    pub fn plain_url(&self) -> Option<String> {
        let url = client_urls(&self.0).ok()?.into_iter().find(|url| !url.is_https)?;
        Some(format!("http://{}", url.dialed().listen_address()))
    }
}
