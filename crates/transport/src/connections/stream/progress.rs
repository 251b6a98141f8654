//! Lets a message overtake those on the peer's other stream only while that stream advances.
//!
//! A link can pass small packets and lose large ones. If heartbeats kept arriving while the entries
//! are stuck, a leader that can commit nothing would stay. So a stalled stream stops the other one,
//! and the peer falls silent.
//!
//! For example, the leader sends append 7 on the entry stream, and then heartbeat 8 on the control
//! stream. The heartbeat's frame names 7 as the last message on the other stream. If 7 has arrived,
//! or if the entry stream has received a byte in the last 100 ms, the node gets the heartbeat at
//! once. Otherwise the heartbeat waits for the next byte.
//!
//! A frame names only an earlier one, so the two streams never wait for each other.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::protocol::stream_kind::StreamKind;

/// How far the two streams from a peer have advanced.
pub struct StreamProgress {
    streams: [LastDelivery; 2],
    silence_max: Duration,
}

#[derive(Default)]
struct LastDelivery {
    /// The sequence number of the last delivered message, and when the stream last advanced.
    last: Mutex<(u64, Option<Instant>)>,
    advanced: Notify,
}

impl StreamProgress {
    pub fn new(silence_max: Duration) -> Self {
        StreamProgress { streams: Default::default(), silence_max }
    }

    /// Records that bytes have arrived, and that the node has the messages up to `sequence`.
    pub fn record(&self, kind: StreamKind, sequence: u64) {
        let stream = &self.streams[kind as usize];
        *stream.last.lock() = (sequence, Some(Instant::now()));
        stream.advanced.notify_one();
    }

    /// Waits while a stream is silent, although it has not delivered the message with `sequence`.
    pub async fn wait_while_stalled(&self, kind: StreamKind, sequence: u64) {
        let stream = &self.streams[kind as usize];
        loop {
            let (delivered, advanced_at) = *stream.last.lock();
            if delivered >= sequence || advanced_at.is_some_and(|at| at.elapsed() < self.silence_max) {
                return;
            }
            stream.advanced.notified().await;
        }
    }
}
