//! *Leader requests*, which the leader's service answers from its memory. They need a quorum, but
//! no disk I/O.
//!
//! The store renews leases this way. Requests and responses are opaque bytes to the node.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::{Failure, Payload};

/// The maximum number of requests that wait for the service. The node drops any further request,
/// along with its reply channel.
const QUEUED_MAX: usize = 4096;

/// Carries the service's response. Dropping the sender tells the client that the leader has no
/// response.
pub type LeaderReply = oneshot::Sender<Result<Bytes, Failure>>;

/// A request that the leader's service may answer. A quorum has confirmed that no newer leader
/// existed when the request was sent.
#[derive(Debug)]
pub struct LeaderRequest {
    pub body: Bytes,
    /// The committed entries that the service may not have applied yet, with their indexes. Each
    /// entry is delivered only once per term, with the first request that must take it into
    /// account.
    ///
    /// The request carries these entries instead of waiting for them. The leader applies an entry
    /// only after its own fsync, so waiting would make the request depend on the disk.
    pub unapplied: Vec<(u64, Payload)>,
    pub reply: LeaderReply,
}

/// The channel from the leader's node to its service. Each term has a new channel.
#[derive(Debug, Default)]
pub struct LeaderChannel(Mutex<Option<TermChannel>>);

#[derive(Debug)]
struct TermChannel {
    term: u64,
    sender: mpsc::Sender<LeaderRequest>,
    sent: u64,
}

impl LeaderChannel {
    /// Returns a receiver for the requests that this member gets as the leader of `term`. Call this
    /// method once per term.
    pub fn open(&self, term: u64) -> mpsc::Receiver<LeaderRequest> {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        *self.0.lock() = Some(TermChannel { term, sender, sent: 0 });
        receiver
    }

    /// Passes a request to the service. Drops the request and returns false if the channel of
    /// `term` is not open, or is full.
    pub fn send(&self, term: u64, request: LeaderRequest) -> bool {
        let mut channel = self.0.lock();
        let Some(channel) = channel.as_mut().filter(|channel| channel.term == term) else { return false };
        let is_sent = channel.sender.try_send(request).is_ok();
        channel.sent += u64::from(is_sent);
        is_sent
    }

    /// Returns the sequence number of the oldest request that the service has not received yet.
    pub fn oldest_waiting(&self) -> Option<u64> {
        let channel = self.0.lock();
        let channel = channel.as_ref().filter(|channel| !channel.sender.is_closed())?;
        let waiting = (QUEUED_MAX - channel.sender.capacity()) as u64;
        (waiting > 0).then(|| channel.sent - waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_waits_until_the_terms_service_takes_it() {
        let request = || LeaderRequest { body: Bytes::new(), unapplied: Vec::new(), reply: oneshot::channel().0 };
        let channel = LeaderChannel::default();
        let mut service = channel.open(2);
        assert!(!channel.send(3, request()));
        assert_eq!(channel.oldest_waiting(), None);
        assert!(channel.send(2, request()) && channel.send(2, request()));
        assert_eq!(channel.oldest_waiting(), Some(0));
        service.try_recv().unwrap();
        assert_eq!(channel.oldest_waiting(), Some(1));
        drop(service);
        assert_eq!(channel.oldest_waiting(), None);
    }
}
