//! Asks Git which files of a tree it ignores, and recognizes the pointer files of Git LFS.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use raftkv_base::message::quote;

/// Git sets these for its hooks. They would select the hook's repository instead of the tree's.
const REPOSITORY_VARIABLES: [&str; 4] = ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR"];

/// The limit of the specification, `docs/spec.md` in Git LFS.
const LFS_POINTER_BYTES_MAX: usize = 1023;

/// Returns whether a file is the placeholder that a checkout without Git LFS has.
pub fn is_lfs_pointer(content: &[u8]) -> bool {
    if content.len() > LFS_POINTER_BYTES_MAX {
        return false;
    }
    let text = String::from_utf8_lossy(content);
    let mut lines = text.lines();
    lines.next() == Some("version https://git-lfs.github.com/spec/v1") && lines.any(|line| line.starts_with("oid "))
}

/// Returns those of `files` that Git ignores and does not track. They are in the tree `root`, and no
/// path leads through a symbolic link.
///
/// A checkout that ignores the whole tree has no say, because such a tree is build output. A
/// submodule has its own rules.
pub fn ignored<'f>(root: &Path, files: &[&'f Path]) -> io::Result<BTreeSet<&'f Path>> {
    let mut paths = BTreeSet::new();
    for directory in BTreeSet::from_iter(files.iter().flat_map(|file| file.ancestors().skip(1))) {
        if directory.starts_with(root) && is_checkout(directory)? {
            paths.extend(list_ignored(directory)?);
        }
    }
    if is_part_of_checkout(root)? {
        paths.extend(list_ignored(root)?);
    }
    // Git lists an ignored repository as one directory.
    Ok(files.iter().copied().filter(|file| file.ancestors().any(|path| paths.contains(path))).collect())
}

/// Returns whether `root` is a subdirectory of a checkout that does not ignore it.
fn is_part_of_checkout(root: &Path) -> io::Result<bool> {
    for directory in root.ancestors() {
        if !is_checkout(directory)? {
            continue;
        } else if directory == root {
            return Ok(false);
        }
        // An absolute path cannot be mistaken for a flag, or for the magic of a pathspec.
        let output = git(directory, &["check-ignore".as_ref(), "--quiet".as_ref(), root.as_os_str()])?;
        return match output.status.code() {
            Some(0) => Ok(false),
            Some(1) => Ok(true),
            _ => Err(failure(directory, &output)),
        };
    }
    // For example, a worktree is mounted in a container without its repository.
    match root.ancestors().find(|directory| directory.join(".git").exists() && directory.join(".gitignore").exists()) {
        Some(directory) => Err(io::Error::other(format!("git cannot read the repository of {}", quote(directory)))),
        None => Ok(false),
    }
}

/// Returns whether `directory` is the top of a checkout. A copied submodule has a `.git` that leads
/// nowhere.
fn is_checkout(directory: &Path) -> io::Result<bool> {
    let arguments = ["rev-parse", "--resolve-git-dir", ".git"].map(OsStr::new);
    Ok(directory.join(".git").exists() && git(directory, &arguments)?.status.success())
}

fn list_ignored(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let output = git(directory, &["ls-files", "-z", "--others", "--ignored", "--exclude-standard"].map(OsStr::new))?;
    if !output.status.success() {
        return Err(failure(directory, &output));
    }
    let names = output.stdout.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(|name| directory.join(OsStr::from_bytes(name))).collect())
}

fn git(directory: &Path, arguments: &[&OsStr]) -> io::Result<Output> {
    let mut command = Command::new("git");
    // A repository's configuration can name a program as its file system monitor.
    command.current_dir(directory).args(["-c", "core.fsmonitor="]).args(arguments);
    for name in REPOSITORY_VARIABLES {
        command.env_remove(name);
    }
    command.output().map_err(|error| io::Error::other(format!("cannot run git: {error}")))
}

fn failure(directory: &Path, output: &Output) -> io::Error {
    let message = Vec::from_iter(String::from_utf8_lossy(&output.stderr).split_whitespace()).join(" ");
    io::Error::other(format!("git has failed in {}: {message}", quote(directory)))
}
