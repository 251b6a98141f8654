//! The names of full backups and of archive files, which are incremental backups.
//!
//! A name says which cluster wrote the file, which moment the file ends at, and which file it
//! continues. So listing, retention and planning a restore need neither the content nor a private
//! key.
//!
//! The schedule writes each file into the directory of its hour, such as `raftkv-ID-20260301T14Z/`.
//! Manual backups, which `raftkv backup` takes, are beside those directories.

use std::fmt;

use raftkv_log::ClusterId;
use raftkv_store::backup::JournalPosition;
use raftkv_store::moment::Time;
use sha2::{Digest, Sha256};

use crate::{Checksum, TimelineId};

/// A name such as `raftkv-5f0c2a9be1d34c77-20260301T140000.250Z-i5120-r4711.manual.backup`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileName {
    pub cluster_id: ClusterId,
    /// When a backup was taken, or the time of the last change in an archive file.
    pub time: Time,
    /// Orders the files of a cluster in one target. This is the log index at the file's end, but a
    /// backup may get a higher index so that it sorts last. See
    /// [`Listing::next_index`](crate::Listing::next_index).
    pub index: u64,
    /// The last revision in the file.
    pub revision: u64,
    pub kind: FileKind,
    /// Adds `.age` to the name.
    pub is_encrypted: bool,
    /// Adds `-tID` after the time, unless it is the first timeline.
    pub timeline: TimelineId,
    /// The number of keys at the end of the file, if it is known. Adds `-kN` before the index.
    pub keys: Option<u64>,
    /// The checksum, if it is part of the name. Only the names of archive files can have it.
    pub checksum: Option<Checksum>,
    /// Whether this file of the schedule is outside the directory of its hour. That happens if the
    /// target was copied without its subdirectories.
    pub is_at_top_level: bool,
}

/// What a file contains. Retention leaves manual backups alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// `….manual.backup`
    Manual,
    /// `…-HASH.backup`
    Scheduled { hash: Hash },
    /// `…-PREVIOUS-HASH.archive` has the changes that follow the file with the hash `previous`.
    Archive { previous: Hash, hash: Hash },
}

/// Identifies the whole log that leads to the end of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hash(u64);

impl Hash {
    /// Returns the hash of a journal position.
    ///
    /// The journal is the store's queue of changes to archive, and a position in it includes a hash
    /// of the log. This function applies SHA-256 to that hash, because file names are not
    /// encrypted. Two plain hashes of the log would let a reader guess the value that was written
    /// between them.
    pub fn of(position: JournalPosition) -> Self {
        let input = [position.log_hash.to_le_bytes(), position.offset.to_le_bytes()];
        let digest = Sha256::digest(input.as_flattened());
        Hash(u64::from_be_bytes(*digest.first_chunk().expect("the digest has 32 bytes")))
    }
}

impl FileName {
    /// Returns the name of an unencrypted file on the first timeline, without a checksum.
    pub fn new(cluster_id: ClusterId, time: Time, index: u64, revision: u64, kind: FileKind) -> Self {
        FileName {
            cluster_id,
            time,
            index,
            revision,
            kind,
            is_encrypted: false,
            timeline: TimelineId::default(),
            keys: None,
            checksum: None,
            is_at_top_level: false,
        }
    }

    /// Whether the schedule of this timeline wrote the file, and may delete it.
    pub fn is_scheduled_on(&self, timeline: TimelineId) -> bool {
        self.kind != FileKind::Manual && self.timeline == timeline
    }

    /// Whether this file is from before the scheduled backup `backup`.
    ///
    /// The index in a backup's name may be above its log index, so an archive file is compared by
    /// revision and hash instead.
    pub(crate) fn precedes(&self, backup: &FileName) -> bool {
        if self.is_archive() {
            self.revision < backup.revision || self.hash() == backup.hash()
        } else {
            self.index < backup.index
        }
    }

