//! What a listing says about one backup or archive file: its name, its size and its condition.
//!
//! The condition follows from the file's [`Marker`]s, which are empty files beside it. So a listing
//! needs only names and sizes. A marker is only a hint, because a copy of the backup target (the
//! directory or bucket) may have stale markers, or lack some. Commands therefore decide by the
//! content of a file, and never delete a file because of a marker.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::name::is_hour_directory;
use crate::{Checksum, FileName, PARTIAL};

/// A backup or an archive file in a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedFile {
    pub name: FileName,
    pub size_bytes: u64,
    /// From the name or from a marker. Manual backups have none.
    pub checksum: Option<Checksum>,
    pub condition: FileCondition,
}

/// Whether a restore can use a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileCondition {
    /// No damage is known.
    Usable,
    /// Only `NAME.partial` exists: the file is being written to a directory, or was abandoned.
    Unfinished,
    /// Only a marker exists. Either the upload was never completed, or the file was deleted.
    Absent,
    Damaged(Damage),
}

/// What has happened to a file that was once verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Damage {
    Missing,
    WrongSize,
    /// The target returns other bytes, or refuses to return this file.
    Corrupt,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Damage::Missing => "is missing",
            Damage::WrongSize => "was truncated or replaced",
            Damage::Corrupt => "is corrupt or unreadable",
        })
    }
}

/// A file whose name says something about another file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Marker {
    /// `NAME.sSIZE-cHASH.checksum`, for a file that is named before its content is known, and so
    /// has no checksum in its own name. The marker is written before the file is complete, so that
    /// a failure never leaves a file without its marker.
    Checksum(Checksum),
    /// `NAME.corrupt`, which the leader adds and removes.
    Corrupt,
}

impl Marker {
    pub fn path(self, name: FileName) -> String {
        match self {
            Marker::Checksum(checksum) => format!("{name}.{checksum}.checksum"),
            Marker::Corrupt => format!("{name}.corrupt"),
        }
    }

    /// If `path` is a marker, returns the path of the file that it describes, and the marker.
    fn parse(path: &str) -> Option<(&str, Marker)> {
        match path.rsplit_once('.')? {
            (file, "corrupt") => Some((file, Marker::Corrupt)),
            (rest, "checksum") => {
                let (file, checksum) = rest.rsplit_once('.')?;
                Some((file, Marker::Checksum(Checksum::parse(checksum)?)))
            }
            _ => None,
        }
    }
}

/// What a target has of one file and its markers.
#[derive(Default)]
struct FoundFile {
    size_bytes: Option<u64>,
    checksums: Vec<Checksum>,
    is_partial: bool,
    is_corrupt: bool,
}

impl FoundFile {
    /// Returns the checksum in the file's marker. A large archive file has several markers if it
    /// was encrypted more than once. The file's size then usually tells which marker applies.
    fn checksum(&self) -> Option<Checksum> {
        let fitting = self.checksums.iter().filter(|checksum| Some(checksum.bytes) == self.size_bytes);
        match Vec::from_iter(fitting)[..] {
            [] => self.checksums.first().copied(),
            [only] => Some(*only),
            _ => None,
        }
    }
}

impl ListedFile {
    /// Combines files with their markers, given their paths and sizes. It leaves out other files.
    pub(crate) fn collect(entries: &[(String, u64)]) -> Vec<ListedFile> {
        let mut files = BTreeMap::<&str, FoundFile>::new();
        for (path, size_bytes) in entries {
            if let Some(path) = path.strip_suffix(PARTIAL) {
                files.entry(path).or_default().is_partial = true;
                continue;
            }
            match Marker::parse(path) {
                None => files.entry(path).or_default().size_bytes = Some(*size_bytes),
                Some((path, Marker::Corrupt)) => files.entry(path).or_default().is_corrupt = true,
                Some((path, Marker::Checksum(checksum))) => files.entry(path).or_default().checksums.push(checksum),
            }
        }

        let mut listed = Vec::new();
        for (path, found) in &files {
            if let Some(name) = FileName::parse(path) {
                listed.push(ListedFile::new(name, found));
            }
        }
        listed
    }

    fn new(name: FileName, found: &FoundFile) -> Self {
        let checksum = name.checksum.or_else(|| found.checksum());
        let condition = match found.size_bytes {
            None if found.is_partial => FileCondition::Unfinished,
            None => FileCondition::Absent,
            Some(bytes) if !has_right_size(bytes, checksum) => FileCondition::Damaged(Damage::WrongSize),
            Some(_) if found.is_corrupt => FileCondition::Damaged(Damage::Corrupt),
            Some(_) => FileCondition::Usable,
        };
        ListedFile { name, size_bytes: found.size_bytes.unwrap_or(0), checksum, condition }
    }

    /// Returns the file as usable if only a marker says that it is damaged.
    pub(crate) fn without_hints(self) -> Self {
        let may_be_intact = self.damage().is_some() && has_right_size(self.size_bytes, self.name.checksum);
        if may_be_intact { ListedFile { condition: FileCondition::Usable, ..self } } else { self }
    }

    /// Whether the file is encrypted and has no checksum, so that verifying it takes the private
    /// key.
    pub fn needs_key_to_verify(&self) -> bool {
        self.name.is_encrypted && self.checksum.is_none()
    }

    /// Whether the size agrees with the name and the markers.
    pub fn has_expected_size(&self) -> bool {
        has_right_size(self.size_bytes, self.checksum)
    }

    pub fn damage(&self) -> Option<Damage> {
        match self.condition {
            FileCondition::Damaged(damage) => Some(damage),
            FileCondition::Usable | FileCondition::Unfinished | FileCondition::Absent => None,
        }
    }
}

/// Whether a file of this size can be intact.
pub fn has_right_size(size_bytes: u64, checksum: Option<Checksum>) -> bool {
    checksum.map_or(size_bytes > 0, |checksum| checksum.bytes == size_bytes)
}

/// Returns the file that a path holds or describes. Returns `None` for a subdirectory that raftkv
/// has not created, such as an operator's copy.
pub fn subject_of(path: &str) -> Option<FileName> {
    let file_name = match path.rsplit_once('/') {
        Some((directory, file_name)) if is_hour_directory(directory) => file_name,
        Some(_) => return None,
        None => path,
    };
    let described = file_name.strip_suffix(PARTIAL).or(Marker::parse(file_name).map(|(file, _)| file));
    FileName::parse_file_name(described.unwrap_or(file_name))
}
