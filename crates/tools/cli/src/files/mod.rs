//! Converts between the keys under a prefix and a directory tree, for the flag `--files` of
//! `import`, `export` and `watch`.
//!
//! A key is the prefix and a file's relative path, and its value is the file's content.

pub mod executables;
mod git;
mod manifest;
pub mod mirror;
pub mod names;
pub mod push;
mod read;
pub mod write;

use std::collections::BTreeMap;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::{env, io};

use raftkv_client::Range;

use crate::error::{CommandError, Result};

/// The keys under a prefix, without that prefix. The names are not checked yet.
pub type Keys = BTreeMap<Vec<u8>, Value>;

/// The value of a key. A clone shares the bytes.
#[derive(Debug, Clone)]
pub struct Value {
    pub bytes: Arc<[u8]>,
    pub create_revision: u64,
}

impl Value {
    /// Compares the bytes, but does not read them if they are shared.
    fn has_same_bytes(&self, other: &Value) -> bool {
        Arc::ptr_eq(&self.bytes, &other.bytes) || self.bytes == other.bytes
    }
}

/// Returns the prefix that a command with `--files` has selected.
pub fn prefix(ranges: &[Range]) -> Result<&[u8]> {
    match ranges {
        [Range::Prefix(prefix)] if prefix.ends_with(b"//") => Err(CommandError::usage(
            "the prefix for --files ends in //; remove one slash, or check for an empty variable",
        )),
        [Range::Prefix(prefix)] if prefix.ends_with(b"/") => Ok(prefix),
        [Range::Prefix(prefix)] if !prefix.is_empty() => Err(CommandError::usage(
            "--files needs a prefix that ends in /, because for example web would also select webhooks/",
        )),
        _ => Err(CommandError::usage("--files needs --prefix, and one prefix that ends in /")),
    }
}

/// Returns the absolute parent of a directory that is to be created, and the directory's name.
fn split(directory: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let absolute = path::absolute(directory)?;
    // The user's shell would stay in the deleted directory, and see no files.
    if env::current_dir().is_ok_and(|working| working == absolute) {
        return Err(io::Error::other("the working directory cannot be replaced; use a path inside it"));
    }
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => Ok((parent.to_owned(), name.into())),
        _ => Err(io::Error::other("the path must end in the name of a directory")),
    }
}

/// Returns a function that adds a path to an error.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
