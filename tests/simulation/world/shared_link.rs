//! The uplink of a host, which its connections share unevenly, as TCP connections often do.

use std::collections::BTreeMap;

use crate::world::Millis;

/// A link that divides its bandwidth among the receivers that have data waiting.
#[derive(Debug, Clone)]
pub struct SharedLink {
    bytes_per_second: u64,
    /// By receiving host.
    flows: BTreeMap<u64, Flow>,
    advanced_to: Millis,
}

/// The entry stream to one receiver. The positions count its bytes from the start.
#[derive(Debug, Clone, Default)]
struct Flow {
    share: u64,
    queued: u64,
    transmitted: f64,
    /// The end of the last message that has left the link.
    delivered: u64,
}

impl Flow {
    fn backlog_bytes(&self) -> f64 {
        (self.queued as f64 - self.transmitted).max(0.0)
    }
}

/// The place of a message in its flow.
#[derive(Debug, Clone, Copy)]
pub struct Position {
    start: u64,
    end: u64,
}

impl SharedLink {
    /// `shares` has each receiver, and its share while all of them have data waiting.
    #[cfg(test)]
    pub fn new(bytes_per_second: u64, shares: &[(u64, u64)], now: Millis) -> Self {
        let flows = shares.iter().map(|&(to, share)| (to, Flow { share, ..Flow::default() })).collect();
        SharedLink { bytes_per_second, flows, advanced_to: now }
    }

    pub fn queue(&mut self, to: u64, bytes: u64, now: Millis) -> Position {
        self.advance(now);
        let flow = self.flow(to);
        flow.queued += bytes;
        Position { start: flow.queued - bytes, end: flow.queued }
    }

    /// Removes a message that has passed the link. Otherwise returns the least time that it needs.
    pub fn take(&mut self, to: u64, position: Position, now: Millis) -> Result<(), Millis> {
        self.advance(now);
        let bytes_per_second = self.bytes_per_second;
        let flow = self.flow(to);
        let missing_bytes = position.end.saturating_sub(flow.transmitted as u64);
        if missing_bytes > 0 || flow.delivered < position.start {
            return Err((missing_bytes * 1000 / bytes_per_second).max(1));
        }
        flow.delivered = position.end;
        Ok(())
    }

    /// Returns the bytes that wait for a receiver.
    pub fn backlog_bytes(&mut self, to: u64, now: Millis) -> u64 {
        self.advance(now);
        self.flow(to).backlog_bytes() as u64
    }

    /// Returns the time until all flows are drained.
    pub fn backlog_millis(&mut self, now: Millis) -> Millis {
        self.advance(now);
        self.flows.values().map(Flow::backlog_bytes).sum::<f64>() as u64 * 1000 / self.bytes_per_second
    }

    fn flow(&mut self, to: u64) -> &mut Flow {
        self.flows.get_mut(&to).expect("each receiver has a share")
    }

    fn advance(&mut self, now: Millis) {
        for _ in self.advanced_to..now {
            let shares: u64 =
                self.flows.values().filter(|flow| flow.backlog_bytes() > 0.0).map(|flow| flow.share).sum();
            for flow in self.flows.values_mut().filter(|flow| flow.backlog_bytes() > 0.0) {
                let bytes = (self.bytes_per_second * flow.share) as f64 / (1000 * shares) as f64;
                flow.transmitted = (flow.transmitted + bytes).min(flow.queued as f64);
            }
        }
        self.advanced_to = now;
    }
}
