//! Remembers which members have connected to this address, whether or not they were accepted.
//!
//! A member that has lost its disk looks like a new one, but its former peers keep dialing it.
//! Startup reads these *inbound peers*, so that such a member does not bootstrap a second cluster.
//! A cluster is *established* once it has a cluster ID.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use hyper::HeaderMap;
use parking_lot::Mutex;
use raftkv_cluster::PeerUrl;

use crate::protocol::handshake;
use crate::protocol::rejection::{PeerRejection, RequestError};

/// The maximum number of recorded URLs. Further URLs are ignored until the next
/// [`InboundPeers::take`]. They can be recorded later, because their members will connect again.
const URLS_MAX: usize = 64;

/// The URLs that inbound peers have advertised. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct InboundPeers(Arc<Mutex<BTreeSet<PeerUrl>>>);

impl InboundPeers {
    /// Records the sender of a request if the sender belongs to an established cluster. A cluster
    /// with another protocol version counts too, because it also holds data.
    pub(crate) fn record(&self, headers: &HeaderMap) {
        let checked = handshake::check_host_and_version(headers);
        let is_member = matches!(checked, Ok(()) | Err(RequestError::Rejected(PeerRejection::Version)));
        if is_member && handshake::cluster_id(headers).is_some() {
            let mut urls = self.0.lock();
            let capacity = URLS_MAX - urls.len();
            urls.extend(handshake::urls(headers).into_iter().flatten().take(capacity));
        }
    }

    /// Returns the URLs that were recorded since the last call.
    pub fn take(&self) -> BTreeSet<PeerUrl> {
        mem::take(&mut self.0.lock())
    }
}
