//! The two streams that carry a member's messages to a peer, each on its own connection.
//!
//! A message cannot overtake the bytes that were already written to its connection. At 10 Mbit/s,
//! an entry of 1 MiB would delay the next heartbeat by almost a second. Entries therefore have
//! their own stream, which avoids this head-of-line blocking.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::handshake::{ENTRY_STREAM, STREAM};

/// How long a stream may receive nothing before it counts as stalled.
///
/// A message overtakes earlier messages on the other stream only if that stream has received a byte
/// within this time. The value is the default heartbeat interval, and it grows with the election
/// timeout.
pub const STREAM_SILENCE_MAX: Duration = Duration::from_millis(100);

/// One of the two streams. The discriminant serves as an index into arrays that have one element
/// per stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamKind {
    /// Heartbeats, votes, reads, leader requests and all responses.
    Control,
    /// Appends and forwarded writes.
    Entries,
}

impl StreamKind {
    pub const ALL: [StreamKind; 2] = [StreamKind::Control, StreamKind::Entries];

    /// Returns the stream that carries a message.
    ///
    /// An empty append also takes the entry stream, because it must not overtake the entries before
    /// it.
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
