//! The directory and the peer port of a temporary member.

use std::fs::{self, Permissions};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use std::{env, io, thread};

use raftkv_log::{Options, PeerUrl};
use raftkv_net::{RETRY_INTERVAL, RETRY_TIMEOUT};
use raftkv_process::Watchdog;
use tempfile::TempDir;
use tracing::info;

use super::error::Error;

/// The watchdog's script: waits for EOF on stdin, and deletes the directory.
const DELETE_AT_EXIT: &str = r#"read _; command -p rm -rf -- "$1""#;

/// A new directory in `$TMPDIR`. It is deleted even if this process is killed, or exits without
/// stopping its member.
pub struct TemporaryDir {
    dir: TempDir,
    _watchdog: Option<Watchdog>,
}

impl TemporaryDir {
    pub fn create() -> Result<Self, Error> {
        let mut parent = env::temp_dir();
        // An empty `TMPDIR` would stand for the working directory.
        if parent.as_os_str().is_empty() {
            parent = "/tmp".into();
        }
        let dir =
            tempfile::Builder::new().prefix("raftkv-").permissions(Permissions::from_mode(0o700)).tempdir_in(&parent);
        let dir = dir.map_err(|source| Error::CreateTemporary { parent, source })?;
        let watchdog = Watchdog::spawn(DELETE_AT_EXIT, &[dir.path().as_os_str()]);
        info!(data_dir = %dir.path().display(), "this member is temporary: it deletes its data when it stops");
        Ok(TemporaryDir { dir, _watchdog: watchdog })
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn delete(self) -> Result<(), Error> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match fs::remove_dir_all(self.path()) {
                // After an abort, the log's threads may still create a last file.
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty && Instant::now() < deadline => {
                    thread::sleep(RETRY_INTERVAL)
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                deleted => {
                    return deleted.map_err(|source| Error::DeleteTemporary { path: self.path().into(), source });
                }
            }
        }
    }
}

/// Advertises the address of the peer port, unless the options have a URL for this member. The
/// default is a free port on loopback.
///
/// A free port is bound here, and stays open, so that no other process can take it before the log
/// serves it. The log binds any other port itself, and retries if it is still in use.
pub fn bind_peer_port(options: &mut Options) -> Result<(), Error> {
    let startup = &mut options.startup;
    let address = match startup.listen.as_deref() {
        None => "127.0.0.1:0",
        Some([address]) => address,
        // The log binds several addresses itself.
        Some(_) => return Ok(()),
    };
    // A wildcard or a host name does not tell how peers reach this member.
    let reachable = address.parse::<SocketAddr>().ok().filter(|address| !address.ip().is_unspecified());
    if let Some(mut address) = reachable
        && startup.members.is_empty()
        && startup.advertise.is_none()
    {
        if address.port() == 0 {
            let failed = move |source| Error::Bind { flag: "--listen-peer", address: address.to_string(), source };
            let listener = TcpListener::bind(address).map_err(failed)?;
            address = listener.local_addr().map_err(failed)?;
            options.peer_listener = Some(Arc::new(listener));
        }
        let url = PeerUrl::parse(&format!("http://{address}"));
        startup.advertise = Some(vec![url.map_err(|invalid| Error::Usage(invalid.to_string()))?]);
    }
    Ok(())
}
