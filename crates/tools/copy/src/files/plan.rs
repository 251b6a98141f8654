//! Compares a directory with its manifest and its keys, and decides on the steps of an update.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::Arc;

use rustix::fs::{Access, AtFlags, FileType, accessat, fstat};

use super::directory::{Directory, Status};
use super::journal::{Action, Step};
use super::manifest::{Entry, Manifest, Origin};
use super::mode::Mode;
use super::names::{SafePath, Tree, Unusable, split_name};
use super::state::State;
use super::{Notice, at};

/// The way from the current directory to the files of a tree.
pub struct Plan {
    /// What is in the way of new files, the new files, the changed ones, and then the deletions.
    pub steps: Vec<Step>,
    pub next: Manifest,
    pub skipped: Vec<(SafePath, Unusable)>,
    /// The changes of other programs that the steps overwrite.
    pub repairs: Vec<Notice>,
}

/// What is at the path of a directory.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Directory,
    /// Nothing, or a file that the update deletes.
    Free,
    Blocked(Unusable),
}

struct Planner<'a> {
    state: &'a State,
    current: &'a Manifest,
    places: BTreeMap<&'a [u8], Place>,
    /// The directory of the previous file. Sorted paths mostly share it.
    open: (&'a [u8], Directory),
    plan: Plan,
}

impl Plan {
    pub fn new(state: &State, current: &Manifest, tree: &Tree, origin: &Origin, mode: Mode) -> io::Result<Self> {
        let next = Manifest {
            origin: origin.clone(),
            access: Some(state.access),
            has_created_root: current.has_created_root,
            ..Manifest::default()
        };
        let plan = Plan { steps: Vec::new(), next, skipped: Vec::new(), repairs: Vec::new() };
        let places = BTreeMap::from([(&b""[..], Place::Directory)]);
        let mut planner = Planner { state, current, places, open: (b"", state.root.clone()), plan };

        for (path, value) in &tree.files {
            let mode = mode.of_file(tree.executables.contains(path.as_bytes()));
            planner.want_file(path, &value.bytes, mode).map_err(at(path.as_path()))?;
        }
        // So far, the planner has visited exactly the directories of the tree.
        let needed = planner.places.clone();
        for (path, entry) in current.files.iter().filter(|(path, _)| !tree.files.contains_key(*path)) {
            planner.drop_file(path, entry).map_err(at(path.as_path()))?;
        }
        for path in current.directories.iter().rev() {
            planner.keep_or_drop_directory(path).map_err(at(path.as_path()))?;
        }
        let mut plan = planner.plan;
        for (path, _) in needed.iter().filter(|(_, place)| **place == Place::Free) {
            let path = SafePath::new(path).expect("the parent of a safe path is safe");
            plan.next.directories.insert(path.clone());
            plan.steps.push((Action::AddDirectory, path));
        }

        let is_in_the_way = |path: &SafePath| {
            needed.contains_key(path.as_bytes())
                || path.parents().chain([path.as_bytes()]).any(|path| tree.files.contains_key(path))
        };
        // The sort is stable, so a directory is still added before its content, and removed after it.
        plan.steps.sort_by_cached_key(|(action, path)| match action {
            Action::Remove | Action::RemoveDirectory if is_in_the_way(path) => 0,
            Action::AddDirectory => 1,
            Action::Add => 2,
            Action::Replace => 3,
            Action::Remove | Action::RemoveDirectory => 4,
            Action::SetMode { .. } => 5,
        });
        Ok(plan)
    }
}

impl<'a> Planner<'a> {
    fn want_file(&mut self, path: &'a SafePath, bytes: &Arc<[u8]>, mode: u32) -> io::Result<()> {
        let own = self.current.files.get(path);
        let (action, entry) = match (self.find(path)?, own) {
            (Err(why), _) => {
                // The file is still the writer's if its directory returns.
                self.plan.next.files.extend(own.map(|own| (path.clone(), own.clone())));
                self.plan.skipped.push((path.clone(), why));
                return Ok(());
            }
            (Ok(Some(found)), Some(own)) if found.kind != FileType::Directory => {
                self.compare(path, found, own, bytes, mode)?
            }
            (Ok(Some(found)), None) if self.can_adopt(path, found, bytes)? => {
                self.compare(path, found, &Entry::new(bytes, found.mode), bytes, mode)?
            }
            (Ok(Some(found)), _) if found.kind != FileType::Directory || !self.has_only_own(path.as_bytes())? => {
                self.plan.skipped.push((path.clone(), Unusable::Collision));
                return Ok(());
            }
            (Ok(_), _) => {
                self.plan.repairs.extend(own.map(|_| Notice::Missing(path.clone())));
                (Some(Action::Add), Entry::new(bytes, mode))
            }
        };
        self.plan.steps.extend(action.map(|action| (action, path.clone())));
        self.plan.next.files.insert(path.clone(), entry);
        Ok(())
    }

    /// Returns whether another program's file, which was just found, equals its key.
    fn can_adopt(&self, path: &SafePath, found: Status, bytes: &[u8]) -> io::Result<bool> {
        let is_equal = self.read(path, found, bytes.len() as u64)?.as_deref() == Some(bytes);
        // On macOS, the file that was found as `a` may be the one of the key `A`.
        Ok(is_equal && self.open.1.names()?.iter().any(|name| name == split_name(path.as_bytes()).1))
    }

