//! Keeps the ordinary files in a directory equal to the keys under a prefix.
//!
//! An update has two phases. [`Mirror::apply`] puts the new files at their real paths, where a check
//! can read them. Then either [`Mirror::commit`] keeps them, or [`Mirror::roll_back`] restores the
//! previous ones. After a crash in between, [`Mirror::open`] does the latter.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::{io, mem};

use tokio_util::sync::CancellationToken;

use super::adopt::adopt;
use super::directory::is_obstacle;
use super::manifest::Manifest;
pub use super::manifest::Origin;
use super::mode::Mode;
use super::names::{SafePath, Tree, Unusable};
use super::plan::Plan;
use super::state::{MANIFEST, State};
use super::{Error, Keys, Notice, journal};
use crate::observer::Observer;

/// The keys under a prefix at one revision.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub origin: Origin,
    pub revision: u64,
    pub keys: Keys,
}

/// What [`Mirror::apply`] has done.
pub enum Outcome {
    /// Nothing, because the snapshot has no files, and is not from the origin of the current ones.
    /// That usually means a wrong address or prefix, or a cluster that is still to be restored.
    EmptyOtherOrigin,
    /// The directory has the snapshot. If it has changed, a commit or a rollback must follow.
    Applied { has_changed: bool, counts: Counts },
}

/// How many keys have a file, and how many have none.
#[derive(Debug, Clone, Copy)]
pub struct Counts {
    pub files: usize,
    pub skipped: usize,
}

/// A directory that no other writer can change.
pub struct Mirror {
    path: PathBuf,
    mode: Mode,
    state: State,
    /// `None` until the directory's content has been adopted.
    manifest: Option<Manifest>,
    phase: Phase,
    /// The skipped keys that have been reported.
    reported: BTreeSet<Vec<u8>>,
    notices: Vec<Notice>,
}

enum Phase {
    /// The directory matches the manifest.
    Settled,
    /// The directory matches this manifest, which is not committed.
    Applied(Manifest),
    /// An update is incomplete, and has not been taken back yet.
    Mixed,
}

impl Mirror {
    /// Locks a directory, and takes back the update that a crash has interrupted.
    pub fn open(path: &Path, mode: Mode) -> Result<Self, Error> {
        let state = State::open(path, mode)?;
        let notices = Vec::from_iter(journal::finish(&state)?.then_some(Notice::Recovered));
        let (manifest, reported) = (state.load(MANIFEST)?, BTreeSet::new());
        Ok(Mirror { path: path.to_owned(), mode, state, manifest, phase: Phase::Settled, reported, notices })
    }

    /// Returns whether the directory has exactly one committed revision.
    pub fn is_whole(&self) -> io::Result<bool> {
        self.state.is_whole()
    }

    /// Warns about what the mirror has noticed since the last call. Each skipped key gets only one
    /// warning.
    pub(crate) fn report_notices(&mut self, observer: Observer) {
        for notice in self.notices.drain(..) {
            observer.warn(format_args!("warning: {}", notice.text()));
        }
    }

    /// Gives the directory the files of a snapshot. After a failure or a `stop`, it is as before.
    pub fn apply(&mut self, snapshot: &Snapshot, stop: &CancellationToken) -> Result<Outcome, Error> {
        if !self.state.is_in_place() {
            self.reopen()?;
        }
        self.roll_back()?;
        let outcome = self.try_apply(snapshot, stop);
        match outcome {
            Err(Error::OtherContent(_)) => self.state.remove()?,
            Err(_) => self.roll_back()?,
            Ok(_) => {}
        }
        outcome
    }

