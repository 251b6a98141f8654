//! The age limit of a write, which the listeners, the transport and the node all enforce.

use std::time::Duration;

/// A write that is older than this is no longer sent to the leader or appended to a log.
///
/// The client may have retried the write at another member, with the same idempotency key. The
/// store keeps the result of that retry for twice this limit, so it still recognizes the first
/// attempt as a duplicate. The factor of two covers the time that the request may have spent in a
/// socket, which a member cannot measure.
pub const WRITE_AGE_MAX: Duration = Duration::from_secs(30);
