//! What a member tells another one that computes a verdict. It is JSON in the peer protocol.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Problem;
use crate::status::{Lags, MemberHealth, Role};

/// The report of each member that has responded, by ID.
pub type HealthReports = BTreeMap<u64, HealthReport>;

/// What one member knows about its own health. The leader adds that of the others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HealthReport {
    /// The version of raftkv that it runs.
    pub version: String,
    /// Its role.
    pub role: Role,
    /// Its current term.
    pub term: u64,
    /// The ID of its leader, or 0 if it knows none.
    pub leader: u64,
    /// Index of the last entry that it has applied.
    pub applied: u64,
    /// Whether its disk works. Only the leader can tell that a member is unreachable or stuck.
    pub health: MemberHealth,
    /// Whether its clients' writes fail for another reason, which `problems` names.
    pub writes_fail: bool,
    /// The health of all members, if this one leads.
    pub lags: Option<Lags>,
    /// Why it receives no messages from a peer, by the peer's ID.
    pub connection_errors: BTreeMap<u64, ConnectionError>,
    /// The problems that it has found, other than unhealthy members.
    pub problems: Vec<Problem>,
}

/// Why the last attempt to connect to a peer has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionError {
    /// The error, as the log has it.
    pub message: String,
    /// Whether a process has responded, but one side has rejected the other.
    pub is_rejection: bool,
}
