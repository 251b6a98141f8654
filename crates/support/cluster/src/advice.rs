//! Advice that the errors of several modules share.

/// The commands that move a cluster's data from version 0.2. That version quotes only 200 bytes of
/// a peer's rejection, so this must stay short.
pub const MOVE_FROM_0_2: &str =
    "run `raftkv backup FILE` with 0.2, then `raftkv restore FILE --data-dir NEW` with the new version";
