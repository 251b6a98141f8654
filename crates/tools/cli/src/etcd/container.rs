//! Finds the member that runs as etcd in this container, for the health check of the image.
//!
//! The image has one health check for all commands, and Docker does not pass the container's
//! command to the health check. So the check reads etcd's flags from `/proc`. It need not read the
//! member's environment variables, because it has the same environment.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use raftkv_client::Client;
use raftkv_config::sources::variable_for;
use raftkv_tls::{ClientSettings, KeyFiles};

use super::flags_in;
use super::input::{self, EtcdInvocation, Values};
use super::translate::client_urls;
use super::urls::Url;
use crate::error::{CommandError, Result};
use crate::security::read_secrets;

/// The settings of a running `raftkv etcd`.
pub struct EtcdProcess {
    values: Values,
    /// The member's working directory, for its relative paths.
    directory: PathBuf,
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

    /// Returns a client for the member's `/readyz`.
    ///
    /// A port without TLS comes first, because a client port may not accept the member's own
    /// certificate from a client. With kubeadm's flags, that port is the metrics port.
    pub fn client(&self) -> Result<Client> {
        let secret_file = env::var_os(variable_for("secret-file")).filter(|path| !path.is_empty());
        let secrets = read_secrets(secret_file.map(|path| self.directory.join(path)).as_deref())?;
        let clients = client_urls(&self.values).map_err(CommandError::Usage)?;
        let metrics = Url::list(&self.values, "listen-metrics-urls").map_err(CommandError::Usage)?;
        let address = |url: &Url| url.clone().dialed().listen_address();

        // A secret turns TLS on for the member's http:// client URLs, too.
        let plain_client = clients.iter().find(|url| !url.is_https && secrets.is_none());
        if let Some(url) = plain_client.or(metrics.first()) {
            return Ok(Client::new(&address(url))?);
        }
        let url = clients.iter().find(|url| url.is_https).unwrap_or(&clients[0]);
        let identity = self.client_certificate().filter(|_| url.is_https);
        Ok(Client::for_health_check(&address(url), &ClientSettings { secrets, identity, ca: None })?)
    }

    /// Returns the member's own certificate, if the member requires one from its clients.
    fn client_certificate(&self) -> Option<KeyFiles> {
        self.values.get("trusted-ca-file")?;
        let path = |name| Some(self.directory.join(self.values.text(name)?));
        Some(KeyFiles { certificate: path("cert-file")?, key: path("key-file")? })
    }
}
