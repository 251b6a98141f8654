//! The peer processes that the node has accepted.
//!
//! Only the node, which runs raft, knows the membership and each member's data directory. So the
//! transport asks the node whether to accept each new *incarnation* of a peer. An incarnation is
//! one process, identified by its directory ID and boot number.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use raftkv_cluster::MemberId;

use crate::events::{EventSender, PeerEvent};
use crate::protocol::handshake::{Incarnation, Sender};
use crate::protocol::rejection::RequestError;

/// Caches each accepted peer, so that not every connection has to ask the node.
#[derive(Default)]
pub struct KnownPeers {
    known: Mutex<Known>,
    /// Held while asking the node, so that concurrent connections share one response.
    asking: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Known {
    /// The accepted process of each peer, by member ID.
    processes: BTreeMap<MemberId, Incarnation>,
    /// Counts the calls to [`KnownPeers::forget`].
    forget_count: u64,
}

impl KnownPeers {
    /// Checks that the node accepts this process of a peer.
    ///
    /// Asks the node unless it has accepted the process before.
    pub async fn check(&self, events: &EventSender, peer: MemberId, sender: &Sender) -> Result<(), RequestError> {
        let incarnation = sender.incarnation;
        if self.contains(peer, incarnation) {
            return Ok(());
        }

        let _asking = self.asking.lock().await;
        if self.contains(peer, incarnation) {
            return Ok(());
        }

        let process = sender.process()?;
        let forget_count = self.known.lock().forget_count;
        let check = events.ask(|reply| PeerEvent::CheckPeer { peer, process, log: sender.log, reply }).await;
        match check {
            Some(Ok(())) => {}
            Some(Err(rejection)) => return Err(rejection.into()),
            None => return Err(RequestError::Busy),
        }

        let mut known = self.known.lock();
        if known.forget_count != forget_count {
            // A peer was removed while the node was being asked. It may have been this peer, so the
            // node's response may be stale.
            return Err(RequestError::Busy);
        }
        known.processes.insert(peer, incarnation);
        Ok(())
    }

    /// Returns whether the node has accepted this process of a peer.
    pub fn contains(&self, peer: MemberId, incarnation: Incarnation) -> bool {
        self.known.lock().processes.get(&peer) == Some(&incarnation)
    }

    /// Forgets a peer that was removed. The node is asked again at the peer's next attempt.
    pub fn forget(&self, peer: MemberId) {
        let mut known = self.known.lock();
        known.processes.remove(&peer);
        known.forget_count += 1;
    }
}
