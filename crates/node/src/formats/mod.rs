//! The formats of the log entries and peer messages that the node defines itself.
//!
//! `logged_change` and `notice` are the log entries other than writes. Besides raft's messages,
//! nodes send each other two kinds of message:
//!
//! - A `forward` message shares raft's streams, and may be lost like a raft message.
//! - A `call` is an infrequent JSON request with a response. One of the calls carries an
//!   `integrity_report`.
//!
//! A new peer message is a variant of one of these. `Node::send` sends a `forward` message, and
//! `handlers/messages.rs` receives both kinds. A member of the previous version drops a variant
//! that it does not know, so the sender must tolerate that.
//!
//! State that must accompany every raft message belongs in the transport's header instead, as in
//! `ReportedHealth`. A new field there changes the versioned encoding of the peer protocol.

pub mod call;
pub mod forward;
pub mod integrity_report;
pub mod logged_change;
pub mod notice;
#[cfg(test)]
mod tests;
