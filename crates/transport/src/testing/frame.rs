//! Decodes single frames of protocol version 7 for tests and fuzz targets.

use bytes::Bytes;

use crate::protocol::frame::{FrameError, PeerFrame};
use crate::protocol::version_7::{LENGTH_BYTES, PREFIX_BYTES, decode_body, read_length};

/// Bytes of a frame ahead of its packet.
pub const FRAME_OVERHEAD_BYTES: usize = LENGTH_BYTES + PREFIX_BYTES;

/// Decodes exactly one frame.
pub fn decode_one(bytes: &[u8]) -> Result<PeerFrame, FrameError> {
    match read_length(bytes)? {
        Some(0) => Err(FrameError::TooShort(0)),
        Some(length) if bytes.len() == LENGTH_BYTES + length => {
            decode_body(Bytes::copy_from_slice(&bytes[LENGTH_BYTES..]))
        }
        _ => Err(FrameError::Truncated),
    }
}
