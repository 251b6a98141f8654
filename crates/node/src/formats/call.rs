//! Requests from one node to another, besides raft messages and forwarded writes.
//!
//! The transport carries a call and its response as opaque bytes. `messages` serves the calls.

use std::time::Duration;

use bytes::Bytes;
use raftkv_cluster::status::Positions;
use raftkv_transport::Peers;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::integrity_report::IntegrityReport;
use super::logged_change::LoggedChange;

/// A request for [`Peers::call`]. It and its response are JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Call {
    /// Asks the leader to change the membership.
    Change(LoggedChange),
    /// Asks the leader how far each member is behind.
    Lags,
    /// Asks any member for its position in the log.
    Position,
    /// Exchanges integrity reports with any member.
    Integrity(IntegrityReport),
}

/// Encodes a call or a response.
pub fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("calls and their responses are serializable").into()
}

/// Asks these members for their positions in parallel. Returns those that arrive within `limit`.
pub fn ask_positions(peers: &dyn Peers, members: &[u64], limit: Duration) -> impl Future<Output = Positions> + use<> {
    let call = to_json(&Call::Position);
    let mut requests = Vec::new();
    for &id in members {
        let response = timeout(limit, peers.call(id, call.clone()));
        requests.push((id, tokio::spawn(response)));
    }

    async move {
        let mut responses = Positions::new();
        for (id, request) in requests {
            // The three results are those of the task, the timeout and the call.
            if let Ok(Ok(Ok(body))) = request.await
                && let Ok(response) = serde_json::from_slice(&body)
            {
                responses.insert(id, response);
            }
        }
        responses
    }
}
