//! Requests from one node to another, besides raft messages and forwarded writes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::integrity::IntegrityReport;
use super::logged_change::LoggedChange;

/// A request for [`Peers::call`](crate::transport::Peers::call). It and its response are JSON.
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