    /// Returns the action that gives one of the writer's files these bytes and this mode, and the
    /// file's next entry.
    fn compare(
        &mut self,
        path: &SafePath,
        found: Status,
        own: &Entry,
        bytes: &Arc<[u8]>,
        mode: u32,
    ) -> io::Result<(Option<Action>, Entry)> {
        if let Some((status, seen)) = &own.seen
            && (*status, own.mode) == (found, mode)
            && (Arc::ptr_eq(seen, bytes) || seen == bytes)
        {
            return Ok((None, own.clone()));
        }
        let content = self.read(path, found, own.size_bytes.max(bytes.len() as u64))?;
        let mut entry = Entry::new(bytes, mode);
        let owner = self.state.access.owner;
        // A command may give the files away with chown, so only a file's new writer insists on its owner.
        let is_new_writer =
            self.current.access.is_none_or(|access| access.owner != owner) || !self.current.files.contains_key(path);
        let action = if content.as_deref() != Some(&bytes[..]) || (is_new_writer && found.owner != owner) {
            Some(Action::Replace)
        } else if found.mode == mode {
            entry.seen = Some((found, bytes.clone()));
            None
        } else if found.links == 1 && found.owner == owner {
            Some(Action::SetMode { inode: found.inode, old: found.mode, new: mode })
        } else {
            // A chmod would also change a hard link outside of the tree.
            Some(Action::Replace)
        };
        if action.is_some() && is_edited(content.as_deref(), found, own) {
            self.plan.repairs.push(Notice::Edited(path.clone()));
        }
        Ok((action, entry))
    }

    fn drop_file(&mut self, path: &'a SafePath, own: &Entry) -> io::Result<()> {
        match self.find(path)? {
            Ok(Some(found)) if found.kind != FileType::Directory => {
                if is_edited(self.read(path, found, own.size_bytes)?.as_deref(), found, own) {
                    self.plan.repairs.push(Notice::Edited(path.clone()));
                }
                self.plan.steps.push((Action::Remove, path.clone()));
            }
            Ok(_) => {}
            Err(_) => drop(self.plan.next.files.insert(path.clone(), own.clone())),
        }
        Ok(())
    }

    /// Keeps even an empty directory unless a file needs its name, because file watches and bind mounts
    /// would not follow to a new one.
    fn keep_or_drop_directory(&mut self, path: &'a SafePath) -> io::Result<()> {
        if self.place(path.as_bytes())? != Place::Directory {
            return Ok(());
        }
        if path.parents().chain([path.as_bytes()]).any(|path| self.plan.next.files.contains_key(path)) {
            self.plan.steps.push((Action::RemoveDirectory, path.clone()));
        } else {
            self.plan.next.directories.insert(path.clone());
        }
        Ok(())
    }

    /// Returns what is at the path of a file, or why its directory is unusable.
    fn find(&mut self, path: &'a SafePath) -> io::Result<Result<Option<Status>, Unusable>> {
        let (parent, name) = split_name(path.as_bytes());
        if self.open.0 != parent {
            match self.place(parent)? {
                Place::Directory => self.open = (parent, self.state.root.descend(parent)?),
                Place::Free => return Ok(Ok(None)),
                Place::Blocked(why) => return Ok(Err(why)),
            }
        }
        self.open.1.status(name).map(Ok)
    }

    /// Reads the file that was just found, as far as it can equal a value of this size.
    /// Returns `None` if it is no regular file, or unreadable.
    fn read(&self, path: &SafePath, found: Status, size_bytes: u64) -> io::Result<Option<Vec<u8>>> {
        if found.kind != FileType::RegularFile {
            return Ok(None);
        }
        match self.open.1.read(split_name(path.as_bytes()).1, size_bytes + 1) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
            read => read.map(Some),
        }
    }

    fn place(&mut self, path: &'a [u8]) -> io::Result<Place> {
        if let Some(place) = self.places.get(path) {
            return Ok(*place);
        }
        let place = match self.place(split_name(path).0)? {
            Place::Directory => self.inspect(path)?,
            above => above,
        };
        self.places.insert(path, place);
        Ok(place)
    }

    fn inspect(&self, path: &[u8]) -> io::Result<Place> {
        let (parent, name) = self.state.root.locate(path)?;
        let Some(found) = parent.status(name)? else { return Ok(Place::Free) };
        let all = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
        Ok(if found.kind != FileType::Directory {
            if self.current.files.contains_key(path) { Place::Free } else { Place::Blocked(Unusable::Collision) }
        } else if found.device != Status::from(fstat(&parent)?).device {
            Place::Blocked(Unusable::Mount)
        } else if self.current.directories.contains(path) || accessat(&parent, name, all, AtFlags::empty()).is_ok() {
            Place::Directory
        } else {
            Place::Blocked(Unusable::Collision)
        })
    }

    /// Returns whether a directory and all that it contains belong to the writer.
    fn has_only_own(&self, path: &[u8]) -> io::Result<bool> {
        let mut unread = BTreeSet::from([path.to_vec()]);
        while let Some(path) = unread.pop_first() {
            if !self.current.directories.contains(&path[..]) {
                return Ok(false);
            }
            let directory = self.state.root.descend(&path)?;
            for name in directory.names()? {
                let inner = [&path[..], b"/", &name].concat();
                if directory.status(&name)?.is_some_and(|found| found.kind == FileType::Directory) {
                    unread.insert(inner);
                } else if !self.current.files.contains_key(&inner[..]) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

fn is_edited(content: Option<&[u8]>, found: Status, own: &Entry) -> bool {
    content.is_none_or(|content| Entry::new(content, found.mode) != *own)
}
