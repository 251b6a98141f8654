//! Queries to the leader's service: requests that need a leader and a quorum, but no disk.
//!
//! The store renews leases this way. Queries and responses are opaque bytes to the node.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::{Failure, Payload};

/// Queries that wait for the service. The node drops the replies of further ones.
const QUEUED_MAX: usize = 4096;

/// Carries the service's response. Dropping it tells the client that the leader has none.
pub type QueryReply = oneshot::Sender<Result<Bytes, Failure>>;

/// A query that the leader's service may answer. No later leader existed when it was sent.
#[derive(Debug)]
pub struct LeaderQuery {
    pub body: Bytes,
    /// The committed entries that the service may not have applied yet, with their indexes. Each
    /// entry comes only once per term, with the first query that must take it into account.
    ///
    /// The leader applies an entry only after its own fsync, so waiting for it would need a disk.
    pub unapplied: Vec<(u64, Payload)>,
    pub reply: QueryReply,
}

/// The channel from the leader's node to its service. Each term has a new one.
#[derive(Debug, Default)]
pub struct QueryChannel(Mutex<Option<(u64, mpsc::Sender<LeaderQuery>)>>);

impl QueryChannel {
    /// Returns the queries that this member gets as the leader of `term`. Call it once per term.
    pub fn open(&self, term: u64) -> mpsc::Receiver<LeaderQuery> {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        *self.0.lock() = Some((term, sender));
        receiver
    }

    /// Passes a query to the service. Drops it and returns false if the channel of `term` is not
    /// open, or is full.
    pub fn send(&self, term: u64, query: LeaderQuery) -> bool {
        match &*self.0.lock() {
            Some((opened_in, sender)) if *opened_in == term => sender.try_send(query).is_ok(),
            Some(_) | None => false,
        }
    }
}
