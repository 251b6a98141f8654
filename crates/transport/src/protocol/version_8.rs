//! The frames of protocol version 8, which use delta encoding.
//!
//! Both ends of a stream remember the numeric fields of its earlier frames, and a frame carries
//! only the differences. For example, a heartbeat of an idle leader differs from the previous
//! heartbeat only in the sequence number and the two clock readings, so it takes 13 bytes. The
//! encoding is lossless: the receiver gets exactly the packet that was sent.
//!
//! ```text
//! length    varint   bytes that follow
//! checksum  u32      CRC32C of the rest of this frame and all earlier ones, big-endian
//! type      u8       the raft message type, or 255 for a `Timing`
//! changes            of the `Timing`, whose frame ends here; or of the `SenderFields`
//! changes            of the `MessageFields`, since the last message of this type
//! message            the other fields of the eraftpb.Message, in protobuf
//! ```
//!
//! *Changes* are a varint with a bit for each field that differs, and then each difference as a
//! zigzag varint. All fields start at 0. A receiver skips the fields that it does not know.
//!
//! A lost or repeated frame would corrupt the fields of all later frames. The checksum therefore
//! covers the whole stream up to this frame, and not just the frame itself.

use std::mem;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use protobuf::{Message as _, ProtobufEnum};
use raft::eraftpb::{Message, MessageType};
use raftkv_channels::RequestId;
use raftkv_channels::clock::Timestamp;
use raftkv_cluster::MemberId;

use super::frame::{FRAME_BYTES_MAX, FrameError, PeerFrame, parse_message, put_message, varint};
use super::header::{DiskLatency, Hashes, MessageHeader, Packet, ReportedHealth};

/// The maximum size of the length field. Every frame is longer than this, so a reader can always
/// wait for this many bytes before it parses the length.
pub const LENGTH_BYTES_MAX: usize = 4;
const CHECKSUM_BYTES: usize = 4;
const TIMING_TYPE: u8 = 255;
const MESSAGE_TYPES: usize = MessageType::MsgRequestPreVoteResponse as usize + 1;

/// The numeric fields that describe the sender. The fields that change often come first, so that
/// the bitmask of changed fields usually fits in one byte.
type SenderFields = [u64; 16];
/// The numeric fields that are tracked separately for each message type. Here too, the fields that
/// change often come first.
type MessageFields = [u64; 9];

/// The content of a frame.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "nearly every frame is a message")]
pub enum Decoded {
    Message(PeerFrame),
    Timing(Timing),
}

/// The frame from which two members learn their round-trip time. It is also the keep-alive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Timing {
    /// The sender's monotonic clock.
    pub sent_micros: u64,
    /// The last `sent_micros` that the sender got from the receiver, plus the time since that frame
    /// arrived. 0 if there is nothing to echo.
    pub echo_micros: u64,
    /// A digest that changes when a ping to the sender would report something new.
    pub ping_digest: u64,
}

/// What both ends of a stream know from its earlier frames.
#[derive(Default)]
pub struct StreamHistory {
    checksum: u32,
    timing: [u64; 3],
    sender: SenderFields,
    messages: [MessageFields; MESSAGE_TYPES],
    /// The last time and hashes that were encoded. For a packet without a time or hashes, the
    /// encoder repeats these values, because an unchanged field takes no bytes.
    time: Timestamp,
    hashes: Hashes,
    /// The encoder's buffer for the type and the changes of a frame.
    changes: Vec<u8>,
}

impl StreamHistory {
    /// Appends the frame of a message to `buffer`.
    ///
    /// Panics if the message is too large. The node limits the size of its messages.
    pub fn encode(&mut self, buffer: &mut BytesMut, mut frame: PeerFrame) {
        let msg_type = mem::take(&mut frame.packet.message.msg_type);
        let (sender, message) = take_fields(&mut frame, &mut self.time, &mut self.hashes);
        self.changes.push(msg_type as u8);
        put_changes(&mut self.changes, &mut self.sender, sender);
        put_changes(&mut self.changes, &mut self.messages[msg_type as usize], message);
        self.put_frame(buffer, &frame.packet.message);
    }

    /// Appends a timing frame to `buffer`.
    pub fn encode_timing(&mut self, buffer: &mut BytesMut, Timing { sent_micros, echo_micros, ping_digest }: Timing) {
        self.changes.push(TIMING_TYPE);
        put_changes(&mut self.changes, &mut self.timing, [sent_micros, echo_micros, ping_digest]);
        self.put_frame(buffer, &Message::default());
    }

