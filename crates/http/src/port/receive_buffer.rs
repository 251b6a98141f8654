//! Charges the request bodies that h2 buffers while their handlers wait, for a login or for memory.
//!
//! h2 does not report their size. So this counts what the connection receives, and subtracts what
//! the handlers take. The difference also contains other frames and the bodies of canceled
//! requests, so it starts again at 0 whenever no body is paused.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use raftkv_net::Charge;

use crate::request_body::{Consumption, FRAME_OVERHEAD_BYTES};

// RFC 9113, §3.4 and §4.1.
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
const DATA: u8 = 0;

/// An upper bound on the memory of the frames in h2.
pub struct ReceiveBuffer {
    consumption: Arc<Consumption>,
    charge: Charge,
    /// The memory of what has arrived since the last [`ReceiveBuffer::update`].
    received_bytes: usize,
    /// The start of the next frame's head.
    head: Vec<u8>,
    /// The bytes before that head.
    skipped_bytes: usize,
}

impl ReceiveBuffer {
    pub fn new(consumption: Arc<Consumption>, charge: Charge) -> Self {
        ReceiveBuffer { consumption, charge, received_bytes: 0, head: Vec::new(), skipped_bytes: PREFACE_BYTES }
    }

    /// Counts the next bytes of the connection.
    pub fn receive(&mut self, mut bytes: &[u8]) {
        self.received_bytes += bytes.len();
        while let Some(rest) = bytes.get(self.skipped_bytes..).filter(|rest| !rest.is_empty()) {
            let (head, payload) = rest.split_at(rest.len().min(FRAME_HEAD_BYTES - self.head.len()));
            self.head.extend_from_slice(head);
            (bytes, self.skipped_bytes) = (payload, 0);
            if let [a, b, c, kind, _, _, _, _, _] = self.head[..] {
                self.skipped_bytes = u32::from_be_bytes([0, a, b, c]) as usize;
                self.received_bytes += if kind == DATA { FRAME_OVERHEAD_BYTES - FRAME_HEAD_BYTES } else { 0 };
                self.head.clear();
            }
        }
        self.skipped_bytes -= bytes.len();
    }

    /// Updates the charge. Call it after h2 has handed out the new requests.
    pub fn update(&mut self) {
        let bytes = self.charge.bytes() + std::mem::take(&mut self.received_bytes);
        let bytes = bytes.saturating_sub(self.consumption.bytes.swap(0, Relaxed));
        self.charge.resize(if self.consumption.paused_bodies.load(Relaxed) == 0 { 0 } else { bytes });
    }
}

#[cfg(test)]
mod tests {
    use raftkv_net::Budget;

    use super::*;

    #[test]
    fn frames_are_counted_however_they_arrive() {
        let (data, ping) = (b"\0\0\x02\0\0\0\0\0\x01ab", b"\0\0\x08\x06\0\0\0\0\0\0\0\0\0\0\0\0\0");
        let input = [&[0; PREFACE_BYTES][..], data, ping, data].concat();
        for size in 1..=input.len() {
            let consumption = Arc::new(Consumption { paused_bodies: 1.into(), ..Consumption::default() });
            let mut buffer = ReceiveBuffer::new(consumption, Budget::unlimited().open().charge(0));
            input.chunks(size).for_each(|chunk| buffer.receive(chunk));
            buffer.update();
            assert_eq!(buffer.charge.bytes(), PREFACE_BYTES + ping.len() + 2 * (2 + FRAME_OVERHEAD_BYTES), "{size}");
        }
    }
}
