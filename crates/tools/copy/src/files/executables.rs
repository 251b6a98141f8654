//! The reserved key that lists the executable files under a prefix.
//!
//! The list is an ordinary key, so a push, an undo and a backup carry it along with the files. It
//! exists only if there are executable files.

use std::collections::BTreeSet;

/// The name of the key, after the prefix.
///
/// It is a valid path to the commands of 0.8, which write it as a hidden file. With an invalid one,
/// their `export --files` would fail.
pub const NAME: &[u8] = b".raftkv/executables";

/// Returns the key's value for these relative paths, or `None` if the key must not exist.
///
/// The paths are sorted, and each ends in a NUL byte, which no path can contain.
pub fn encode<'a>(paths: impl IntoIterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let mut value = Vec::new();
    for path in BTreeSet::from_iter(paths) {
        value.extend_from_slice(path);
        value.push(0);
    }
    (!value.is_empty()).then_some(value)
}

/// Returns the paths in the key's value. They are unchecked, and may name files that do not exist.
pub fn decode(value: &[u8]) -> BTreeSet<&[u8]> {
    value.split(|byte| *byte == 0).filter(|path| !path.is_empty()).collect()
}
