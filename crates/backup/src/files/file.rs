//! What a listing says about one backup or archive file: its name, its size and its condition.
//!
//! The condition follows from the file's [`Marker`]s, so a listing needs to read no file.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Checksum, Name, PARTIAL};

/// A backup or an archive file in a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedFile {
    pub name: Name,
    pub size_bytes: u64,
    /// From the name or from a marker. Manual backups have none.
    pub checksum: Option<Checksum>,
    pub condition: Condition,
}

/// Whether a restore can use a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// No damage is known.
    Usable,
    /// The file is being written, or was abandoned before it was verified.
    Unfinished,
    Damaged(Damage),
}

/// What has happened to a file that was once verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Damage {
    /// Only a marker is left.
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
    /// `NAME.partial`
    Partial,
    /// `NAME.sSIZE-cHASH.checksum`, for a file that gets its name before its content is known.
    Checksum(Checksum),
    /// `NAME.corrupt`
    Corrupt,
}

impl Marker {
    pub fn path(self, name: Name) -> String {
        match self {
            Marker::Partial => format!("{name}{PARTIAL}"),
            Marker::Checksum(checksum) => format!("{name}.{checksum}.checksum"),
            Marker::Corrupt => format!("{name}.corrupt"),
        }
    }

    /// If `path` is a marker, returns the path of the file that it describes, and the marker.
    fn parse(path: &str) -> Option<(&str, Marker)> {
        match path.rsplit_once('.')? {
            (file, "partial") => Some((file, Marker::Partial)),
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
struct Found {
    size_bytes: Option<u64>,
    checksums: Vec<Checksum>,
    is_partial: bool,
    is_corrupt: bool,
}

impl ListedFile {
    /// Combines files with their markers, given their paths and sizes. It leaves out other files.
    pub(crate) fn collect(entries: &[(String, u64)]) -> Vec<ListedFile> {
        let mut files = BTreeMap::<&str, Found>::new();
        for (path, size_bytes) in entries {
            match Marker::parse(path) {
                None => files.entry(path).or_default().size_bytes = Some(*size_bytes),
                Some((path, Marker::Partial)) => files.entry(path).or_default().is_partial = true,
                Some((path, Marker::Corrupt)) => files.entry(path).or_default().is_corrupt = true,
                Some((path, Marker::Checksum(checksum))) => files.entry(path).or_default().checksums.push(checksum),
            }
        }

        let mut listed = Vec::new();
        for (path, found) in &files {
            if let Some(name) = Name::parse(path) {
                listed.push(ListedFile::new(name, found));
            }
        }
        listed
    }

    fn new(name: Name, found: &Found) -> Self {
        // Several checksums mean that two members have each encrypted the same large archive file,
        // and either may have written last. A missing file keeps a checksum, so that a deletion can
        // find that marker.
        let is_ambiguous = found.checksums.len() > 1 && found.size_bytes.is_some();
        let checksum = if is_ambiguous { None } else { name.checksum.or(found.checksums.first().copied()) };
        let condition = match found.size_bytes {
            _ if found.is_partial => Condition::Unfinished,
            None => Condition::Damaged(Damage::Missing),
            Some(bytes) if !has_right_size(bytes, checksum) => Condition::Damaged(Damage::WrongSize),
            Some(_) if found.is_corrupt => Condition::Damaged(Damage::Corrupt),
            Some(_) => Condition::Usable,
        };
        ListedFile { name, size_bytes: found.size_bytes.unwrap_or(0), checksum, condition }
    }

    /// Whether the file is encrypted and has no checksum, so that verifying it takes the private
    /// key.
    pub fn needs_key_to_verify(&self) -> bool {
        self.name.is_encrypted && self.checksum.is_none()
    }

    pub fn damage(&self) -> Option<Damage> {
        match self.condition {
            Condition::Damaged(damage) => Some(damage),
            Condition::Usable | Condition::Unfinished => None,
        }
    }
}

/// Whether a file of this size can be intact.
pub fn has_right_size(size_bytes: u64, checksum: Option<Checksum>) -> bool {
    checksum.map_or(size_bytes > 0, |checksum| checksum.bytes == size_bytes)
}
