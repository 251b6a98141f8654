//! A backup and its archive files on this machine, and the state that they lead to.

use std::fmt::Display;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use raftkv_kv::backup::{State, read_snapshot};
use raftkv_kv::moment::Moment;
use raftkv_log::offline;
use tempfile::TempPath;

use super::encryption::Identities;
use super::name::{Hash, Name};
use super::{Error, archive, etcd_snapshot, restore};

/// A backup in a local file, with the archive files that lead from there to a moment.
pub struct LocalBackup {
    pub(super) file: LocalFile,
    /// Its name, if it was chosen from a listing.
    pub(super) name: Option<Name>,
    /// The URL of the backup before it.
    pub(super) previous: Option<String>,
    pub(super) archives: Vec<(Name, LocalFile)>,
    pub(super) until: Option<Moment>,
    pub(super) identities: Identities,
}

pub(super) struct LocalFile {
    pub(super) url: PathBuf,
    /// A download or a plaintext, which is deleted when this is dropped.
    pub(super) copy: Option<TempPath>,
}

impl LocalBackup {
    /// Returns the path of the backup's plaintext.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    pub fn url(&self) -> impl Display {
        self.file.url.display()
    }

    /// Whether the file was chosen from a directory or a prefix of backups.
    pub fn is_listed(&self) -> bool {
        self.name.is_some()
    }

    pub fn archive_files(&self) -> usize {
        self.archives.len()
    }

    /// Returns the state at the moment. The error is a complete message.
    pub fn load(&self) -> Result<State, String> {
        self.try_load().map_err(|error| self.explain(&error))
    }

    fn try_load(&self) -> Result<State, restore::Error> {
        let backup = offline::open_snapshot(self.path()).map_err(restore::Error::in_backup)?;
        let read = read_snapshot(backup.data);
        if read.is_err() {
            // If the file is corrupt, this error says where.
            restore::verify_backup(self.path())?;
        }
        let mut state = read?;
        self.replay(&mut state)?;
        Ok(state)
    }

    /// Applies the archive files to the state of the backup, up to the moment.
    pub fn replay(&self, state: &mut State) -> Result<(), Error> {
        let named_hash = self.name.and_then(|name| name.hash());
        if named_hash.is_some_and(|hash| hash != Hash::of(state.journal().end())) {
            return Err(self.file.unusable("it was renamed or replaced, and has the content of another backup"));
        }
        for (name, file) in &self.archives {
            let unusable = |why: String| {
                file.unusable(format_args!("{why}. The moments up to revision {} do not need it", state.revision()))
            };
            let content = file.read(&self.identities)?;
            let (header, records) = archive::decode(name, &content).map_err(unusable)?;
            let replayed = state.replay([header.start, header.end], records, self.until);
            let is_complete = replayed.map_err(|why| file.unusable(why))?;
            if !is_complete {
                break;
            }
        }
        if !self.archives.is_empty() {
            state.renew_granted_leases();
        }
        Ok(())
    }

    /// Returns the message for an error about this backup, with its URL and an alternative.
    pub fn explain(&self, error: &restore::Error) -> String {
        let url = self.url();
        let message = error.to_string().replace(&*self.path().to_string_lossy(), &url.to_string());
        match (error, &self.previous) {
            (restore::Error::CorruptBackup { .. }, _) if etcd_snapshot::is_snapshot(self.path()) => {
                format!("{url} is a snapshot of etcd; start a cluster, and copy the keys with: raftkv import {url}")
            }
            (restore::Error::CorruptBackup { .. }, Some(previous)) => {
                format!("{message}; move it elsewhere, and the command starts from the backup before it: {previous}")
            }
            _ => message,
        }
    }
}

impl LocalFile {
    pub fn path(&self) -> &Path {
        self.copy.as_deref().unwrap_or(&self.url)
    }

    /// Returns the plaintext.
    pub fn read(&self, identities: &Identities) -> Result<Vec<u8>, Error> {
        let Some(mut plaintext) = identities.decrypt(self.path()).map_err(|why| self.unusable(why))? else {
            return fs::read(self.path()).map_err(|why| self.unusable(why));
        };
        let mut content = Vec::new();
        plaintext.read_to_end(&mut content).map_err(|why| Error::file("decrypt", &self.url, why))?;
        Ok(content)
    }

    pub fn unusable(&self, why: impl Display) -> Error {
        Error::Unusable { url: self.url.clone(), why: why.to_string() }
    }
}
