//! The trailer that ends the response stream of etcd's `Snapshot` method.
//!
//! etcdctl expects a multiple of 512 bytes, followed by their SHA-256. So the etcd API pads a
//! backup with zeros and appends the hash. `etcdctl snapshot save` writes both into its file, and a
//! restore must skip them.

const ALIGNMENT_BYTES: u64 = 512;
const SHA256_BYTES: u64 = 32;

/// Returns the number of zeros between a backup of this length and its hash.
pub const fn padding_bytes(backup_bytes: u64) -> usize {
    (backup_bytes.next_multiple_of(ALIGNMENT_BYTES) - backup_bytes) as usize
}

/// Returns the length of the padding and the hash that follow a backup of this length.
pub const fn size_bytes(backup_bytes: u64) -> u64 {
    padding_bytes(backup_bytes) as u64 + SHA256_BYTES
}

// This crate has no test target, so the compiler checks the boundary.
const _: () = assert!(size_bytes(511) == 1 + 32 && size_bytes(512) == 32 && size_bytes(513) == 511 + 32);
