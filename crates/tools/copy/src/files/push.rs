//! Turns a directory tree into the source of an import, as Git has that tree.

use std::collections::BTreeSet;
use std::path::Path;

use bytesize::ByteSize;
use raftkv_base::counted;
use raftkv_base::message::{escape_line, flag_with_value, quote};
use raftkv_client::{Client, ListEntry, Range};

use super::read::{self, Listing, TreeFile};
use super::{executables, git};
use crate::error::{CopyError, Result};
use crate::reconcile::ReconcileOptions;
use crate::source::{Contents, PAGE_KEYS, TreeDetails};

/// The most files that an error names.
const NAMED_FILES_MAX: usize = 20;

/// A directory whose files are to become the keys under a prefix.
pub struct Push<'a> {
    pub client: &'a Client,
    pub directory: &'a Path,
    pub prefix: &'a [u8],
    pub options: &'a ReconcileOptions,
    /// Whether a file that Git ignores may become a new key.
    pub includes_ignored: bool,
}

impl Push<'_> {
    /// Checks the files, and returns their keys and the list of the executable ones.
    pub async fn read(&self) -> Result<Contents> {
        let listing = read::list(self.directory, self.prefix, &|key| self.options.excludes(key))?;
        if listing.files.is_empty() {
            return Err(CopyError::Failed(format!(
                "nothing was written, because {} has no files; check the checkout, or use `raftkv del` to delete all keys",
                quote(self.directory)
            )));
        }
        let range = Range::Prefix(self.prefix.to_vec());
        if !self.includes_ignored {
            self.check_ignored(&range, &listing).await?;
        }
        let bytes_max = self.client.history(&range, None, 1, None).await?.value_bytes_max as u64;
        refuse(
            listing.files.iter().filter(|file| file.size_bytes > bytes_max).map(|file| &file.key[..]),
            &format!("the size limit of {} rules out", ByteSize(bytes_max)),
            "See --max-value-bytes",
        )?;

        let mut entries = listing.files.iter().map(|file| file.read(bytes_max)).collect::<Result<Vec<_>>>()?;
        refuse(
            entries.iter().filter(|entry| git::is_lfs_pointer(&entry.value)).map(|entry| &entry.key[..]),
            "the checkout has only a Git LFS pointer for",
            "Run `git lfs pull`",
        )?;
        let key = [self.prefix, executables::NAME].concat();
        if let Some(value) = self.list_executables(&key, &listing.files).await? {
            entries.push(ListEntry { key: key.clone(), value, ..ListEntry::default() });
        }
        entries.sort_by(|one, other| one.key.cmp(&other.key));
        let Listing { empty_directories, excluded, .. } = listing;
        let tree = TreeDetails { empty_directories, excluded, executables_key: Some(key) };
        Ok(Contents { tree, ..Contents::whole(entries, 0) })
    }

    /// Fails if the push would create a key for a file that Git ignores, such as `.env`. A key that
    /// exists was accepted before.
    async fn check_ignored(&self, range: &Range, listing: &Listing) -> Result<()> {
        let existing = self.existing_keys(range).await?;
        let new = Vec::from_iter(listing.files.iter().filter(|file| !existing.contains(&file.key)));
        if new.is_empty() {
            return Ok(());
        }
        let paths = Vec::from_iter(new.iter().flat_map(|file| file.paths()));
        let ignored = git::ignored(&listing.root, &paths).map_err(|error| {
            CopyError::File(format!(
                "nothing was written, because it is unknown whether Git ignores the new files. Add --include-ignored \
                 to push them anyway, or fix this: {error}"
            ))
        })?;
        refuse(
            new.iter().filter(|file| file.paths().any(|path| ignored.contains(path))).map(|file| &file.key[..]),
            "Git ignores",
            "Such files often hold secrets. Add --include-ignored to push them",
        )
    }

    async fn existing_keys(&self, range: &Range) -> Result<BTreeSet<Vec<u8>>> {
        let mut keys = BTreeSet::new();
        let mut cursor = None;
        loop {
            let page = self.client.list(range, true, None, PAGE_KEYS.get(), cursor.as_deref()).await?;
            keys.extend(page.kvs.into_iter().map(|entry| entry.key));
            cursor = page.cursor;
            if cursor.is_none() {
                return Ok(keys);
            }
        }
    }

    /// Returns the new value of the list at `key`. An excluded file keeps the bit that it has there.
    async fn list_executables(&self, key: &[u8], files: &[TreeFile]) -> Result<Option<Vec<u8>>> {
        let current = self.client.get(key).await?;
        let listed = current.iter().flat_map(|found| executables::decode(&found.value));
        let kept = listed.filter(|name| self.options.excludes(&[self.prefix, name].concat()));
        let pushed = files.iter().filter(|file| file.is_executable).map(|file| &file.key[self.prefix.len()..]);
        Ok(executables::encode(kept.chain(pushed)))
    }
}

/// Fails if there are any `keys`, and names them. Their number completes the sentence `why`.
fn refuse<'k>(keys: impl Iterator<Item = &'k [u8]>, why: &str, advice: &str) -> Result<()> {
    let keys = Vec::from_iter(keys);
    let Some(first) = keys.first() else { return Ok(()) };
    let mut names = String::from_iter(keys.iter().take(NAMED_FILES_MAX).map(|key| format!("\n  {}", escape_line(key))));
    if keys.len() > NAMED_FILES_MAX {
        names += "\n  …";
    }
    Err(CopyError::Failed(format!(
        "nothing was written, because {why} {}:{names}\n{advice}, or leave out a file or a directory, as in {}",
        counted(keys.len(), "file"),
        flag_with_value("--exclude", escape_line(first))
    )))
}
