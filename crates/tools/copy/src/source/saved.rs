//! Keeps the source of an `undo` or a `revert` in a file while the command writes.
//!
//! The writes of a command enter the history, and can push out the revision that it restores. After
//! an interruption, the remaining keys would then be lost. So the command first saves that revision,
//! and the same command finds the file when it is repeated.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use raftkv_client::{Client, Error, Range};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tempfile::NamedTempFile;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{CopyError, Result};
use crate::observer::Observer;

/// The file for one command, cluster, revision and selection of keys. It may not exist.
pub struct SavedSource {
    pub revision: u64,
    path: PathBuf,
    observer: Observer,
}

impl SavedSource {
    pub async fn locate(
        client: &Client,
        command: &str,
        revision: u64,
        ranges: &[Range],
        observer: Observer,
    ) -> Result<Self, Error> {
        let selection = xxh3_64(json!([client.cluster_id().await?, ranges]).to_string().as_bytes());
        let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let state = state.unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".local/state"));
        let path = state.join(format!("raftkv/{command}-{revision}-{selection:016x}.json"));
        Ok(SavedSource { revision, path, observer })
    }

    /// Writes the file, which only its owner can read, and makes it durable.
    pub fn save(&self, source: &impl Serialize) -> Result<()> {
        let SavedSource { revision, path, .. } = self;
        if path.exists() {
            // An earlier run has saved it, and the past does not change.
            return Ok(());
        }
        let risk = format!("these writes may push revision {revision} out of the history");
        self.write(source).map_err(|error| {
            CopyError::File(format!(
                "nothing was written; {risk}, and it cannot be saved to {}: {error}. Set XDG_STATE_HOME to a \
                 writable directory",
                path.display()
            ))
        })?;
        self.observer.warn(format_args!(
            "{risk}, so it is saved to {} until the command succeeds. After an interruption, repeat the command \
             on this machine with that revision",
            path.display()
        ));
        Ok(())
    }

    fn write(&self, source: &impl Serialize) -> io::Result<()> {
        let directory = self.path.parent().expect("the path has a directory");
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let file = NamedTempFile::new_in(directory)?;
        let mut writer = BufWriter::new(file.as_file());
        serde_json::to_writer(&mut writer, source)?;
        writer.flush()?;
        drop(writer);
        file.persist(&self.path)?.sync_all()?;
        File::open(directory)?.sync_all()
    }

    /// Returns the source that an earlier run has saved, if there is one.
    pub fn load<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        if !self.path.exists() {
            // The directory is missing unless a command has ever saved its source.
            for other in self.path.parent().and_then(|directory| fs::read_dir(directory).ok()).into_iter().flatten() {
                self.observer.warn(format_args!(
                    "an unfinished command has saved its source to {}; repeat that command with the same keys to \
                     finish it",
                    other.map_err(|error| CopyError::File(error.to_string()))?.path().display()
                ));
            }
            return Ok(None);
        }
        let path = self.path.display();
        self.observer
            .warn(format_args!("the history no longer has revision {}; reading it from {path}", self.revision));
        let read = || Ok::<_, io::Error>(serde_json::from_reader(BufReader::new(File::open(&self.path)?))?);
        read().map(Some).map_err(|error| CopyError::File(format!("cannot read {path}: {error}")))
    }

    /// Deletes the file, once the command has succeeded.
    pub fn remove(&self) {
        if self.path.exists()
            && let Err(error) = fs::remove_file(&self.path)
        {
            self.observer.warn(format_args!(
                "warning: cannot delete {}, which is no longer needed: {error}",
                self.path.display()
            ));
        }
    }
}
