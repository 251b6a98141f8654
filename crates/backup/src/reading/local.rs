//! A backup and its archive files on this machine, and the state that they lead to.
//!
//! A [`Fetch`](super::fetch::Fetch) finds a [`LocalBackup`]. A command then loads the full backup,
//! and replays the archive files on it up to the wanted revision or time.

use std::fmt::Display;
use std::fs;
use std::io::{BufRead, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_log::WalError;
use raftkv_log::offline::{self, SnapshotFile};
use raftkv_store::backup::{PastChange, State};
use raftkv_store::moment::Moment;
use tempfile::NamedTempFile;

use super::restore;
use crate::files::name::{FileName, Hash};
use crate::formats::encryption::Identities;
use crate::formats::{archive, etcd_snapshot};
use crate::{Error, ListedFile};

/// A backup in a local file, with a list of the archive files that lead from there to a moment.
pub struct LocalBackup {
    pub(crate) file: LocalFile,
    /// The backup's name, if the backup was chosen from a listing.
    pub(crate) name: Option<FileName>,
    pub(crate) archives: Vec<ListedFile>,
    pub(crate) until: Option<Moment>,
    pub(crate) identities: Identities,
}

/// A backup whose archive files are all on this machine, too.
pub struct LocalChain {
    pub backup: LocalBackup,
    pub(crate) archives: Vec<(FileName, LocalFile)>,
}

/// A backup or an archive file that can be read on this machine.
pub(crate) struct LocalFile {
    pub(crate) url: PathBuf,
    /// `None` if the file is read in place, at `url`.
    pub(crate) copy: Option<TemporaryCopy>,
}

/// A downloaded or decrypted file, as a range of an unnamed temporary file. Archive files share a
/// temporary file, but a backup has its own.
pub(crate) struct TemporaryCopy {
    pub(crate) file: Arc<NamedTempFile>,
    pub(crate) range: Range<u64>,
}

impl LocalChain {
    /// Returns the state at the wanted revision or time.
    pub fn load(&self) -> Result<State, Error> {
        let mut state = self.backup.read()?;
        self.replay(&mut state)?;
        Ok(state)
    }

    /// Applies the archive files to the state of the backup, up to the wanted revision or time.
    pub fn replay(&self, state: &mut State) -> Result<(), Error> {
        self.backup.check_name(state)?;
        for (name, file) in &self.archives {
            self.backup.apply(state, *name, file, &|_| false, &mut drop)?;
        }
        Ok(())
    }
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

    /// Returns the state in the full backup.
    pub(crate) fn read(&self) -> Result<State, Error> {
        restore::read_backup(self.path()).map_err(|error| Error::Unreadable(self.explain(error)))
    }

    fn open(&self) -> Result<SnapshotFile, Error> {
        offline::open_snapshot(self.path(), crate::ETCDCTL_TRAILER).map_err(|why| self.file.unusable(why))
    }

    /// Checks that the backup's content, which was loaded into `state`, matches its file name.
    pub(crate) fn check_name(&self, state: &State) -> Result<(), Error> {
        let Some(name) = self.file.name() else { return Ok(()) };
        let cluster_id = self.open()?.cluster_id;
        let end = state.journal().end();
        let has_hash = name.hash().is_none_or(|hash| hash == Hash::of(end));
        if !has_hash || cluster_id != Some(name.cluster_id) || state.revision() != name.revision {
            return Err(self.file.unusable("it was renamed or replaced, and has the content of another backup"));
        }
        // The backup was chosen for the time in its name, so its last revision must not be later
        // than the wanted time.
        if self.archives.is_empty() && matches!(self.until, Some(Moment::UnixMillis(at)) if at < end.revision_millis) {
            return Err(self.file.unusable(
                "its timestamp is wrong, and it contains later changes; restore to a revision instead of a time",
            ));
        }
        Ok(())
    }

    /// Applies the next archive file, up to the wanted revision or time. Calls `visit` for each of
    /// the file's changes to a wanted key, from old to new.
    pub(crate) fn apply(
        &self,
        state: &mut State,
        name: FileName,
        file: &LocalFile,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(PastChange),
    ) -> Result<(), Error> {
        let unusable = |why: String| {
            file.unusable(format_args!("{why}. You can still restore up to revision {}", state.revision()))
        };
        let content = file.read(&self.identities)?;
        let (header, records) = archive::decode(&name, &content).map_err(unusable)?;
        // Only the last file contains the wanted moment. Earlier files are replayed in full, even
        // if a wrong clock has given their changes later times.
        let is_last = self.archives.last().is_some_and(|last| last.name == name);
        let until = if is_last { self.until } else { None };
        let replayed = state.replay([header.start, header.end], records, until, is_wanted, visit);
        replayed.map_err(|why| file.unusable(why))?;
        if is_last {
            // Archive files do not record lease renewals, so a lease that was kept alive could look
            // expired. Give each granted lease its full TTL.
            state.renew_granted_leases();
        }
        Ok(())
    }

    /// Returns the message for an error about this backup, with its URL.
    pub fn explain(&self, mut error: restore::Error) -> String {
        let url = self.url();
        if matches!(error, restore::Error::Wal(WalError::Corrupt { .. })) && etcd_snapshot::is_snapshot(self.path()) {
            return format!("{url} is an etcd snapshot; `raftkv restore` and `raftkv import` can read it");
        }
        // The path of a temporary copy means nothing to the operator.
        if let Some(file) = error.file_mut().filter(|file| *file == self.path()) {
            file.clone_from(&self.file.url);
        }
        error.to_string()
    }
}

impl LocalFile {
    pub fn path(&self) -> &Path {
        self.copy.as_ref().map_or(self.url.as_path(), |copy| copy.file.path())
    }

    fn name(&self) -> Option<FileName> {
        FileName::parse_file_name(self.url.file_name()?.to_str()?)
    }

    /// Decrypts `content`. Returns `None` if it is not encrypted and plaintext is allowed.
    pub fn decrypt<R: BufRead>(
        &self,
        content: R,
        identities: &Identities,
    ) -> Result<Option<impl Read + use<R>>, Error> {
        match identities.decrypt(content).map_err(|why| self.unusable(why))? {
            Some(plaintext) => Ok(Some(plaintext)),
            None if self.name().is_some_and(|name| name.is_encrypted) => {
                Err(self.unusable("it was renamed or replaced: its name ends with .age, but it is not encrypted"))
            }
            None => identities.accept_plaintext(&self.url).map(|()| None),
        }
    }

    /// Returns the plaintext.
    pub fn read(&self, identities: &Identities) -> Result<Vec<u8>, Error> {
        let stored = match &self.copy {
            Some(TemporaryCopy { file, range }) => {
                let mut stored = vec![0; (range.end - range.start) as usize];
                file.as_file().read_exact_at(&mut stored, range.start).map(|()| stored)
            }
            None => fs::read(&self.url),
        };
        let stored = stored.map_err(|why| self.unusable(why))?;
        if let Some(mut plaintext) = self.decrypt(&stored[..], identities)? {
            let mut content = Vec::with_capacity(stored.len());
            plaintext.read_to_end(&mut content).map_err(|why| Error::file("decrypt", &self.url, why))?;
            return Ok(content);
        }
        Ok(stored)
    }

    pub fn unusable(&self, why: impl Display) -> Error {
        Error::Unusable { url: self.url.clone(), why: why.to_string() }
    }
}
