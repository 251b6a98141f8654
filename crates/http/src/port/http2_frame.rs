//! The framing of HTTP/2 (RFC 9113, §3.4 and §4.1), for code that sees the bytes before h2 does.

use bytes::{Buf, BufMut};

pub const PREFACE_BYTES: usize = 24;
pub const FRAME_HEAD_BYTES: usize = 9;

// Frame types.
pub const DATA: u8 = 0x0;
pub const HEADERS: u8 = 0x1;
pub const CONTINUATION: u8 = 0x9;

#[derive(Clone, Copy)]
pub struct FrameHead {
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream_id: u32,
}

impl FrameHead {
    pub fn parse(input: &[u8]) -> Option<Self> {
        let mut head = input.get(..FRAME_HEAD_BYTES)?;
        let length = head.get_uint(3) as usize;
        Some(FrameHead { length, kind: head.get_u8(), flags: head.get_u8(), stream_id: head.get_u32() })
    }

    pub fn with_payload(self, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + payload.len());
        frame.put_uint(payload.len() as u64, 3);
        frame.put_slice(&[self.kind, self.flags]);
        frame.put_u32(self.stream_id);
        frame.put_slice(payload);
        frame
    }
}
