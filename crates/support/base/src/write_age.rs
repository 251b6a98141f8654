//! Limits how late a write with an idempotency key may take effect.
//!
//! The store recognizes a retry only while it keeps the result of the first attempt. The last retry
//! can be delayed by the three spans in this file, one after the other. The store's
//! `stored_results.rs` asserts that a result outlives their sum.

use std::time::Duration;

/// How long the manual allows a client to retry a write, counted from its first attempt.
pub const RETRY_TIME_MAX: Duration = Duration::from_secs(30);

/// After a longer pause of its process, a member closes its connections without reading them. That
/// bounds the time that a request has spent in a socket, which a member cannot measure.
pub const PROCESS_PAUSE_MAX: Duration = Duration::from_secs(10);

/// A write with an idempotency key is no longer sent to the leader or appended to a log once it has
/// this age. The age counts from the head of the request, so it includes the upload.
pub const WRITE_AGE_MAX: Duration = Duration::from_secs(15);
