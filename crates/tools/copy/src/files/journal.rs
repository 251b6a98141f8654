//! Carries out an update so that it can be taken back, after a failed check as after a crash.
//!
//! 1. The new files, links to the files that they replace, and the next manifest become durable.
//! 2. The journal, which lists the steps, becomes durable.
//! 3. The steps run in one burst, and their directories are synced.
//! 4. The commit renames the next manifest.
//!
//! While both the journal and the next manifest exist, [`finish`] undoes the steps. A rename is
//! atomic, so the files in `.raftkv` show whether its step has happened. The undo therefore works for
//! any subset of the steps, and can itself be interrupted and repeated.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{FileType, fstat};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::at;
use super::directory::{Directory, Status, is_obstacle};
use super::manifest::Manifest;
use super::names::{SafePath, Tree, split_name};
use super::state::{JOURNAL, MANIFEST, NEXT_MANIFEST, State};

/// One change of the tree.
pub type Step = (Action, SafePath);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    AddDirectory,
    Add,
    Replace,
    SetMode { inode: u64, old: u32, new: u32 },
    Remove,
    RemoveDirectory,
}

fn new_name(step: usize) -> Vec<u8> {
    format!("new-{step}").into_bytes()
}

fn old_name(step: usize) -> Vec<u8> {
    format!("old-{step}").into_bytes()
}

/// Makes the tree match `next`, but does not commit. Returns the new files whose path has turned out
/// to be unusable, and removes them from `next`.
pub fn apply(
    state: &State,
    steps: Vec<Step>,
    tree: &Tree,
    next: &mut Manifest,
    stop: &CancellationToken,
) -> io::Result<Vec<SafePath>> {
    let steps = prepare(state, steps, tree, next, stop)?;
    state.write(NEXT_MANIFEST, next)?;
    state.publish(JOURNAL, &steps)?;

    let mut rejected = Vec::new();
    for (number, (action, path)) in steps.iter().enumerate() {
        match run(state, number, *action, path) {
            Err(error) if *action == Action::Replace || !is_obstacle(&error) => return Err(at(path.as_path())(error)),
            Err(_) if *action == Action::Add => rejected.push(path.clone()),
            // Another program has been faster, for example with a file in a directory that was empty.
            Ok(()) | Err(_) => {}
        }
    }
    sync_parents(state, &steps)?;
    if !rejected.is_empty() {
        for path in &rejected {
            next.files.remove(path);
        }
        state.write(NEXT_MANIFEST, next)?;
    }
    for (_, path) in &steps {
        refresh_status(state, path, next);
    }
    Ok(rejected)
}

/// Creates the durable files in `.raftkv` for the steps. Returns the steps as they are numbered there.
fn prepare(
    state: &State,
    planned: Vec<Step>,
    tree: &Tree,
    next: &mut Manifest,
    stop: &CancellationToken,
) -> io::Result<Vec<Step>> {
    let check_stop = || if stop.is_cancelled() { Err(ErrorKind::Interrupted) } else { Ok(()) };
    let mut steps = Vec::new();
    for (mut action, path) in planned {
        check_stop()?;
        let mut replaced = None;
        if action == Action::Replace {
            let (parent, name) = state.root.locate(path.as_bytes()).map_err(at(path.as_path()))?;
            replaced = parent.status(name).map_err(at(path.as_path()))?;
            // Some file systems have no hard links, and Linux denies one to another user's file.
            if parent.hard_link(name, &state.private, &old_name(steps.len())).is_err() {
                steps.push((Action::Remove, path.clone()));
                action = Action::Add;
            }
        }
        let name = new_name(steps.len());
        if action == Action::AddDirectory {
            state.private.create_directory(&name, state.access.directory_mode).map_err(at(path.as_path()))?;
        } else if let (Action::Add | Action::Replace, Some(entry)) = (action, next.files.get_mut(&path)) {
            let bytes = &tree.files[&path].bytes;
            let file = state.private.write(&name, bytes, entry.mode).map_err(at(path.as_path()))?;
            if let Some(replaced) = replaced {
                date_after(&file, replaced).map_err(at(path.as_path()))?;
            }
            entry.seen = Some((fstat(&file)?.into(), bytes.clone()));
        }
        steps.push((action, path));
    }
    // The fsyncs come last, so that the file system can commit many changes at once.
    for (number, (action, path)) in steps.iter().enumerate() {
        check_stop()?;
        if matches!(action, Action::AddDirectory | Action::Add | Action::Replace) {
            state.private.open_file(&new_name(number)).and_then(|new| new.sync_all()).map_err(at(path.as_path()))?;
        }
    }
    Ok(steps)
}

/// Gives a file a later whole second than the one that it replaces. Python's bytecode cache and nginx's
/// ETag compare only that second and the size.
fn date_after(file: &File, replaced: Status) -> io::Result<()> {
    let (seconds, _) = replaced.modified;
    if file.metadata()?.mtime() <= seconds
        && let Some(later) = UNIX_EPOCH.checked_add(Duration::from_secs(seconds.unsigned_abs() + 1))
    {
        file.set_modified(later)?;
    }
    Ok(())
}

