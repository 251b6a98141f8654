//! The snapshot format of the state. `docs/design/formats.md` has the byte map.
//!
//! A snapshot is written and read as a stream, so the writer and the reader each need memory only
//! for the state and one more key.

mod read;
#[cfg(test)]
mod tests;
mod write;

use raftkv_base::rare_paths::Threshold;

pub use self::read::{InvalidSnapshot, check_snapshot, read_corrupt, read_key_count, read_revision, read_snapshot};
pub use self::write::{SnapshotCopy, write_snapshot};

/// The first byte of a snapshot. Lower formats were never released.
const PLAIN_SNAPSHOT: u8 = 10;
/// The first byte of a snapshot with *open* leases, which the leader renews in its memory. Version
/// 0.4 cannot read this format.
const OPEN_LEASES_SNAPSHOT: u8 = 11;
/// The first byte of a snapshot of a store that has applied an envelope in command format 15. It
/// adds absolute deadlines and kept values. Version 0.7 cannot read this format.
const TTL_SNAPSHOT: u8 = 12;
/// The kinds of leases. An open or an absolute lease has one more field.
const GRANTED_LEASE: u64 = 0;
const SINGLE_KEY_LEASE: u64 = 1;
const OPEN_LEASE: u64 = 2;
const ABSOLUTE_LEASE: u64 = 3;
/// Memory to reserve before the bytes arrive, and bytes to read or write in one step.
const STEP_BYTES: Threshold = Threshold { normal: 64 << 10, tiny: 256 };