    /// Appends a frame with the buffered changes, and the fields that are left in `message`.
    fn put_frame(&mut self, buffer: &mut BytesMut, message: &Message) {
        let size = message.compute_size() as usize;
        let length = CHECKSUM_BYTES + self.changes.len() + size;
        assert!(length <= FRAME_BYTES_MAX, "a message of {size} bytes does not fit a frame");
        buffer.reserve(LENGTH_BYTES_MAX + length);
        put_varint(buffer, length as u64);
        // A placeholder for the checksum.
        buffer.put_u32(0);

        let body = buffer.len();
        buffer.put_slice(&self.changes);
        self.changes.clear();
        put_message(buffer, message, size);
        self.checksum = crc32c::crc32c_append(self.checksum, &buffer[body..]);
        buffer[body - CHECKSUM_BYTES..body].copy_from_slice(&self.checksum.to_be_bytes());
    }

    /// Checks and parses the next frame. `frame` starts after the length.
    pub fn decode(&mut self, frame: Bytes) -> Result<Decoded, FrameError> {
        if frame.len() <= CHECKSUM_BYTES {
            return Err(FrameError::TooShort(frame.len() as u64));
        }
        let mut rest = &frame[..];
        let checksum = rest.get_u32();
        self.checksum = crc32c::crc32c_append(self.checksum, rest);
        if checksum != self.checksum {
            return Err(FrameError::Checksum);
        }

        let frame_type = rest.get_u8();
        if frame_type == TIMING_TYPE {
            let [sent_micros, echo_micros, ping_digest] = read_changes(&mut rest, &mut self.timing)?;
            return Ok(Decoded::Timing(Timing { sent_micros, echo_micros, ping_digest }));
        }
        let msg_type = MessageType::from_i32(frame_type.into()).ok_or(FrameError::Undecodable)?;
        let sender = read_changes(&mut rest, &mut self.sender)?;
        let fields = read_changes(&mut rest, &mut self.messages[msg_type as usize])?;
        let message = Message { msg_type, ..parse_message(&frame.slice_ref(rest))? };
        restore_fields(sender, fields, message).map(Decoded::Message).ok_or(FrameError::Undecodable)
    }
}

/// Reads and checks the length at the start of `bytes`. Returns the size of that field and its
/// value, or `None` if it needs more bytes.
pub fn read_length(bytes: &[u8]) -> Result<Option<(usize, usize)>, FrameError> {
    let Some(mut field) = bytes.get(..LENGTH_BYTES_MAX) else { return Ok(None) };
    // A longer varint has at least this value.
    match varint(&mut field).unwrap_or(1 << (7 * LENGTH_BYTES_MAX)) {
        length if length > FRAME_BYTES_MAX as u64 => Err(FrameError::TooLong(length)),
        length if length <= CHECKSUM_BYTES as u64 => Err(FrameError::TooShort(length)),
        length => Ok(Some((LENGTH_BYTES_MAX - field.len(), length as usize))),
    }
}

/// Returns the numeric fields of a frame, and clears them in the frame's message, so that protobuf
/// omits them.
fn take_fields(
    frame: &mut PeerFrame,
    last_time: &mut Timestamp,
    last_hashes: &mut Hashes,
) -> (SenderFields, MessageFields) {
    let Packet { header: MessageHeader { term, time, health, hashes, previous_log_hash }, message } = &mut frame.packet;
    let ReportedHealth { is_hung, is_full, has_apply_backlog, is_corrupt, is_slow, is_last_resort, .. } = *health;
    *last_time = time.unwrap_or(*last_time);
    *last_hashes = hashes.unwrap_or(*last_hashes);
    // The context of a read or of a forwarded write is a request ID. Usually only its counter
    // changes, so the ID is delta-encoded as three numeric fields.
    let context = first_context(message);
    let request = RequestId::from_bytes(context);
    if request.is_some() {
        *context = Bytes::new();
    }

    let sender = [
        frame.sequence,
        last_time.clock_millis,
        last_time.unix_millis,
        last_hashes.index,
        last_hashes.log,
        last_hashes.state,
        frame.other_sequence,
        health.disk_latency.map_or(0, |latency| latency.slowest_millis.into()),
        health.disk_latency.map_or(0, |latency| latency.median_millis.into()),
        pack_flags([is_hung, is_full, has_apply_backlog, is_corrupt, is_slow, is_last_resort]),
        health.connected_voters.into(),
        last_hashes.term,
        *term,
        frame.boot,
        mem::take(&mut message.from),
        mem::take(&mut message.to),
    ];
    let has_latency = health.disk_latency.is_some();
    let fields = [
        mem::take(&mut message.index),
        mem::take(&mut message.commit),
        previous_log_hash.unwrap_or(0),
        pack_flags([time.is_some(), hashes.is_some(), has_latency, previous_log_hash.is_some(), request.is_some()]),
        request.map_or(0, |request| request.counter),
        mem::take(&mut message.log_term),
        mem::take(&mut message.term),
        request.map_or(0, |request| request.node.0),
        request.map_or(0, |request| request.boot),
    ];
    (sender, fields)
}

