//! Tests the compatibility promise of `docs/compatibility.md`.
//!
//! `tests/formats/<version>/` holds what each release wrote, as text, and this version must read
//! all of it. A test fails if this version writes a format that is not recorded. Then, and before
//! each release, record the current version:
//!
//! ```text
//! RECORD_FORMATS=v0.2 cargo test --test cluster formats::record -- --ignored
//! ```
//!
//! Delete the directory of an unreleased version to record it again. Never do that for a released one.
//! The tests of `raftkv-log` check the `peer-*.txt` files,
//! which are written by hand and only for a new version of the peer protocol.

mod backups;
mod directories;
mod upgrade;

use std::fs;
use std::path::{Path, PathBuf};

use crate::pages::root;

fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut found = Vec::from_iter(entries.filter(|path| path.is_dir()));
    found.sort();
    found
}

/// Returns the directories of the recorded versions, oldest first.
fn versions() -> Vec<PathBuf> {
    subdirectories(&root().join("tests/formats"))
}

#[test]
#[ignore = "it writes to tests/formats"]
fn record() {
    let name = std::env::var("RECORD_FORMATS").expect("RECORD_FORMATS names the version");
    let version = root().join("tests/formats").join(name);
    assert!(!version.exists(), "{} exists; a version is recorded only once", version.display());
    directories::record(&version);
    backups::record(&version);
}
