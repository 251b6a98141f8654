//! The two streams that carry a member's messages to a peer, each on its own connection.
//!
//! A message cannot overtake the bytes that are in a connection. At 10 Mbit/s, an entry of 1 MiB
//! takes almost a second, so entries have a stream of their own.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::handshake::{ENTRY_STREAM, STREAM};

/// A message overtakes those on the other stream only if that has delivered a byte within this
/// time. It is the default heartbeat interval, and grows with the election timeout.
pub const STREAM_SILENCE_MAX: Duration = Duration::from_millis(100);

/// One of the two streams. Its value is an index into arrays with an element for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamKind {
    /// Heartbeats, votes, reads, leader requests and all responses.
    Control,
    /// Appends and forwarded writes.
    Entries,
}

impl StreamKind {
    pub const ALL: [StreamKind; 2] = [StreamKind::Control, StreamKind::Entries];

    /// Returns the stream of a message. An empty append must not overtake the entries before it.
    pub fn of(message: &Message) -> Self {
        match message.msg_type {
            MessageType::MsgAppend => StreamKind::Entries,
            MessageType::MsgPropose if !message.entries.is_empty() => StreamKind::Entries,
            _ => StreamKind::Control,
        }
    }

    #[must_use]
    pub fn other(self) -> Self {
        match self {
            StreamKind::Control => StreamKind::Entries,
            StreamKind::Entries => StreamKind::Control,
        }
    }

    pub(crate) fn path(self) -> &'static str {
        match self {
            StreamKind::Control => STREAM,
            StreamKind::Entries => ENTRY_STREAM,
        }
    }
}
