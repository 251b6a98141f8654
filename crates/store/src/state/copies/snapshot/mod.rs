//! The snapshot format of the state. `docs/design/formats.md` has the byte map.
//!
//! It is written and read as a stream, so neither side holds more than the state and one key.

mod read;
#[cfg(test)]
mod tests;
mod write;

use raftkv_base::rare_paths::Threshold;

pub use self::read::{InvalidSnapshot, check_snapshot, read_corrupt, read_key_count, read_revision, read_snapshot};
pub use self::write::{SnapshotCopy, write_snapshot};

/// The first byte of a snapshot. Lower formats were never released.
const FORMAT: u8 = 10;
/// Memory to reserve before the bytes arrive, and bytes to read or write in one step.
const STEP_BYTES: Threshold = Threshold { normal: 64 << 10, tiny: 256 };
