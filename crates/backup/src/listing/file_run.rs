//! Summarizes consecutive archive files, so that a listing does not grow with their number.
//!
//! A *run* is a series of archive files, each of which continues the previous one. A run ends at a
//! backup, at a branch, at a damaged file and at the end of an hour. So a listing can treat a whole
//! run as one link of the chain. Each file is named after the hashes at its start and its end.
//! These five archive files form the runs `a-c`, `c-e` and `e-f`:
//!
//! ```text
//! a-b ◀── b-c ◀────── c-d ◀── d-e ◀── e-f
//!         backup c ◀──┘
//! ```
//!
//! The last file is a run of its own, because a new leader may still upload `e-g`.

use std::collections::{BTreeMap, BTreeSet};

use crate::files::name::Hash;
use crate::{FileName, ListedFile};

/// One file, or consecutive archive files from one hour that are in the same condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileRun {
    pub first: FileName,
    pub last: ListedFile,
    pub files: u64,
}

impl FileRun {
    pub(crate) fn of(file: ListedFile) -> Self {
        FileRun { first: file.name, last: file, files: 1 }
    }

    /// Summarizes the files of one hour. No run continues past a hash in `boundaries`.
    pub(crate) fn summarize(files: &[ListedFile], boundaries: &BTreeSet<Hash>) -> Vec<FileRun> {
        // How many files start and end at each hash. More than one means a branch or a backup.
        let mut starts = BTreeMap::<Option<Hash>, usize>::new();
        let mut ends = BTreeMap::<Option<Hash>, usize>::new();
        for file in files {
            *starts.entry(file.name.previous()).or_default() += 1;
            *ends.entry(file.name.hash()).or_default() += 1;
        }
        let continues = |run: &FileRun, file: &ListedFile| {
            let link = run.hash();
            let follows = run.first.is_archive() && file.name.previous() == link;
            let is_alike = file.condition == run.last.condition
                && file.needs_key_to_verify() == run.last.needs_key_to_verify()
                && file.name.timeline == run.first.timeline;
            let is_only_link = starts.get(&link) == Some(&1) && ends.get(&link) == Some(&1);
            let is_boundary = link.is_some_and(|hash| boundaries.contains(&hash));
            let has_successor = starts.contains_key(&file.name.hash());
            follows && is_alike && is_only_link && !is_boundary && has_successor
        };

        let mut files = files.to_vec();
        files.sort_by_key(|file| (file.name.is_archive(), file.name.timeline, file.name.index));
        let mut runs = Vec::<FileRun>::new();
        for file in files {
            match runs.last_mut() {
                Some(run) if continues(run, &file) => run.push(file),
                _ => runs.push(FileRun::of(file)),
            }
        }
        runs
    }

    fn push(&mut self, file: ListedFile) {
        self.last = file;
        self.files += 1;
    }

    /// Finds this run's files in the listing of its hour. Returns `None` if a file has disappeared.
    pub(crate) fn find_files(&self, hour: &[ListedFile]) -> Option<Vec<ListedFile>> {
        let own = hour.iter().filter(|file| file.name.is_archive() && file.name.timeline == self.first.timeline);
        let by_hash = BTreeMap::from_iter(own.map(|file| (file.name.hash(), *file)));
        let mut files = vec![self.last];
        for _ in 1..self.files {
            let previous = files.last()?.name.previous();
            files.push(*by_hash.get(&previous)?);
        }
        files.reverse();
        if files[0].name.previous() == self.previous() { Some(files) } else { None }
    }

    /// Returns the hash at which the run starts, or `None` for a backup.
    pub(crate) fn previous(&self) -> Option<Hash> {
        self.first.previous()
    }

    /// Returns the hash at which the run ends, or `None` for a manual backup.
    pub(crate) fn hash(&self) -> Option<Hash> {
        self.last.name.hash()
    }
}

/// Returns the number of files in these runs.
pub fn count_files(runs: &[FileRun]) -> u64 {
    runs.iter().map(|run| run.files).sum()
}
