//! Requests from one node to another, besides raft messages and forwarded writes.
//!
//! The transport carries a call and its response as opaque bytes. `Node::on_call` serves it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftkv_channels as channel;
use raftkv_cluster::MemberId;
use raftkv_transport::Peers;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::integrity_report::IntegrityReport;
use super::logged_change::LoggedChange;

/// A request for [`Peers::call`]. It and its response are JSON.
///
/// The responses to `Lags`, `Position` and `Health` overlap. A health report includes the leader's
/// lags, and has the same role, term, leader and applied index as a position.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Call {
    /// Asks the leader to change the membership.
    Change(LoggedChange),
    /// Asks the leader how far each member is behind.
    Lags,
    /// Asks any member for its position in the log.
    Position,
    /// Asks any member for its health report.
    Health,
    /// Exchanges integrity reports with any member.
    Integrity(IntegrityReport),
}

/// Encodes a call or a response.
pub fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("calls and their responses are serializable").into()
}

/// Sends a call to all connected members in parallel. Adds the responses that arrive within `limit`
/// to `responses`, and passes those to `reply`.
pub fn ask_members<T: DeserializeOwned + Send + 'static>(
    peers: &dyn Peers,
    call: &Call,
    limit: Duration,
    mut responses: BTreeMap<MemberId, T>,
    reply: oneshot::Sender<BTreeMap<MemberId, T>>,
) {
    let call = to_json(call);
    let mut requests = Vec::new();
    for peer in peers.status().iter().filter(|peer| peer.stream_in) {
        let response = timeout(limit, peers.call(peer.id, call.clone()));
        requests.push((peer.id, tokio::spawn(response)));
    }

    tokio::spawn(async move {
        for (id, request) in requests {
            // The three nested results come from the task, the timeout and the call.
            if let Ok(Ok(Ok(body))) = request.await
                && let Ok(response) = serde_json::from_slice(&body)
            {
                responses.insert(id, response);
            }
        }
        channel::respond(reply, responses);
    });
}
