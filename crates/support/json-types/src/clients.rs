//! The load that each client puts on a member.

use raftkv_cluster::MemberId;
use serde::{Deserialize, Serialize};

/// The response to `GET /v1/clients`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientList {
    /// The ID of the member that serves these clients.
    pub member: MemberId,
    /// Up to 256 clients, the busiest first.
    pub clients: Vec<ClientLoad>,
    /// The number of less busy clients that the list leaves out.
    pub omitted: usize,
}

/// The connections of one IP address and user. The rates cover the last 5 to 10 seconds, and
/// include connections that have closed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientLoad {
    /// The IP address.
    pub address: String,
    /// The first user that has logged in on each connection. It is empty without a login, and
    /// while authentication is off.
    pub user: String,
    /// The open connections.
    pub connections: u64,
    /// The open watchers.
    pub watchers: u64,
    /// What the open connections hold of the member's client memory.
    pub memory_bytes: u64,
    /// The rate of new leases.
    pub leases_per_second: f64,
    /// The rate of requests. A stream counts as one request.
    pub requests_per_second: f64,
    /// The rate of bytes from the client.
    pub received_bytes_per_second: f64,
    /// The rate of bytes to the client.
    pub sent_bytes_per_second: f64,
    /// An operation with up to 64 bytes of its key, such as `list "pods/"`. It is `None` if the
    /// client has used no key and no lease.
    pub recent_request: Option<String>,
}

impl ClientLoad {
    /// Returns how busy the client is. A connection, a watcher, 64 KiB of memory, and a request or a
    /// KiB per second each count as 1.
    pub fn weight(&self) -> f64 {
        let kibibytes = (self.received_bytes_per_second + self.sent_bytes_per_second) / 1024.0;
        self.connections as f64
            + self.watchers as f64
            + self.memory_bytes as f64 / 65536.0
            + self.requests_per_second
            + kibibytes
    }
}
