//! What a member needs only for a peer of raftkv 0.5, which speaks version 7 of the protocol.
//!
//! Such a peer has no entry stream. Its frames carry every field each time:
//!
//! ```text
//! 0        length    u64   bytes that follow; 0 is a keep-alive, which ends here
//! 8        boot      u64   boot number of the sender's process
//! 16       sequence  u64   counts the messages of this boot to this receiver, from 1
//! 24       checksum  u32   CRC32C of boot, sequence, header and message
//! 28       header    `MessageHeader` in bincode
//!          message   eraftpb.Message in protobuf
//! ```
//!
//! The first four numbers are big-endian. A duplicate message has the sequence number of the
//! original.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hyper::HeaderMap;
use protobuf::Message as _;

use super::frame::{FRAME_BYTES_MAX, FrameError, PeerFrame, parse_message, put_message};
use super::handshake::common_version;
use super::header::Packet;
use super::stream_kind::StreamKind;

pub const VERSION: u64 = 7;
/// Sent on an idle stream, so that the reader knows that the sender is alive.
pub const KEEP_ALIVE: [u8; LENGTH_BYTES] = [0; LENGTH_BYTES];

pub(crate) const LENGTH_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;
/// Boot, sequence and checksum.
pub(crate) const PREFIX_BYTES: usize = 8 + 8 + CHECKSUM_BYTES;

/// Returns whether a response may come from a member that speaks only this version.
///
/// Such a member accepts only `Host: raft`, so the requester tries again with that. While it
/// starts, its responses name no version at all.
pub fn may_be_responder(headers: &HeaderMap) -> bool {
    common_version(headers) == VERSION
}

/// Returns the stream that carries the messages of `kind` to a peer of `version`.
///
/// In this version, the control stream also carries the entries, when it has nothing else to send.
pub fn carrier(kind: StreamKind, version: u64) -> StreamKind {
    if version == VERSION { StreamKind::Control } else { kind }
}

/// Appends one frame to `buffer`.
///
/// Panics if the message is too large. The node limits the size of its messages.
pub fn encode(buffer: &mut BytesMut, boot: u64, sequence: u64, Packet { header, message }: &Packet) {
    let size = message.compute_size() as usize;
    let header_bytes = bincode::serialized_size(header).expect("a header is serializable") as usize;
    let length = PREFIX_BYTES + header_bytes + size;
    assert!(length <= FRAME_BYTES_MAX, "a {:?} of {size} bytes does not fit a frame", message.msg_type);

    let start = buffer.len();
    buffer.reserve(LENGTH_BYTES + length);
    buffer.put_u64(length as u64);
    buffer.put_u64(boot);
    buffer.put_u64(sequence);
    // A placeholder for the checksum.
    buffer.put_u32(0);

    let body = buffer.len();
    bincode::serialize_into(buffer.writer(), header).expect("a header is serializable");
    put_message(buffer, message, size);

    let checksum = checksum(&buffer[start + LENGTH_BYTES..]);
    buffer[body - CHECKSUM_BYTES..body].copy_from_slice(&checksum.to_be_bytes());
}

/// Returns the CRC32C of boot, sequence and packet. `frame` starts after the length.
fn checksum(frame: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&frame[..PREFIX_BYTES - CHECKSUM_BYTES]), &frame[PREFIX_BYTES..])
}

/// Reads and checks the length at the start of `bytes`. Returns `None` if it is incomplete.
///
/// An invalid length is rejected before the bytes after it are read or stored.
pub(crate) fn read_length(bytes: &[u8]) -> Result<Option<usize>, FrameError> {
    let Some(mut field) = bytes.get(..LENGTH_BYTES) else { return Ok(None) };
    match field.get_u64() {
        0 => Ok(Some(0)),
        length if length > FRAME_BYTES_MAX as u64 => Err(FrameError::TooLong(length)),
        length if length < PREFIX_BYTES as u64 => Err(FrameError::TooShort(length)),
        length => Ok(Some(length as usize)),
    }
}

