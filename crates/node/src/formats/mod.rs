//! The node's own formats.
//!
//! `logged_change` and `notice` are the log entries other than writes. Besides raft's messages,
//! nodes send each other two kinds:
//!
//! - A `forward` message shares raft's streams, and may be lost like raft's.
//! - A `call` is a rare request with a response, in JSON. One carries an `integrity_report`.
//!
//! A new peer message is a variant of one of these. `handlers/messages.rs` receives it. A member of
//! the previous version drops a variant that it does not know, so the sender must tolerate that.

pub mod call;
pub mod forward;
pub mod integrity_report;
pub mod logged_change;
pub mod notice;
#[cfg(test)]
mod tests;