/// Returns the context of a message's first entry, or the message's own context if it has no
/// entries.
fn first_context(message: &mut Message) -> &mut Bytes {
    message.entries.first_mut().map_or(&mut message.context, |entry| &mut entry.context)
}

/// Reverses [`take_fields`]. Returns `None` if a number is out of range.
fn restore_fields(sender: SenderFields, fields: MessageFields, mut message: Message) -> Option<PeerFrame> {
    let [sequence, clock_millis, unix_millis, applied, log, state, other_sequence, rest @ ..] = sender;
    let [slowest, median, health_flags, connected_voters, term_hash, sender_term, boot, from, to] = rest;
    let [index, commit, previous_log_hash, present, counter, log_term, term, request_node, request_boot] = fields;
    let [has_time, has_hashes, has_latency, has_previous_log_hash, has_request] = unpack_flags(present);
    let [is_hung, is_full, has_apply_backlog, is_corrupt, is_slow, is_last_resort] = unpack_flags(health_flags);

    let latency = DiskLatency { median_millis: median.try_into().ok()?, slowest_millis: slowest.try_into().ok()? };
    let health = ReportedHealth {
        is_hung,
        is_full,
        has_apply_backlog,
        is_corrupt,
        is_slow,
        is_last_resort,
        connected_voters: connected_voters.try_into().ok()?,
        disk_latency: has_latency.then_some(latency),
    };
    let header = MessageHeader {
        term: sender_term,
        time: has_time.then_some(Timestamp { clock_millis, unix_millis }),
        health,
        hashes: has_hashes.then_some(Hashes { index: applied, log, state, term: term_hash }),
        previous_log_hash: has_previous_log_hash.then_some(previous_log_hash),
    };
    if has_request {
        let request = RequestId { node: MemberId(request_node), boot: request_boot, counter };
        *first_context(&mut message) = Bytes::copy_from_slice(&request.to_bytes());
    }
    let message = Message { from, to, index, commit, log_term, term, ..message };
    Some(PeerFrame { boot, sequence, other_sequence, packet: Packet { header, message } })
}

/// Appends the differences between `known` and `fields`, and updates `known`.
fn put_changes<const N: usize>(buffer: &mut Vec<u8>, known: &mut [u64; N], fields: [u64; N]) {
    put_varint(buffer, pack_flags::<N>(std::array::from_fn(|at| fields[at] != known[at])));
    for (old, new) in known.iter_mut().zip(fields) {
        let difference = new.wrapping_sub(mem::replace(old, new)).cast_signed();
        if difference != 0 {
            put_varint(buffer, ((difference << 1) ^ (difference >> 63)).cast_unsigned());
        }
    }
}

/// Applies the differences at the start of `bytes` to `known`, and returns the result.
fn read_changes<const N: usize>(bytes: &mut &[u8], known: &mut [u64; N]) -> Result<[u64; N], FrameError> {
    let mut changed = varint(bytes).ok_or(FrameError::Undecodable)?;
    while changed != 0 {
        let zigzag = varint(bytes).ok_or(FrameError::Undecodable)?;
        if let Some(field) = known.get_mut(changed.trailing_zeros() as usize) {
            *field = field.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        }
        // Clear the lowest bit.
        changed &= changed - 1;
    }
    Ok(*known)
}

/// Packs flags into a bitmask. The first flag becomes the lowest bit.
fn pack_flags<const N: usize>(flags: [bool; N]) -> u64 {
    flags.into_iter().rfold(0, |bits, flag| (bits << 1) | u64::from(flag))
}

fn unpack_flags<const N: usize>(bits: u64) -> [bool; N] {
    std::array::from_fn(|at| (bits >> at) & 1 == 1)
}

fn put_varint(buffer: &mut impl BufMut, mut value: u64) {
    while value >= 0x80 {
        buffer.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    buffer.put_u8(value as u8);
}
