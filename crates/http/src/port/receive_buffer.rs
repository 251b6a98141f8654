//! Limits how much h2, the HTTP/2 library, reads at once, and charges its buffers to the memory
//! budget. `http2_socket.rs` shows each byte to [`ReceiveBuffer`] before h2 gets it.
//!
//! h2 decodes all frames that it can read before it hands out the first request, and 12 bytes on
//! the wire can become a request of 8 KiB. So h2 gets the frames in *batches* that fit the free
//! budget. The requests of one batch are charged before the next batch is read.
//!
//! h2 also buffers a request body while it is *paused*: its handler waits for a login or for memory
//! instead of reading. h2 does not report the size of these buffers. So this module counts what the
//! connection receives, and subtracts what the handlers read. The difference also contains other
//! frames and the bodies of canceled requests, so it is reset to 0 whenever no body is paused.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use raftkv_front_end::http::request_body::{Consumption, FRAME_OVERHEAD_BYTES};
use raftkv_memory_budget::{Account, Charge};

use super::http2_frame::{CONTINUATION, DATA, FRAME_HEAD_BYTES, FrameHead, HEADERS, PREFACE_BYTES};

/// The highest bit of a stream ID is reserved (RFC 9113, §4.1).
const STREAM_ID_MASK: u32 = u32::MAX >> 1;

/// The size of a batch when the budget is exhausted. Reading must continue even then, because
/// requests may need further frames to finish and free their memory.
const BATCH_BYTES_MIN: usize = 16 << 10;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Memory for a request or a stream in progress: its task and its state in h2.
const STREAM_BYTES: usize = 8 << 10;

/// Memory for a decoded header, besides its name and its value.
const HEADER_BYTES: usize = 128;

/// Returns the memory for a stream with this many headers, besides their text.
pub fn stream_bytes(headers: usize) -> usize {
    STREAM_BYTES.max(headers * HEADER_BYTES)
}

/// An upper bound on the memory of the frames in h2.
pub struct ReceiveBuffer {
    /// What the handlers have read, and the charge for what h2 still buffers.
    pub consumption: Arc<Consumption>,
    /// The memory usage of the data that has arrived since the last [`ReceiveBuffer::update`].
    received_bytes: usize,
    /// An upper bound on the memory that the frames of the current batch use once they are decoded.
    pub batch_bytes: usize,
    /// The part of the next frame's head that has arrived.
    head: Vec<u8>,
    /// The rest of the preface or of the current payload, before the next head begins.
    bytes_to_skip: usize,
    /// The highest stream ID that has had headers. Further headers on this or a lower ID are
    /// trailers.
    last_stream: u32,
    /// The DATA frames since the last [`ReceiveBuffer::update`].
    data_frames: usize,
    /// The charge for h2's table of frames. That table holds a whole batch at once, and never
    /// shrinks.
    frame_table: Charge,
}

impl ReceiveBuffer {
    pub fn new(account: &Account) -> Self {
        ReceiveBuffer {
            consumption: Consumption::new(account),
            received_bytes: 0,
            batch_bytes: 0,
            head: Vec::new(),
            bytes_to_skip: PREFACE_BYTES,
            last_stream: 0,
            data_frames: 0,
            frame_table: account.charge(0),
        }
    }

