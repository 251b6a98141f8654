//! Tests of the frames of protocol version 8.

use bytes::BytesMut;
use proptest::prelude::*;
use protobuf::ProtobufEnum;
use raftkv_channels::clock::Timestamp;

use super::*;
use crate::protocol::frame::{FRAME_BYTES_MAX, FrameError, PeerFrame};
use crate::protocol::version_8::Timing;

fn encode_each(frames: &[PeerFrame]) -> Vec<Vec<u8>> {
    let mut encoder = FrameEncoder::default();
    let encode = |frame: &PeerFrame| {
        let mut buffer = BytesMut::new();
        encoder.encode(&mut buffer, frame.clone());
        buffer.to_vec()
    };
    frames.iter().map(encode).collect()
}

fn decode(bytes: &[u8], chunk_bytes: usize) -> Result<Vec<PeerFrame>, FrameError> {
    let (mut decoder, mut frames) = (FrameDecoder::default(), Vec::new());
    for chunk in bytes.chunks(chunk_bytes) {
        decoder.push(Bytes::copy_from_slice(chunk));
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
    }
    if decoder.is_empty() { Ok(frames) } else { Err(FrameError::Truncated) }
}

/// Returns the first frame of a stream, with a valid checksum and any content.
fn frame_with(content: &[u8]) -> Vec<u8> {
    [&[4 + content.len() as u8][..], &crc32c::crc32c(content).to_be_bytes(), content].concat()
}

/// Returns an append and two consecutive heartbeats for reads. Each field has a distinct value.
fn sample() -> [PeerFrame; 3] {
    let disk_latency = Some(DiskLatency { median_millis: 8, slowest_millis: 7 });
    let header = MessageHeader {
        term: 12,
        time: Some(Timestamp { clock_millis: 2, unix_millis: 3 }),
        health: ReportedHealth { is_full: true, connected_voters: 10, disk_latency, ..ReportedHealth::default() },
        hashes: Some(Hashes { index: 4, log: 5, state: 6, term: 11 }),
        previous_log_hash: None,
    };
    let read = |counter: u64| Message {
        context: [22, 23, counter].map(u64::to_le_bytes).concat().into(),
        ..heartbeat(14, 15, 0)
    };
    let append = Message { commit: 17, log_term: 19, term: 20, ..append(14, 15, 16, 3) };
    let later = Some(Timestamp { clock_millis: 102, unix_millis: 2 });
    let frame = |sequence, header, message| PeerFrame {
        boot: 13,
        sequence,
        other_sequence: 24,
        packet: Packet { header, message },
    };
    [
        frame(1, MessageHeader { previous_log_hash: Some(18), ..header }, append),
        frame(2, header, read(21)),
        frame(3, MessageHeader { time: later, ..header }, read(22)),
    ]
}

/// A change of these bytes needs a new protocol version.
#[test]
fn frames_have_the_documented_bytes() {
    let (mut encoder, mut bytes) = (FrameEncoder::default(), BytesMut::new());
    sample().into_iter().for_each(|frame| encoder.encode(&mut bytes, frame));
    encoder.encode_timing(&mut bytes, Timing { sent_micros: 1, echo_micros: 2, ping_digest: 3 });

    let sender = [0xff, 0xff, 0x03, 2, 4, 6, 8, 10, 12, 48, 14, 16, 4, 20, 22, 24, 26, 28, 30];
    let entry = [0x3a, 9, 0x10, 1, 0x18, 17, 0x22, 3, 7, 7, 7];
    let contents = [
        [&[3][..], &sender, &[0x6f, 32, 34, 36, 30, 38, 40], &entry].concat(),
        vec![8, 0x01, 2, 0xd8, 0x03, 46, 42, 2, 44, 46],
        vec![8, 0x07, 2, 0xc8, 0x01, 1, 0x10, 2],
        vec![255, 0x07, 2, 4, 6],
    ];
    let mut expected = Vec::new();
    for (at, content) in contents.iter().enumerate() {
        expected.push(4 + content.len() as u8);
        expected.extend(crc32c::crc32c(&contents[..=at].concat()).to_be_bytes());
        expected.extend(content);
    }
    assert_eq!(bytes, expected);
    assert_eq!(decode(&expected, 1), Ok(sample().to_vec()));
}

/// A forwarded write carries neither time nor hashes, and only the counter of its request ID
/// changes.
#[test]
fn forwarded_write_adds_little_to_its_command() {
    let [_, heartbeat, _] = sample();
    let forwarded = |counter: u64| {
        let mut frame = heartbeat.clone();
        (frame.packet.header.time, frame.packet.header.hashes) = (None, None);
        frame.packet.message = Message { msg_type: MessageType::MsgPropose, ..append(14, 15, 0, 0) };
        frame.packet.message.entries[0] =
            Entry { context: [22, 23, counter].map(u64::to_le_bytes).concat().into(), ..Entry::default() };
        frame
    };
    let frames = [forwarded(1), heartbeat.clone(), forwarded(2)];
    let encoded = encode_each(&frames);
    assert_eq!(encoded[2][5..], [2, 0, 0x10, 2, 0x3a, 0], "type, no changes, the counter, and an empty entry");
    assert_eq!(decode(&encoded.concat(), 100), Ok(frames.to_vec()));
}