/// Checks and parses a frame.
///
/// `frame` starts after the length and has at least [`PREFIX_BYTES`] bytes.
pub(crate) fn decode_body(frame: Bytes) -> Result<PeerFrame, FrameError> {
    let (mut prefix, mut message) = frame.split_at(PREFIX_BYTES);
    let boot = prefix.get_u64();
    let sequence = prefix.get_u64();
    if prefix.get_u32() != checksum(&frame) {
        return Err(FrameError::Checksum);
    }

    let header = bincode::deserialize_from(&mut message).map_err(|_| FrameError::Undecodable)?;
    let message = parse_message(&frame.slice_ref(message))?;
    Ok(PeerFrame { boot, sequence, other_sequence: 0, packet: Packet { header, message } })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft::eraftpb::{Entry, Message, MessageType};

    use super::*;
    use crate::protocol::codec::FrameDecoder;
    use crate::protocol::frame::FRAME_ENTRIES_MAX;
    use crate::testing::{FRAME_OVERHEAD_BYTES, decode_one};
    use crate::{MessageHeader, ReportedHealth};

    const EMPTY_HEADER_BYTES: usize = 19;

    fn append(entries: usize, data: &'static [u8]) -> Message {
        let mut message = Message { msg_type: MessageType::MsgAppend, from: 1, to: 2, term: 3, ..Message::default() };
        for index in 1..=entries as u64 {
            let data = Bytes::from_static(data);
            message.entries.push(Entry { index, term: 3, data, ..Entry::default() });
        }
        message
    }

    fn frame(message: &Message) -> BytesMut {
        let mut buffer = BytesMut::new();
        encode(&mut buffer, 7, 9, &message.clone().into());
        buffer
    }

    fn drain(decoder: &mut FrameDecoder) -> Result<Vec<PeerFrame>, FrameError> {
        let mut frames = Vec::new();
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
        Ok(frames)
    }

    /// Compares the bytes with the table above. Any change needs a new protocol version.
    #[test]
    fn frame_has_the_documented_bytes() {
        let message = Message { msg_type: MessageType::MsgHeartbeat, from: 1, to: 2, ..Message::default() };
        let bytes = frame(&message);
        assert_eq!(bytes[..8], 45u64.to_be_bytes());
        assert_eq!(bytes[8..16], 7u64.to_be_bytes());
        assert_eq!(bytes[16..24], 9u64.to_be_bytes());
        assert_eq!(bytes[28..47], [0; EMPTY_HEADER_BYTES]);
        assert_eq!(bytes[47..], [0x08, 8, 0x10, 2, 0x18, 1], "msg_type, to, from");
        assert_eq!(bytes[24..28], crc32c::crc32c(&[&bytes[8..24], &bytes[28..]].concat()).to_be_bytes());
        assert_eq!(
            decode_one(&bytes).unwrap(),
            PeerFrame { boot: 7, sequence: 9, other_sequence: 0, packet: message.into() }
        );
    }

    #[test]
    fn health_flags_have_the_documented_order() {
        let none = ReportedHealth::default();
        for (offset, health) in [
            (9, ReportedHealth { is_hung: true, ..none }),
            (10, ReportedHealth { is_full: true, ..none }),
            (11, ReportedHealth { has_apply_backlog: true, ..none }),
            (12, ReportedHealth { is_corrupt: true, ..none }),
            (13, ReportedHealth { is_slow: true, ..none }),
            (14, ReportedHealth { is_last_resort: true, ..none }),
            (15, ReportedHealth { connected_voters: 1, ..none }),
        ] {
            let bytes = bincode::serialize(&MessageHeader { health, ..MessageHeader::default() }).unwrap();
            assert_eq!(bytes[offset], 1, "{health:?}");
        }
    }

    #[test]
    fn wrong_length_is_rejected_before_the_body_arrives() {
        let mut decoder = FrameDecoder::new(VERSION);
        decoder.push(Bytes::from((FRAME_BYTES_MAX as u64 + 1).to_be_bytes().to_vec()));
        assert_eq!(decoder.next(), Err(FrameError::TooLong(FRAME_BYTES_MAX as u64 + 1)));
        assert_eq!(decode_one(&u64::MAX.to_be_bytes()), Err(FrameError::TooLong(u64::MAX)));
        assert_eq!(decode_one(&19u64.to_be_bytes()), Err(FrameError::TooShort(19)));
        assert_eq!(decode_one(&KEEP_ALIVE), Err(FrameError::TooShort(0)));
    }

    /// The checksum is valid, so only the entry count can cause the rejection.
    #[test]
    fn frame_with_too_many_empty_entries_is_rejected() {
        let frame = |message: &[u8]| {
            let mut bytes = vec![0; FRAME_OVERHEAD_BYTES + EMPTY_HEADER_BYTES];
            bytes.extend_from_slice(message);
            let length = (bytes.len() - LENGTH_BYTES) as u64;
            bytes[..8].copy_from_slice(&length.to_be_bytes());
            let checksum = checksum(&bytes[LENGTH_BYTES..]);
            bytes[24..28].copy_from_slice(&checksum.to_be_bytes());
            bytes
        };
        let entries = |count: usize| [7 << 3 | 2, 0].repeat(count);
        assert_eq!(decode_one(&frame(&entries(FRAME_ENTRIES_MAX + 1))), Err(FrameError::TooManyEntries));
        let largest = decode_one(&frame(&entries(FRAME_ENTRIES_MAX))).unwrap();
        assert_eq!(largest.packet.message.entries.len(), FRAME_ENTRIES_MAX);
        assert_eq!(decode_one(&frame(&[0xff; 40])), Err(FrameError::Undecodable));
    }

    #[test]
    fn unknown_message_type_is_undecodable() {
        let with_type = |number| {
            let mut message = Message::default();
            message.mut_unknown_fields().add_varint(1, number);
            decode_one(&frame(&message)).map(|frame| frame.packet.message.msg_type)
        };
        assert_eq!(with_type(MessageType::MsgHeartbeat as u64), Ok(MessageType::MsgHeartbeat));
        assert_eq!(with_type(99), Err(FrameError::Undecodable));
    }

    #[test]
    fn truncated_or_extended_frame_is_rejected() {
        let bytes = frame(&append(2, b"data"));
        for cut in 0..bytes.len() {
            assert_eq!(decode_one(&bytes[..cut]), Err(FrameError::Truncated), "cut at {cut}");
        }
        assert_eq!(decode_one(&[&bytes[..], b"x"].concat()), Err(FrameError::Truncated));
    }

    #[test]
    fn frame_with_any_flipped_bit_is_rejected() {
        let bytes = frame(&append(2, b"data"));
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_one(&bytes).is_err(), "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn decoder_never_panics_on_any_bytes(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..64), 0..20),
        ) {
            let mut decoder = FrameDecoder::new(VERSION);
            for chunk in chunks {
                decoder.push(chunk.into());
                if drain(&mut decoder).is_err() {
                    break;
                }
            }
        }

        #[test]
        fn frames_in_any_chunks_are_decoded(
            counts in prop::collection::vec(0usize..5, 1..6),
            splits in prop::collection::vec(1usize..70, 1..40),
        ) {
            let mut bytes = BytesMut::new();
            let mut sent = Vec::new();
            for (sequence, count) in (1..).zip(counts) {
                bytes.put_slice(&KEEP_ALIVE);
                let packet = Packet::from(append(count, b"some data"));
                encode(&mut bytes, 7, sequence, &packet);
                sent.push(PeerFrame { boot: 7, sequence, other_sequence: 0, packet });
            }
            let mut bytes = bytes.freeze();
            let mut decoder = FrameDecoder::new(VERSION);
            let mut received = Vec::new();
            for at in splits.iter().cycle() {
                decoder.push(bytes.split_to((*at).min(bytes.len())));
                received.extend(drain(&mut decoder).unwrap());
                prop_assert_eq!(
                    bytes.is_empty() && received.len() == sent.len(),
                    decoder.is_empty() && bytes.is_empty()
                );
                if bytes.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(received, sent);
        }
    }
}
