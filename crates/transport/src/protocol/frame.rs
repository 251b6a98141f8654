//! A frame, its limits and its errors. Each raft message between members is one frame.
//!
//! The functions do no I/O. Decoding never panics on any input.

use bytes::{Bytes, BytesMut};
use protobuf::{CodedOutputStream, Message as _};
use raft::eraftpb::Message;

use super::header::Packet;

/// The largest `length` of a frame. It is not configurable, because all members must agree on it.
pub const FRAME_BYTES_MAX: usize = 8 << 20;
/// The maximum number of entries per frame. The decoder counts them before it parses the message:
/// an empty entry takes 2 bytes in the frame and about 110 bytes in memory.
pub const FRAME_ENTRIES_MAX: usize = 1 << 16;

/// A decoded frame.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerFrame {
    pub boot: u64,
    pub sequence: u64,
    /// The sequence number of the last earlier message on the sender's other stream, or 0.
    pub other_sequence: u64,
    pub packet: Packet,
}

/// Why a frame is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("a message has {0} bytes, but the limit is {FRAME_BYTES_MAX}")]
    TooLong(u64),
    #[error("a message has {0} bytes, less than its header")]
    TooShort(u64),
    #[error("a message has more than {FRAME_ENTRIES_MAX} entries; please report this bug")]
    TooManyEntries,
    #[error("a message has a wrong checksum; check the network between the members")]
    Checksum,
    #[error("cannot decode a raft message")]
    Undecodable,
    #[error("a message is incomplete or has extra bytes")]
    Truncated,
    #[error("the message names member {0} as its sender, but came from another member; please report this bug")]
    WrongSender(u64),
    #[error("the message is addressed to member {0}, but was sent to another member; please report this bug")]
    WrongReceiver(u64),
    #[error("the message is stale: the member that sent it has since restarted (start number {0})")]
    OldBoot(u64),
}

impl FrameError {
    /// Returns the `X-Raft-Rejection` value, which is also the `reason` label in the metrics.
    pub fn code(self) -> &'static str {
        match self {
            FrameError::TooLong(_) => "frame-too-long",
            FrameError::TooShort(_) => "frame-too-short",
            FrameError::TooManyEntries => "frame-too-many-entries",
            FrameError::Checksum => "frame-checksum",
            FrameError::Undecodable => "frame-undecodable",
            FrameError::Truncated => "frame-truncated",
            FrameError::WrongSender(_) => "frame-wrong-sender",
            FrameError::WrongReceiver(_) => "frame-wrong-receiver",
            FrameError::OldBoot(_) => "frame-old-boot",
        }
    }
}

/// Appends a message in protobuf. `size` is the result of its `compute_size`.
pub(super) fn put_message(buffer: &mut BytesMut, message: &Message, size: usize) {
    assert!(message.entries.len() <= FRAME_ENTRIES_MAX, "{} entries do not fit a frame", message.entries.len());
    let start = buffer.len();
    buffer.resize(start + size, 0);
    let mut output = CodedOutputStream::bytes(&mut buffer[start..]);
    message.write_to_with_cached_sizes(&mut output).expect("the message fits its computed size");
    output.check_eof();
}

/// Parses a message in protobuf. Its entries share the allocation of `bytes`.
pub(super) fn parse_message(bytes: &Bytes) -> Result<Message, FrameError> {
    if count_entries(bytes).ok_or(FrameError::Undecodable)? > FRAME_ENTRIES_MAX {
        return Err(FrameError::TooManyEntries);
    }
    Message::parse_from_carllerche_bytes(bytes).map_err(|_| FrameError::Undecodable)
}

/// Counts the entries of an encoded message without parsing them.
///
/// Returns `None` if the message is not valid protobuf.
fn count_entries(mut message: &[u8]) -> Option<usize> {
    // Each field begins with a tag: its number, and its wire type in the lowest three bits.
    const VARINT: u64 = 0;
    const FIXED_64: u64 = 1;
    const LENGTH_DELIMITED: u64 = 2;
    const FIXED_32: u64 = 5;
    const ENTRIES_FIELD: u64 = 7;
    const ENTRIES_TAG: u64 = ENTRIES_FIELD << 3 | LENGTH_DELIMITED;

    let mut count = 0;
    while !message.is_empty() {
        let tag = varint(&mut message)?;
        let skipped_bytes = match tag & 0b111 {
            VARINT => {
                varint(&mut message)?;
                0
            }
            FIXED_64 => 8,
            LENGTH_DELIMITED => varint(&mut message)?,
            FIXED_32 => 4,
            _ => return None,
        };
        message = message.get(usize::try_from(skipped_bytes).ok()?..)?;
        count += usize::from(tag == ENTRIES_TAG);
    }
    Some(count)
}

/// Reads a protobuf varint: 7 bits per byte, lowest first. A set high bit means that more follow.
pub(super) fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parser_never_panics_on_any_message(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(message) = parse_message(&bytes.clone().into()) {
                prop_assert_eq!(count_entries(&bytes), Some(message.entries.len()));
            }
        }
    }
}