    /// Returns whether the next byte belongs to the next batch. A batch never ends within a
    /// payload. `room_bytes` is the free budget that this connection may use.
    pub fn is_batch_full(&self, room_bytes: usize) -> bool {
        self.bytes_to_skip == 0 && self.batch_bytes >= room_bytes.clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX)
    }

    /// Counts the next bytes of the connection. Returns how many of them belong to this batch.
    pub fn receive(&mut self, bytes: &[u8], room_bytes: usize) -> usize {
        let mut rest = bytes;
        while !rest.is_empty() && !self.is_batch_full(room_bytes) {
            if self.bytes_to_skip > 0 {
                let skipped = self.bytes_to_skip.min(rest.len());
                self.bytes_to_skip -= skipped;
                rest = &rest[skipped..];
                continue;
            }
            let (head, payload) = rest.split_at(rest.len().min(FRAME_HEAD_BYTES - self.head.len()));
            self.head.extend_from_slice(head);
            rest = payload;
            if let Some(head) = FrameHead::parse(&self.head) {
                self.begin_frame(head);
            }
        }
        let accepted_bytes = bytes.len() - rest.len();
        self.received_bytes += accepted_bytes;
        accepted_bytes
    }

    fn begin_frame(&mut self, FrameHead { length, kind, stream_id, .. }: FrameHead) {
        let stream = stream_id & STREAM_ID_MASK;
        self.head.clear();
        self.bytes_to_skip = length;
        if matches!(kind, HEADERS | CONTINUATION) {
            // With HPACK compression, each byte may decode to a whole header. A request has its own
            // charge, but trailers do not, so they are counted here.
            self.batch_bytes += stream_bytes(length);
            // A request's `CONTINUATION` frames count as trailers too, which only overestimates.
            let is_trailers = stream <= self.last_stream;
            if is_trailers {
                self.received_bytes += stream_bytes(length);
            }
            self.last_stream = self.last_stream.max(stream);
        } else {
            self.batch_bytes += FRAME_OVERHEAD_BYTES + length;
            if kind == DATA {
                self.data_frames += 1;
            }
        }
    }

    /// Updates the charge. Call it after h2 has handed out the new requests.
    pub fn update(&mut self) {
        // The head of each frame is subtracted, because `received_bytes` has already counted it.
        let table_bytes = std::mem::take(&mut self.data_frames) * (FRAME_OVERHEAD_BYTES - FRAME_HEAD_BYTES);
        self.frame_table.resize(table_bytes.max(self.frame_table.bytes()));

        let mut charge = self.consumption.charge.lock();
        let received_bytes = table_bytes + std::mem::take(&mut self.received_bytes);
        let consumed_bytes = self.consumption.bytes.swap(0, Relaxed);
        let buffered_bytes = (charge.bytes() + received_bytes).saturating_sub(consumed_bytes);
        let has_paused_body = self.consumption.paused_bodies.load(Relaxed) > 0;
        charge.resize(if has_paused_body { buffered_bytes } else { 0 });
    }
}

#[cfg(test)]
mod tests {
    use raftkv_memory_budget::Budget;

    use super::*;

    #[test]
    fn batch_ends_with_the_frame_that_fills_the_room() {
        for (length, room_bytes, frames) in [(3, 0, 2), (3, 80 << 10, 10), (3, usize::MAX, 128), (255, 80 << 10, 3)] {
            let frame = [vec![0, 0, length, HEADERS, 5, 0, 0, 0, 1], vec![0xbe; length.into()]].concat();
            let input = [vec![0; PREFACE_BYTES], frame.repeat(200)].concat();
            let mut buffer = ReceiveBuffer::new(&Budget::unlimited().open());
            assert_eq!(buffer.receive(&input, room_bytes), PREFACE_BYTES + frames * frame.len());
        }
    }

    #[test]
    fn trailers_are_charged_at_their_decoded_size() {
        let headers = |stream| [vec![0, 0, 200, HEADERS, 4, 0, 0, 0, stream], vec![0xbe; 200]].concat();
        for (second_stream, decoded_bytes) in [(3, 0), (1, 200 * HEADER_BYTES)] {
            let input = [vec![0; PREFACE_BYTES], headers(1), headers(second_stream)].concat();
            let mut buffer = ReceiveBuffer::new(&Budget::unlimited().open());
            buffer.consumption.paused_bodies.store(1, Relaxed);
            buffer.receive(&input, usize::MAX);
            buffer.update();
            assert_eq!(buffer.consumption.charge.lock().bytes(), input.len() + decoded_bytes);
        }
    }

    #[test]
    fn burst_of_tiny_frames_stays_charged() {
        let account = Budget::unlimited().open();
        let mut buffer = ReceiveBuffer::new(&account);
        buffer.receive(&[vec![0; PREFACE_BYTES], b"\0\0\x01\0\0\0\0\0\x01a".repeat(1000)].concat(), usize::MAX);
        for _ in 0..2 {
            buffer.update();
            assert!(account.bytes() > 300_000, "{}", account.bytes());
        }
    }

    #[test]
    fn frames_are_counted_however_they_arrive() {
        let data = b"\0\0\x02\0\0\0\0\0\x01ab";
        let ping = b"\0\0\x08\x06\0\0\0\0\0\0\0\0\0\0\0\0\0";
        let input = [&[0; PREFACE_BYTES][..], data, ping, data].concat();
        for size in 1..=input.len() {
            let mut buffer = ReceiveBuffer::new(&Budget::unlimited().open());
            buffer.consumption.paused_bodies.store(1, Relaxed);
            input.chunks(size).for_each(|chunk| assert_eq!(buffer.receive(chunk, 0), chunk.len()));
            buffer.update();
            let charged = buffer.consumption.charge.lock().bytes();
            assert_eq!(charged, PREFACE_BYTES + ping.len() + 2 * (2 + FRAME_OVERHEAD_BYTES), "{size}");
        }
    }
}