    /// Whether the file is within the retention period, which starts at the backup `oldest`. If
    /// that backup is unknown, all files count as retained.
    pub(crate) fn is_retained(&self, oldest: Option<FileName>) -> bool {
        oldest.is_none_or(|oldest| !self.precedes(&oldest))
    }

    pub fn is_archive(&self) -> bool {
        matches!(self.kind, FileKind::Archive { .. })
    }

    /// Returns the hash that the next archive file names, or `None` for a manual backup.
    pub fn hash(&self) -> Option<Hash> {
        match self.kind {
            FileKind::Manual => None,
            FileKind::Scheduled { hash } | FileKind::Archive { hash, .. } => Some(hash),
        }
    }

    /// Returns the hash of the predecessor of an archive file, or `None` for a backup.
    pub fn previous(&self) -> Option<Hash> {
        if let FileKind::Archive { previous, .. } = self.kind { Some(previous) } else { None }
    }

    /// Returns `None` unless raftkv would write exactly this path in a target.
    pub fn parse(path: &str) -> Option<Self> {
        let file_name = path.rsplit('/').next()?;
        let mut name = FileName::parse_file_name(file_name)?;
        name.is_at_top_level = file_name == path && name.kind != FileKind::Manual;
        if name.to_string() == path { Some(name) } else { None }
    }

    /// Parses a name without its directory.
    pub(crate) fn parse_file_name(file_name: &str) -> Option<Self> {
        let (start, rest) = file_name.split_once("Z-")?;
        let (cluster_id, time) = start.strip_prefix("raftkv-")?.split_once('-')?;
        let (fields, extension) = rest.split_once('.')?;
        let (timeline, fields) = match fields.strip_prefix('t') {
            Some(rest) => rest.split_once('-')?,
            None => ("0", fields),
        };
        let (keys, fields) = match fields.strip_prefix('k') {
            Some(rest) => rest.split_once('-')?,
            None => ("", fields),
        };
        // The fields are the index, the revision, up to two hashes, and perhaps a checksum. The
        // limit of 5 keeps the checksum, which contains a dash, in one piece.
        let fields = Vec::from_iter(fields.splitn(5, '-'));
        let [index, revision, ref hashes @ ..] = fields[..] else { return None };
        let kind = match hashes {
            [] => FileKind::Manual,
            [hash] => FileKind::Scheduled { hash: parse_hash(hash)? },
            [previous, hash, ..] => FileKind::Archive { previous: parse_hash(previous)?, hash: parse_hash(hash)? },
        };

        let name = FileName {
            cluster_id: ClusterId::parse(cluster_id)?,
            time: parse_time(time)?,
            index: index.strip_prefix('i')?.parse().ok()?,
            revision: revision.strip_prefix('r')?.parse().ok()?,
            kind,
            is_encrypted: extension.ends_with(".age"),
            timeline: timeline.parse().ok()?,
            keys: keys.parse().ok(),
            checksum: hashes.get(2).and_then(|field| Checksum::parse(field)),
            is_at_top_level: false,
        };
        // Formatting the name again rejects any deviation that the parser above has tolerated, such
        // as a wrong extension.
        if name.file_name() == file_name { Some(name) } else { None }
    }

    /// Returns the name without its directory.
    pub(crate) fn file_name(&self) -> String {
        FileName { is_at_top_level: true, ..*self }.to_string()
    }

    /// Parses the end of a file's URL.
    pub fn from_url(url: &str) -> Option<Self> {
        url.match_indices('/').find_map(|(slash, _)| FileName::parse(&url[slash + 1..]))
    }
}

/// Returns what the paths of a cluster's files from one hour start with.
pub fn hour_prefix(cluster_id: ClusterId, time: Time) -> String {
    format!("raftkv-{cluster_id}-{}", &format_time(time)[.."20260301T14".len()])
}

/// Whether a name is that of the directory of an hour, of any cluster.
pub fn is_hour_directory(name: &str) -> bool {
    // Complete the prefix to a whole name, and let the parser check it.
    name.strip_suffix('Z')
        .is_some_and(|prefix| FileName::parse(&format!("{prefix}0000.000Z-i0-r0.manual.backup")).is_some())
}