    fn try_apply(&mut self, snapshot: &Snapshot, stop: &CancellationToken) -> Result<Outcome, Error> {
        let mut tree = Tree::new(&snapshot.keys);
        let current = match &mut self.manifest {
            Some(manifest) => manifest,
            None => {
                let (origin, has_created_root) = (snapshot.origin.clone(), self.state.has_created_root);
                let adopted = Manifest { origin, has_created_root, ..adopt(&self.state.root, &tree)? };
                // From now on, the files of other programs are no reason to refuse the directory.
                self.state.publish(MANIFEST, &adopted)?;
                self.manifest.insert(adopted)
            }
        };
        if current.origin != snapshot.origin && tree.files.is_empty() && !current.files.is_empty() {
            return Ok(Outcome::EmptyOtherOrigin);
        }

        let Plan { steps, mut next, mut skipped, repairs } =
            Plan::new(&self.state, current, &tree, &snapshot.origin, self.mode)?;
        let has_changed = !steps.is_empty() || next != *current;
        if has_changed {
            self.phase = Phase::Mixed;
            let rejected = journal::apply(&self.state, steps, &tree, &mut next, stop)?;
            skipped.extend(rejected.into_iter().map(|path| (path, Unusable::FileSystem)));
            self.phase = Phase::Applied(next);
        } else {
            *current = next;
        }

        let files = tree.files.len() - skipped.len();
        tree.skipped.extend(skipped.into_iter().map(|(path, why)| (path.as_bytes().to_vec(), why)));
        let unreported = tree.skipped.iter().filter(|(name, _)| !self.reported.contains(*name));
        let notice =
            |(name, why): (&Vec<u8>, &Unusable)| Notice::Skipped([&snapshot.origin.prefix[..], name].concat(), *why);
        self.notices.extend(unreported.map(notice).chain(repairs));
        self.reported = tree.skipped.into_keys().collect();
        Ok(Outcome::Applied { has_changed, counts: Counts { files, skipped: self.reported.len() } })
    }

    /// Keeps the applied files. After a failure, [`Mirror::roll_back`] must follow.
    pub fn commit(&mut self) -> io::Result<()> {
        match mem::replace(&mut self.phase, Phase::Mixed) {
            Phase::Applied(next) => {
                if self.manifest.as_ref().is_none_or(|current| current.access != next.access) {
                    self.set_directory_access(&next)?;
                }
                journal::commit(&self.state)?;
                self.manifest = Some(next);
                journal::finish(&self.state)?;
                self.phase = Phase::Settled;
            }
            other => self.phase = other,
        }
        Ok(())
    }

    /// Restores the files of the last commit.
    pub fn roll_back(&mut self) -> io::Result<()> {
        if !matches!(self.phase, Phase::Settled) {
            self.phase = Phase::Mixed;
            journal::finish(&self.state)?;
            self.phase = Phase::Settled;
        }
        Ok(())
    }

    /// Deletes the writer's state. The files then belong to no writer.
    pub fn remove_state(self) -> io::Result<()> {
        self.state.remove()
    }

    /// Continues after an operator has deleted the directory, or only `.raftkv`.
    fn reopen(&mut self) -> Result<(), Error> {
        let mut reopened = Mirror::open(&self.path, self.mode)?;
        if let (None, Some(manifest)) = (&reopened.manifest, &self.manifest)
            && reopened.state.root.is_same(&self.state.root)?
        {
            reopened.state.publish(MANIFEST, manifest)?;
            reopened.manifest = self.manifest.take();
        }
        *self = reopened;
        Ok(())
    }

    /// Gives the writer's directories its mode and its group, which may differ from the previous
    /// writer's.
    fn set_directory_access(&self, manifest: &Manifest) -> io::Result<()> {
        let (user, group) = self.state.access.owner;
        let root = manifest.has_created_root.then_some(&b""[..]);
        for path in manifest.directories.iter().map(SafePath::as_bytes).chain(root) {
            let directory = match self.state.root.descend(path) {
                Err(error) if is_obstacle(&error) => continue,
                directory => directory?,
            };
            let found = directory.0.metadata()?;
            if found.uid() == user {
                if found.gid() != group {
                    fchown(&directory, None, Some(group))?;
                }
                directory.set_mode(self.state.access.directory_mode)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
