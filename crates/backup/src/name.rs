//! The names of the files in a directory or under a prefix. Listing and retention need nothing
//! else.

use std::fmt;

use raftkv_kv::backup::JournalPosition;
use raftkv_kv::moment::Time;
use raftkv_log::ClusterId;
use sha2::{Digest, Sha256};

/// A name such as `raftkv-5f0c2a9be1d34c77-20260301T140000.250Z-i5120-r4711.manual.backup`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Name {
    pub cluster_id: ClusterId,
    /// When a backup was taken, or the time of the last change in an archive file.
    pub time: Time,
    /// Orders the files of a cluster in one target. See
    /// [`Listing::next_index`](super::Listing::next_index).
    pub index: u64,
    /// The last revision in the file.
    pub revision: u64,
    pub kind: Kind,
    /// Adds `.age` to the name.
    pub is_encrypted: bool,
}

/// What a file contains. Retention leaves manual backups alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `….manual.backup`
    Manual,
    /// `…-HASH.backup`
    Scheduled { hash: Hash },
    /// `…-PREVIOUS-HASH.archive` has the changes that follow the file with the hash `previous`.
    Archive { previous: Hash, hash: Hash },
}

/// Identifies the whole history that leads to the end of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hash(u64);

impl Hash {
    /// Names are not encrypted, and two hashes of the log would let a reader guess the value that
    /// was written between them. So they are hashed again.
    pub fn of(position: JournalPosition) -> Self {
        let input = [position.log_hash.to_le_bytes(), position.offset.to_le_bytes()];
        let digest = Sha256::digest(input.as_flattened());
        Hash(u64::from_be_bytes(*digest.first_chunk().expect("the digest has 32 bytes")))
    }
}

impl Name {
    /// Whether the schedule of this cluster wrote the file, and may delete it.
    pub fn is_scheduled_by(&self, cluster_id: ClusterId) -> bool {
        self.kind != Kind::Manual && self.cluster_id == cluster_id
    }

    pub fn is_archive(&self) -> bool {
        matches!(self.kind, Kind::Archive { .. })
    }

    /// Returns the hash that the next archive file names, or `None` for a manual backup.
    pub fn hash(&self) -> Option<Hash> {
        match self.kind {
            Kind::Manual => None,
            Kind::Scheduled { hash } | Kind::Archive { hash, .. } => Some(hash),
        }
    }

    /// Returns the hash of the predecessor of an archive file, or `None` for a backup.
    pub fn previous(&self) -> Option<Hash> {
        if let Kind::Archive { previous, .. } = self.kind { Some(previous) } else { None }
    }

    /// Returns `None` unless raftkv would write exactly this name.
    pub fn parse(text: &str) -> Option<Self> {
        let fields = Vec::from_iter(text.split('-'));
        let ["raftkv", cluster_id, time, index, revision, ref hashes @ ..] = fields[..] else { return None };
        let kind = match hashes {
            [] => Kind::Manual,
            [hash] => Kind::Scheduled { hash: parse_hash(hash)? },
            [previous, hash, ..] => Kind::Archive { previous: parse_hash(previous)?, hash: parse_hash(hash)? },
        };
        let cluster_id = ClusterId::parse(cluster_id)?;
        let time = parse_time(time)?;
        let index = parse_number(index.strip_prefix('i')?, 10)?;
        let revision = parse_number(revision.strip_prefix('r')?, 10)?;
        let name = Name { cluster_id, time, index, revision, kind, is_encrypted: text.ends_with(".age") };
        (name.to_string() == text).then_some(name)
    }
}

/// Parses a field. The last field of a name also has the extension, which this ignores.
fn parse_number(field: &str, radix: u32) -> Option<u64> {
    let digits = field.split('.').next()?;
    u64::from_str_radix(digits, radix).ok()
}

fn parse_hash(field: &str) -> Option<Hash> {
    parse_number(field, 16).map(Hash)
}

/// Parses a time like `20260301T140000.250Z`.
fn parse_time(field: &str) -> Option<Time> {
    let date = format!("{}-{}-{}", field.get(0..4)?, field.get(4..6)?, field.get(6..8)?);
    let time = format!("{}:{}:{}", field.get(9..11)?, field.get(11..13)?, field.get(13..19)?);
    format!("{date}T{time}Z").try_into().ok()
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Name { cluster_id, time, index, revision, kind, is_encrypted } = self;
        let time = time.to_string().replace(['-', ':'], "");
        write!(f, "raftkv-{cluster_id}-{time}-i{index}-r{revision}")?;
        match kind {
            Kind::Manual => write!(f, ".manual.backup"),
            Kind::Scheduled { hash } => write!(f, "-{:016x}.backup", hash.0),
            Kind::Archive { previous, hash } => write!(f, "-{:016x}-{:016x}.archive", previous.0, hash.0),
        }?;
        f.write_str(if *is_encrypted { ".age" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_backups() {
        let text = "raftkv-5f0c2a9be1d34c77-20260301T140000.250Z-i5120-r4711-00000000000000aa.backup";
        let name = Name::parse(text).unwrap();
        assert_eq!((name.time, name.index, name.revision), (Time(1_772_373_600_250), 5120, 4711));
        for (from, to, kind) in [
            (".backup", ".backup.age", Kind::Scheduled { hash: Hash(0xaa) }),
            ("-00000000000000aa", ".manual", Kind::Manual),
            (".backup", "-00000000000000bb.archive", Kind::Archive { previous: Hash(0xaa), hash: Hash(0xbb) }),
        ] {
            assert_eq!(Name::parse(&text.replace(from, to)).unwrap().kind, kind);
        }
        for (from, to) in [
            ("backup", "backup.gz"),
            ("backup", "archive"),
            ("raftkv", "old-raftkv"),
            ("i5", "i05"),
            ("0301", "1301"),
            ("T1", "é"),
        ] {
            assert_eq!(Name::parse(&text.replace(from, to)), None, "{to}");
        }
    }
}
