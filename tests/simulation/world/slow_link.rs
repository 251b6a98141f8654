//! A link with limited bandwidth.

use protobuf::Message as _;
use raft::eraftpb::Message;
use raftkv_transport::StreamKind;

use crate::world::Millis;

/// Queue limit, as in the transport's outbox. Further entries are dropped. Messages hold up to 1
/// KiB of entries here, and 1 MiB in production.
const QUEUED_BYTES_MAX: u64 = 32 << 10;

/// The part of a link's backlog that waits in a router, where it also delays the control stream.
/// The rest waits in the sender's outbox.
pub const ROUTER_QUEUE_MILLIS: Millis = 100;

#[derive(Debug, Clone)]
pub struct SlowLink {
    pub bytes_per_second: u64,
    queued_bytes_max: u64,
    /// The time at which the queue will be drained.
    is_free_at: Millis,
}

impl SlowLink {
    pub fn new(bytes_per_second: u64) -> Self {
        SlowLink { bytes_per_second, queued_bytes_max: QUEUED_BYTES_MAX, is_free_at: 0 }
    }

    /// Returns a link that drops nothing, for messages of the sizes of production.
    #[cfg(test)]
    pub fn unbounded(bytes_per_second: u64) -> Self {
        SlowLink { queued_bytes_max: u64::MAX, ..SlowLink::new(bytes_per_second) }
    }

    /// Returns how long a message waits in the router's queue.
    pub fn router_millis(&self, now: Millis) -> Millis {
        self.is_free_at.saturating_sub(now).min(ROUTER_QUEUE_MILLIS)
    }

    /// Returns how long a new entry waits in the sender's outbox.
    pub fn outbox_millis(&self, now: Millis) -> Millis {
        self.is_free_at.saturating_sub(now + ROUTER_QUEUE_MILLIS)
    }

    /// Queues a message. Returns its transmission delay, or `None` if the queue is full.
    ///
    /// The control stream waits only for the entries in the router's queue.
    pub fn queue(&mut self, message: &Message, now: Millis) -> Option<Millis> {
        if StreamKind::of(message) == StreamKind::Control {
            return Some(self.router_millis(now));
        }
        let start = self.is_free_at.max(now);
        let (queued, size) = ((start - now) * self.bytes_per_second / 1000, u64::from(message.compute_size()));
        if queued + size > self.queued_bytes_max {
            return None;
        }
        self.is_free_at = start + size * 1000 / self.bytes_per_second;
        Some(self.is_free_at - now)
    }
}