#[test]
fn health_flags_have_the_documented_order() {
    let none = ReportedHealth::default();
    let flags = [
        ReportedHealth { is_hung: true, ..none },
        ReportedHealth { is_full: true, ..none },
        ReportedHealth { has_apply_backlog: true, ..none },
        ReportedHealth { is_corrupt: true, ..none },
        ReportedHealth { is_slow: true, ..none },
        ReportedHealth { is_last_resort: true, ..none },
    ];
    for (bit, health) in flags.into_iter().enumerate() {
        let frames = decode(&frame_with(&[8, 0x80, 0x04, 2 << bit, 0]), 100).unwrap();
        assert_eq!(frames[0].packet.header.health, health);
    }
}

/// A lost, repeated or swapped frame would corrupt the delta-encoded fields of all later frames.
#[test]
fn lost_repeated_or_swapped_frame_is_rejected() {
    let frames = encode_each(&sample());
    for order in [&[1, 2][..], &[0, 2], &[0, 1, 1], &[0, 2, 1]] {
        let bytes = Vec::from_iter(order.iter().flat_map(|at| frames[*at].clone()));
        assert_eq!(decode(&bytes, 100), Err(FrameError::Checksum), "{order:?}");
    }
}

#[test]
fn stream_with_any_flipped_bit_is_rejected() {
    let bytes = encode_each(&sample()).concat();
    for bit in 0..bytes.len() * 8 {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&bytes, 100).is_err(), "bit {bit}");
    }
}

#[test]
fn invalid_frame_is_rejected_with_its_reason() {
    for (bytes, error) in [
        (vec![0x81, 0x80, 0x80, 0x04], FrameError::TooLong(FRAME_BYTES_MAX as u64 + 1)),
        (vec![0x80; 4], FrameError::TooLong(1 << 28)),
        (frame_with(&[]), FrameError::TooShort(4)),
        // An unknown type, a missing difference, 256 connected voters, and invalid protobuf.
        (frame_with(&[19, 0, 0]), FrameError::Undecodable),
        (frame_with(&[8, 0, 1]), FrameError::Undecodable),
        (frame_with(&[8, 0x80, 0x08, 0x80, 0x04, 0]), FrameError::Undecodable),
        (frame_with(&[8, 0, 0, 0xff]), FrameError::Undecodable),
    ] {
        assert_eq!(decode(&bytes, 100), Err(error), "{bytes:?}");
    }
}

#[test]
fn field_of_a_later_release_is_skipped() {
    let with_field_20 = decode(&frame_with(&[8, 0x81, 0x80, 0x40, 2, 99, 0x01, 14]), 100).unwrap();
    assert_eq!((with_field_20[0].sequence, with_field_20[0].packet.message.index), (1, 7));
}

/// Returns numbers that often repeat, and differences of all sizes.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..3u64, any::<u64>(), Just(u64::MAX), Just(1 << 63)]
}

prop_compose! {
    fn any_frame()(
        n in prop::array::uniform24(number()),
        is in any::<[bool; 11]>(),
        msg_type in prop::sample::select(MessageType::values()),
        context_bytes in prop::sample::select(&[0, 8, 24, 25][..]),
        entries in 0..3usize,
    ) -> PeerFrame {
        let [is_hung, is_full, has_apply_backlog, is_corrupt, is_slow, is_last_resort, ..] = is;
        let disk_latency = is[6].then_some(DiskLatency { median_millis: n[0] as u32, slowest_millis: n[1] as u32 });
        let connected_voters = n[2] as u8;
        let header = MessageHeader {
            term: n[3],
            time: is[7].then_some(Timestamp { clock_millis: n[4], unix_millis: n[5] }),
            health: ReportedHealth {
                is_hung, is_full, has_apply_backlog, is_corrupt, is_slow, is_last_resort, connected_voters, disk_latency,
            },
            hashes: is[8].then_some(Hashes { index: n[6], log: n[7], state: n[8], term: n[9] }),
            previous_log_hash: is[9].then_some(n[10]),
        };
        let context: Bytes = Vec::from_iter(n[20..].iter().flat_map(|n| n.to_le_bytes()).take(context_bytes)).into();
        let entry = Entry { index: n[11], context: context.clone(), data: vec![7; 100].into(), ..Entry::default() };
        let entries = vec![entry; entries].into();
        let message = Message {
            msg_type, term: n[12], log_term: n[13], commit: n[14], reject: is[10], reject_hint: n[15], context, entries,
            ..heartbeat(n[16], n[17], n[11])
        };
        PeerFrame { boot: n[18], sequence: n[19], other_sequence: n[20], packet: Packet { header, message } }
    }
}

proptest! {
    #[test]
    fn any_packets_arrive_unchanged(frames in prop::collection::vec(any_frame(), 1..12), chunk_bytes in 1..300usize) {
        prop_assert_eq!(decode(&encode_each(&frames).concat(), chunk_bytes), Ok(frames));
    }
}
