//! Converts between the keys under a prefix and a directory tree, for the flag `--files` of
//! `import`, `export` and `watch`.
//!
//! A key is the prefix and a file's relative path, and its value is the file's content.

pub(crate) mod adopt;
mod directory;
mod executables;
mod git;
mod journal;
mod manifest;
pub mod mirror;
pub mod mode;
pub mod names;
mod plan;
pub mod push;
mod read;
mod state;
pub mod updater;
pub mod watcher;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use raftkv_base::message::{escape, escape_line};
use raftkv_client::Range;

use self::names::{STATE_DIRECTORY, SafePath, Unusable};
use crate::error::{CopyError, Result};

/// The keys under a prefix, without that prefix. The names are not checked yet.
pub type Keys = BTreeMap<Vec<u8>, Value>;

/// The value of a key. A clone shares the bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    pub bytes: Arc<[u8]>,
    pub create_revision: u64,
}

/// Why a directory cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("another `raftkv watch` is using it; stop that one first")]
    Busy { is_whole: bool },
    #[error("it has \"{}\", which raftkv has not created and which equals no key; move it away, or use another path", escape(.0, &[]))]
    OtherContent(Vec<u8>),
    #[error("it is a symbolic link; {0}")]
    Link(String),
    #[error("its {STATE_DIRECTORY} is not a directory that this user owns")]
    StateNotOwned,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Something that the operator of a directory should know, but that stops no update.
#[derive(Debug)]
enum Notice {
    /// This key gets no file.
    Skipped(Vec<u8>, Unusable),
    /// Another program has changed this file, and an update has replaced or deleted it.
    Edited(SafePath),
    /// Another program has deleted this file, and an update has restored it.
    Missing(SafePath),
    /// An interrupted update was taken back.
    Recovered,
}

impl Notice {
    fn text(self) -> String {
        match self {
            Notice::Skipped(key, why) => format!("skipping the key \"{}\", because {why}", escape_line(&key)),
            Notice::Edited(path) => {
                format!("discarding another program's changes to the file \"{}\"", escape_line(path.as_bytes()))
            }
            Notice::Missing(path) => format!("restoring the missing file \"{}\"", escape_line(path.as_bytes())),
            Notice::Recovered => "the last update was interrupted; the previous files are back".to_owned(),
        }
    }
}

/// Returns the prefix that a command with `--files` has selected.
pub fn prefix(ranges: &[Range]) -> Result<&[u8]> {
    match ranges {
        [Range::Prefix(prefix)] if prefix.ends_with(b"//") => {
            Err(CopyError::usage("the prefix for --files ends in //; remove one slash, or check for an empty variable"))
        }
        [Range::Prefix(prefix)] if prefix.ends_with(b"/") => Ok(prefix),
        [Range::Prefix(prefix)] if !prefix.is_empty() => Err(CopyError::usage(
            "--files needs a prefix that ends in /, because for example web would also select webhooks/",
        )),
        _ => Err(CopyError::usage("--files needs --prefix, and one prefix that ends in /")),
    }
}

/// Returns a function that adds a path to an error. A line break in the path is escaped.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", escape(path.as_os_str().as_encoded_bytes(), &[])))
}