fn run(state: &State, number: usize, action: Action, path: &SafePath) -> io::Result<()> {
    let (parent, name) = state.root.locate(path.as_bytes())?;
    match action {
        // For example, macOS takes `A` and `a` for the same file.
        Action::AddDirectory | Action::Add if parent.has(name)? => Err(ErrorKind::AlreadyExists.into()),
        Action::AddDirectory | Action::Add | Action::Replace => state.private.rename(&new_name(number), &parent, name),
        Action::SetMode { inode, new, .. } => set_mode(&parent, name, inode, new),
        Action::Remove => parent.rename(name, &state.private, &old_name(number)),
        Action::RemoveDirectory => parent.remove_empty_directory(name),
    }
}

fn undo(state: &State, number: usize, action: Action, path: &SafePath) -> io::Result<()> {
    let (new, old) = (new_name(number), old_name(number));
    match action {
        Action::AddDirectory | Action::Add if state.private.has(&new)? => Ok(()),
        Action::Replace | Action::Remove if !state.private.has(&old)? => Ok(()),
        Action::AddDirectory => {
            let (parent, name) = state.root.locate(path.as_bytes())?;
            parent.remove_empty_directory(name)
        }
        Action::Add => {
            let (parent, name) = state.root.locate(path.as_bytes())?;
            let is_directory = parent.status(name)?.is_some_and(|found| found.kind == FileType::Directory);
            if is_directory { Ok(()) } else { parent.rename(name, &state.private, &new) }
        }
        Action::Replace | Action::Remove => {
            let mut parent = state.root.clone();
            for (_, name) in path.parents().map(split_name) {
                if !parent.has(name)? {
                    parent.create_directory(name, state.access.directory_mode)?;
                }
                parent = parent.child(name)?;
            }
            state.private.rename(&old, &parent, split_name(path.as_bytes()).1)
        }
        Action::SetMode { inode, old, .. } => {
            let (parent, name) = state.root.locate(path.as_bytes())?;
            set_mode(&parent, name, inode, old)
        }
        Action::RemoveDirectory => {
            let (parent, name) = state.root.locate(path.as_bytes())?;
            parent.create_directory(name, state.access.directory_mode).map(drop)
        }
    }
}

/// Changes the mode of a file, unless another file has taken its place.
fn set_mode(parent: &Directory, name: &[u8], inode: u64, mode: u32) -> io::Result<()> {
    let file = parent.open_file(name)?;
    if Status::from(fstat(&file)?).inode != inode {
        return Ok(());
    }
    file.set_permissions(PermissionsExt::from_mode(mode))?;
    file.sync_all()
}

/// Makes the steps, or their undo, durable.
fn sync_parents(state: &State, steps: &[Step]) -> io::Result<()> {
    let parents = steps.iter().flat_map(|(_, path)| path.parents());
    for parent in BTreeSet::from_iter(parents.chain([&b""[..]])) {
        match state.root.descend(parent) {
            Err(error) if is_obstacle(&error) => {}
            directory => directory?.sync()?,
        }
    }
    Ok(())
}

/// Records the status that a new file has after its rename. If another program has edited the file
/// already, the outdated status stays, and makes the next update read the file.
fn refresh_status(state: &State, path: &SafePath, next: &mut Manifest) {
    if let Some((seen, _)) = next.files.get_mut(path).and_then(|entry| entry.seen.as_mut())
        && let Ok(Some(found)) = state.root.locate(path.as_bytes()).and_then(|(parent, name)| parent.status(name))
        && (found.inode, found.size_bytes, found.modified) == (seen.inode, seen.size_bytes, seen.modified)
    {
        *seen = found;
    }
}

/// Makes the applied update the one to which later rollbacks return. [`finish`] must follow.
pub fn commit(state: &State) -> io::Result<()> {
    state.private.rename(NEXT_MANIFEST, &state.private, MANIFEST)
}

/// Takes back an update that is not committed, and deletes the remains of any update. Returns whether
/// it has taken one back.
pub fn finish(state: &State) -> io::Result<bool> {
    let mut is_undone = false;
    if let Some(steps) = state.load::<Vec<Step>>(JOURNAL)? {
        is_undone = state.private.has(NEXT_MANIFEST)?;
        if is_undone {
            for (number, (action, path)) in steps.iter().enumerate().rev() {
                match undo(state, number, *action, path) {
                    // Another program's file stays. The next update reports it if it blocks a key.
                    Err(error) if is_obstacle(&error) => {}
                    undone => undone.map_err(at(path.as_path()))?,
                }
            }
            sync_parents(state, &steps)?;
        }
        // The outcome must be durable before the journal goes, and that before the files that it names.
        state.private.sync()?;
        state.private.remove_all(JOURNAL)?;
        state.private.sync()?;
    }
    for name in state.private.names()?.iter().filter(|name| *name != MANIFEST) {
        state.private.remove_all(name)?;
    }
    Ok(is_undone)
}
