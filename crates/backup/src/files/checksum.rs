//! The size and the hash of a backup or an archive file. They cover the stored bytes, after any
//! encryption, so the leader can verify a file without the private key.

use std::fmt;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

/// The size and the XXH3-128 of a file. In a name, it is written as `sSIZE-cHASH`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum {
    pub(crate) bytes: u64,
    pub(crate) hash: u128,
}

impl Checksum {
    pub(crate) fn of(parts: &[Bytes]) -> Self {
        let mut digest = ChecksumHasher::default();
        for part in parts {
            digest.add(part);
        }
        digest.checksum()
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (bytes, hash) = text.strip_prefix('s')?.split_once("-c")?;
        Some(Checksum { bytes: bytes.parse().ok()?, hash: u128::from_str_radix(hash, 16).ok()? })
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}-c{:032x}", self.bytes, self.hash)
    }
}

/// Computes a checksum part by part.
#[derive(Default)]
pub struct ChecksumHasher {
    bytes: u64,
    hash: Xxh3Default,
}

impl ChecksumHasher {
    pub fn add(&mut self, part: &[u8]) {
        self.bytes += part.len() as u64;
        self.hash.update(part);
    }

    pub fn checksum(&self) -> Checksum {
        Checksum { bytes: self.bytes, hash: self.hash.digest128() }
    }
}
