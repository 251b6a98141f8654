//! The *log hash*, by which members compare their logs up to an index.

use raft::eraftpb::Entry;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Returns the hash of a log through `entry`, given the hash before that entry. All members must
/// compute the same hash, regardless of their version.
///
/// For client writes, only the entry's context is hashed: the leader's time and the request IDs
/// identify the writes, and the hash of the state covers their commands. The log hash is a sum over
/// the entries, so the hashes before a snapshot follow from the snapshot's hash by subtraction.
pub fn extend_hash(previous: u64, entry: &Entry) -> u64 {
    let identity = if entry.context.is_empty() { &entry.data } else { &entry.context };
    // The seed combines the term, in its upper 24 bits, with the index.
    previous.wrapping_add(xxh3_64_with_seed(identity, entry.term.rotate_left(40) ^ entry.index))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the hash function changed, the members' logs would appear to have diverged during an
    /// upgrade.
    #[test]
    fn log_hash_keeps_its_format() {
        let notice = Entry { index: 3, term: 2, data: vec![7; 100].into(), ..Entry::default() };
        let empty = Entry { data: Vec::new().into(), ..notice.clone() };
        let write = Entry { context: vec![9; 41].into(), ..notice.clone() };
        assert_eq!(
            [notice, empty, write].map(|entry| extend_hash(u64::MAX, &entry)),
            [9_539_026_535_656_864_186, 4_859_409_970_389_842_781, 11_935_358_197_014_644_646]
        );
    }
}
