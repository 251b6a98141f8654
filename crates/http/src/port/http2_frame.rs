//! The framing of HTTP/2 (RFC 9113, §3.4 and §4.1), for code that sees the bytes before h2 does.
//!
//! Two modules use this parser. `receive_buffer.rs` counts every frame of a connection, and never
//! copies a payload. `authority.rs` buffers and rewrites header blocks, and for most clients stops
//! after the first request.

use bytes::{Buf, BufMut};

/// The length of the fixed text that a client sends before its first frame.
pub const PREFACE_BYTES: usize = 24;
pub const FRAME_HEAD_BYTES: usize = 9;

// Frame types.
pub const DATA: u8 = 0x0;
pub const HEADERS: u8 = 0x1;
pub const CONTINUATION: u8 = 0x9;

/// The fields that precede each frame's payload.
#[derive(Clone, Copy)]
pub struct FrameHead {
    /// The length of the payload.
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream_id: u32,
}

impl FrameHead {
    /// Parses the head at the start of `input`. Returns `None` if the head is incomplete.
    pub fn parse(input: &[u8]) -> Option<Self> {
        let mut head = input.get(..FRAME_HEAD_BYTES)?;
        let length = head.get_uint(3) as usize;
        Some(FrameHead { length, kind: head.get_u8(), flags: head.get_u8(), stream_id: head.get_u32() })
    }

    /// Encodes a frame with this head, and with the length and the bytes of `payload`.
    pub fn with_payload(self, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + payload.len());
        frame.put_uint(payload.len() as u64, 3);
        frame.put_slice(&[self.kind, self.flags]);
        frame.put_u32(self.stream_id);
        frame.put_slice(payload);
        frame
    }
}
