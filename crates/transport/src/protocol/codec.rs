//! The encoder and the decoder for a stream of frames.

use bytes::{Buf, Bytes, BytesMut};

use super::frame::{FrameError, PeerFrame};
use super::version_8::{Decoded, LENGTH_BYTES_MAX, StreamHistory, Timing, read_length};

/// Encodes the frames of a stream. The receiver must get all of them, in order.
#[derive(Default)]
pub struct FrameEncoder {
    history: StreamHistory,
}

impl FrameEncoder {
    /// Appends the frame of a message to `buffer`.
    ///
    /// Panics if the message is too large. The node limits the size of its messages.
    pub fn encode(&mut self, buffer: &mut BytesMut, frame: PeerFrame) {
        self.history.encode(buffer, frame);
    }

    /// Appends a timing frame to `buffer`.
    pub fn encode_timing(&mut self, buffer: &mut BytesMut, timing: Timing) {
        self.history.encode_timing(buffer, timing);
    }
}

/// Decodes the frames of a stream that arrives in chunks.
///
/// Each frame is copied once, to an allocation that its entries share. An entry that pointed into a
/// chunk would keep the whole read buffer alive.
#[derive(Default)]
pub struct FrameDecoder {
    history: StreamHistory,
    /// The last timing frame, until it is taken.
    timing: Option<Timing>,
    /// The received bytes that are not part of `partial` yet.
    chunk: Bytes,
    /// The start of the next frame.
    partial: Vec<u8>,
}

impl FrameDecoder {
    /// Adds the next bytes of the stream.
    ///
    /// Panics if [`FrameDecoder::next`] has not returned `None` since the last call.
    pub fn push(&mut self, chunk: Bytes) {
        assert!(self.chunk.is_empty(), "{} bytes of the last chunk were not decoded", self.chunk.len());
        self.chunk = chunk;
    }

    /// Returns the next message, or `None` if it needs more bytes.
    ///
    /// After an error, the rest of the stream is unusable.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<PeerFrame>, FrameError> {
        while let Some(frame) = self.next_frame()? {
            match self.history.decode(frame)? {
                Decoded::Message(frame) => return Ok(Some(frame)),
                Decoded::Timing(timing) => self.timing = Some(timing),
            }
        }
        Ok(None)
    }

    /// Returns the next frame without its length, or `None` if it needs more bytes.
    fn next_frame(&mut self) -> Result<Option<Bytes>, FrameError> {
        self.fill(LENGTH_BYTES_MAX);
        let Some((length_bytes, length)) = read_length(&self.partial)? else { return Ok(None) };
        self.fill(length_bytes + length);
        if self.partial.len() < length_bytes + length {
            return Ok(None);
        }
        let mut frame = Bytes::from(std::mem::take(&mut self.partial));
        frame.advance(length_bytes);
        Ok(Some(frame))
    }

    /// Returns the newest timing frame that [`FrameDecoder::next`] has decoded since the last call
    /// to this method.
    pub fn take_timing(&mut self) -> Option<Timing> {
        self.timing.take()
    }

    /// Returns the bytes after the last frame. Call it after [`FrameDecoder::next`] returned a
    /// frame.
    pub fn rest(self) -> Bytes {
        assert!(self.partial.is_empty(), "{} bytes of an incomplete frame", self.partial.len());
        self.chunk
    }

    /// Returns whether the stream is between two frames, where it may end.
    pub fn is_empty(&self) -> bool {
        self.partial.is_empty() && self.chunk.is_empty()
    }

    /// Moves bytes from `chunk` to `partial` until `partial` has `wanted` bytes, if there are
    /// enough.
    fn fill(&mut self, wanted: usize) {
        let missing = wanted.saturating_sub(self.partial.len());
        let available = missing.min(self.chunk.len());
        self.partial.reserve_exact(missing);
        self.partial.extend_from_slice(&self.chunk[..available]);
        self.chunk.advance(available);
    }
}
