//! The directory and the peer port of a temporary member.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::{env, io};

use raftkv_log::{Options, PeerUrl};
use tempfile::TempDir;
use tracing::info;

use super::error::Error;
use crate::watchdog::Watchdog;

const DELETE_AT_EXIT: &str = r#"read _; rm -rf -- "$1""#;

/// A new directory in `$TMPDIR`. It is deleted even if this process is killed, or exits without
/// stopping its member.
pub struct TemporaryDir {
    dir: TempDir,
    _watchdog: Option<Watchdog>,
}

impl TemporaryDir {
    pub fn create() -> Result<Self, Error> {
        let dir = tempfile::Builder::new().prefix("raftkv-").permissions(Permissions::from_mode(0o700)).tempdir();
        let dir = dir.map_err(|source| Error::CreateTemporary { parent: env::temp_dir(), source })?;
        let watchdog = Watchdog::spawn(DELETE_AT_EXIT, &[dir.path().as_os_str()]);
        info!(data_dir = %dir.path().display(), "this member is temporary: it deletes its data when it stops");
        Ok(TemporaryDir { dir, _watchdog: watchdog })
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn delete(self) -> Result<(), Error> {
        loop {
            match fs::remove_dir_all(self.path()) {
                // After an abort, the log's threads may still create a last file.
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                deleted => {
                    return deleted.map_err(|source| Error::DeleteTemporary { path: self.path().into(), source });
                }
            }
        }
    }
}

/// Gives a member a free peer port on loopback, unless its options name an address.
///
/// The socket stays open, so no other process can take the port before the log serves it.
pub fn use_free_peer_port(options: &mut Options) -> io::Result<()> {
    let startup = &mut options.startup;
    if startup.members.is_empty() && startup.advertise.is_none() && startup.listen.is_none() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let url = PeerUrl::parse(&format!("http://{}", listener.local_addr()?)).expect("an address makes a URL");
        startup.advertise = Some(vec![url]);
        options.peer_listener = Some(Arc::new(listener));
    }
    Ok(())
}
