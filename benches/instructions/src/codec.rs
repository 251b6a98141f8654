//! Encoding and decoding of commands in the log, and of raft messages between members.

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use raft::eraftpb::{Message, MessageType};
use raftkv_store::command::{Command, Envelope};
use raftkv_transport::frame::PeerFrame;
use raftkv_transport::{FrameDecoder, FrameEncoder};

use super::{Run, VALUE, command, entry, key};

pub const COMMANDS: u64 = 64;

pub fn encode_commands() -> Run {
    let keys: Vec<Vec<u8>> = (0..COMMANDS).map(|n| key(n, COMMANDS)).collect();
    Box::new(move || {
        for key in &keys {
            black_box(
                Command::Put { key: black_box(key), value: black_box(&VALUE) }.encode().expect("the command is small"),
            );
        }
    })
}

pub fn decode_commands() -> Run {
    let commands: Vec<Bytes> = (0..COMMANDS).map(|n| command(n, COMMANDS)).collect();
    Box::new(move || {
        for command in &commands {
            black_box(Envelope::decode(black_box(command)).expect("the command was just encoded"));
        }
    })
}

/// Returns the leader's message that replicates `entries` entries.
fn append(entries: u64) -> Message {
    let entries = (2..2 + entries).map(|index| entry(index, &command(index, COMMANDS)));
    let mut message =
        Message { from: 1, to: 2, term: 1, log_term: 1, index: 1, entries: entries.collect(), ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    message
}

/// The encoder consumes its frame, so the count includes a copy of the message.
pub fn encode_message(entries: u64) -> Run {
    let frame = PeerFrame { boot: 1, sequence: 1, other_sequence: 0, packet: append(entries).into() };
    let mut encoder = FrameEncoder::default();
    let mut buffer = BytesMut::new();
    Box::new(move || {
        buffer.clear();
        encoder.encode(&mut buffer, black_box(frame.clone()));
        black_box(&buffer);
    })
}

pub fn decode_message(entries: u64) -> Run {
    let mut buffer = BytesMut::new();
    let frame = PeerFrame { boot: 1, sequence: 1, other_sequence: 0, packet: append(entries).into() };
    FrameEncoder::default().encode(&mut buffer, frame);
    let bytes = buffer.freeze();
    Box::new(move || {
        let mut decoder = FrameDecoder::default();
        decoder.push(black_box(bytes.clone()));
        black_box(decoder.next().expect("the frame was just encoded"));
    })
}
