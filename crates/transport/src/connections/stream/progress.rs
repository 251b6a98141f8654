//! Holds back the messages on one stream while the peer's other stream is stalled.
//!
//! A faulty link can pass small packets and lose large ones. If heartbeats kept arriving while the
//! entries are stuck, a leader that cannot commit anything would remain the leader. So a stalled
//! stream also stops delivery from the other stream. The node then hears nothing from the peer, as
//! if the link were down.
//!
//! For example, the leader sends append 7 on the entry stream, and then heartbeat 8 on the control
//! stream. The heartbeat's frame names 7 as the last message on the other stream. If append 7 has
//! arrived, or if the entry stream has received a byte in the last 100 ms, the node gets the
//! heartbeat immediately. Otherwise the heartbeat waits for the next byte on the entry stream.
//!
//! A frame only ever waits for a frame that was sent earlier, so the two streams cannot deadlock.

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

    /// Records that bytes have arrived on a stream, and that its messages up to `sequence` have
    /// been delivered to the node.
    pub fn record(&self, kind: StreamKind, sequence: u64) {
        let stream = &self.streams[kind as usize];
        *stream.last.lock() = (sequence, Some(Instant::now()));
        stream.advanced.notify_one();
    }

    /// Waits until a stream has delivered the message with `sequence`, or has received bytes within
    /// the last `silence_max`.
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
