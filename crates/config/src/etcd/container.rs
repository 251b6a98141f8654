//! Finds the member that runs as etcd in this container, for the health check of the image.
//!
//! The image has one health check for all commands, and Docker does not pass the container's
//! command to the health check. So the check reads etcd's flags from `/proc`. It need not read the
//! member's environment variables, because it has the same environment.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use raftkv_tls::KeyFiles;

use super::flags_in;
use super::input::{self, EtcdInvocation, Values};
use super::translate::client_urls;
use super::urls::Url;
use crate::sources::variable_for;

/// The settings of a running `raftkv etcd`.
pub struct EtcdProcess {
    values: Values,
    /// The member's working directory, for its relative paths.
    directory: PathBuf,
}

/// Where a health check reaches the member.
pub enum HealthPort {
    Plain { address: String },
    Tls { address: String, identity: Option<KeyFiles> },
}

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
        // Only the member's user may read this link. A health check normally starts there anyway.
        let directory = fs::read_link(process.join("cwd")).unwrap_or_default();
        match input::read(&flags, &env::vars_os().collect(), &mut Vec::new()).ok()? {
            EtcdInvocation::Serve(values) => Some(EtcdProcess { values, directory }),
            EtcdInvocation::Help | EtcdInvocation::Version => None,
        }
    }

    /// Returns the file of the member's cluster secret, if it has one.
    pub fn secret_file(&self) -> Option<PathBuf> {
        let path = env::var_os(variable_for("secret-file")).filter(|path| !path.is_empty())?;
        Some(self.directory.join(path))
    }

    /// Returns the port for the member's `/readyz`.
    ///
    /// A port without TLS comes first, because a client port may not accept the member's own
    /// certificate from a client. With kubeadm's flags, that port is the metrics port.
    pub fn health_port(&self, has_secret: bool) -> Result<HealthPort, String> {
        let clients = client_urls(&self.values)?;
        let metrics = Url::list(&self.values, "listen-metrics-urls")?;
        let address = |url: &Url| url.clone().dialed().listen_address();

        // A secret turns TLS on for the member's http:// client URLs, too.
        let plain_client = clients.iter().find(|url| !url.is_https && !has_secret);
        if let Some(url) = plain_client.or(metrics.first()) {
            return Ok(HealthPort::Plain { address: address(url) });
        }
        let url = clients.iter().find(|url| url.is_https).unwrap_or(&clients[0]);
        let identity = self.client_certificate().filter(|_| url.is_https);
        Ok(HealthPort::Tls { address: address(url), identity })
    }

    /// Returns the member's own certificate, if the member requires one from its clients.
    fn client_certificate(&self) -> Option<KeyFiles> {
        self.values.get("trusted-ca-file")?;
        let path = |name| Some(self.directory.join(self.values.text(name)?));
        Some(KeyFiles { certificate: path("cert-file")?, key: path("key-file")? })
    }
}