fn parse_hash(field: &str) -> Option<Hash> {
    u64::from_str_radix(field, 16).ok().map(Hash)
}

fn format_time(time: Time) -> String {
    time.to_string().replace(['-', ':'], "")
}

/// Parses a time like `20260301T140000.250`.
fn parse_time(field: &str) -> Option<Time> {
    let date = format!("{}-{}-{}", field.get(0..4)?, field.get(4..6)?, field.get(6..8)?);
    let time = format!("{}:{}:{}", field.get(9..11)?, field.get(11..13)?, field.get(13..19)?);
    format!("{date}T{time}Z").try_into().ok()
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FileName {
            cluster_id,
            time,
            index,
            revision,
            kind,
            is_encrypted,
            timeline,
            keys,
            checksum,
            is_at_top_level,
        } = self;
        if *kind != FileKind::Manual && !is_at_top_level {
            write!(f, "{}Z/", hour_prefix(*cluster_id, *time))?;
        }
        write!(f, "raftkv-{cluster_id}-{}", format_time(*time))?;
        if *timeline != TimelineId::default() {
            write!(f, "-t{timeline}")?;
        }
        if let Some(keys) = keys {
            write!(f, "-k{keys}")?;
        }
        write!(f, "-i{index}-r{revision}")?;
        let checksum = checksum.map(|checksum| format!("-{checksum}")).unwrap_or_default();
        match kind {
            FileKind::Manual => write!(f, ".manual.backup")?,
            FileKind::Scheduled { hash } => write!(f, "-{:016x}.backup", hash.0)?,
            FileKind::Archive { previous, hash } => {
                write!(f, "-{:016x}-{:016x}{checksum}.archive", previous.0, hash.0)?
            }
        }
        f.write_str(if *is_encrypted { ".age" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_backups() {
        let text = "raftkv-5f0c2a9be1d34c77-20260301T140000.250Z-i5120-r4711-00000000000000aa.backup";
        let name = FileName::parse_file_name(text).unwrap();
        assert_eq!((name.time, name.index, name.revision), (Time(1_772_373_600_250), 5120, 4711));
        for (from, to, kind) in [
            (".backup", ".backup.age", FileKind::Scheduled { hash: Hash(0xaa) }),
            ("-00000000000000aa", ".manual", FileKind::Manual),
            (".backup", "-00000000000000bb.archive", FileKind::Archive { previous: Hash(0xaa), hash: Hash(0xbb) }),
        ] {
            assert_eq!(FileName::parse_file_name(&text.replace(from, to)).unwrap().kind, kind);
        }
        for (from, to) in [
            ("backup", "backup.gz"),
            ("backup", "archive"),
            ("raftkv", "old-raftkv"),
            ("i5", "i05"),
            ("0301", "1301"),
            ("T1", "é"),
        ] {
            assert_eq!(FileName::parse_file_name(&text.replace(from, to)), None, "{to}");
        }
    }

    #[test]
    fn file_is_in_its_hour_or_at_top_level() {
        let start = "raftkv-5f0c2a9be1d34c77-20260301T140000.250Z-i5120-r4711";
        let [backup, archive] = ["-00000000000000aa.backup", "-00000000000000aa-00000000000000bb.archive"];
        for (directory, end, is_at_top_level) in [
            ("raftkv-5f0c2a9be1d34c77-20260301T14Z/", backup, Some(false)),
            ("raftkv-5f0c2a9be1d34c77-20260301T14Z/", archive, Some(false)),
            ("raftkv-5f0c2a9be1d34c77-20260301T15Z/", archive, None),
            ("", ".manual.backup", Some(false)),
            ("", backup, Some(true)),
            ("", archive, Some(true)),
            ("raftkv-5f0c2a9be1d34c77-20260301T14/", archive, None),
        ] {
            let path = format!("{directory}{start}{end}");
            assert_eq!(FileName::parse(&path).map(|name| name.is_at_top_level), is_at_top_level, "{path}");
        }
    }
}
