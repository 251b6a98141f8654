//! The etcd v3 API. It translates etcd's messages into calls on a [`Session`].
//!
//! ```text
//! grpc.rs     routes gRPC calls             kv.rs, txn.rs   keys and transactions
//! v3.rs       serves /v3 over HTTP          watch.rs        watches
//! gateway.rs  the same calls as JSON        lease.rs        leases
//! convert.rs  messages to and from kv       lock.rs         locks and elections
//! error.rs    etcd's codes and messages     cluster.rs      membership
//! auth.rs     reports that auth is off      maintenance.rs  Status, HashKV, Alarm, …
//! ```

mod auth;
mod cluster;
mod convert;
mod error;
mod gateway;
pub mod grpc;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod txn;
pub mod v3;
mod watch;

use std::sync::Arc;

use hyper::HeaderMap;
use prost::Message;
use raftkv_etcd_proto::etcdserverpb::ResponseHeader;
use raftkv_kv::{Caller, Header, Session};
use tokio_util::sync::CancellationToken;

use crate::api::Api;
use crate::api::client::Client;
use crate::api::large_responses::{ResponsePermit, ResponsePermits, SMALL_RESPONSE_BYTES_MAX};

/// The result of a gRPC method.
type RpcResult<T> = Result<tonic::Response<T>, tonic::Status>;

/// The etcd services for one client.
#[derive(Debug, Clone)]
pub struct Etcd {
    api: Arc<Api>,
    caller: Caller,
    /// Ends all streams.
    stopping: CancellationToken,
    permits: ResponsePermits,
}

/// Returns whether the client wants to fail fast without a leader, to try another member.
fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

impl Etcd {
    fn new(client: &Client) -> Self {
        let caller = client.api.caller("the etcd API", client.caller.address);
        Etcd { api: client.api.clone(), caller, stopping: client.stopping.clone(), permits: client.permits.clone() }
    }

    /// Wraps a response. A large one carries its permit in the extensions, where `port/http2.rs`
    /// and `gateway.rs` find it.
    ///
    /// Calls that copy many keys need the permit before they read. A single large value is shared
    /// with the store until it is encoded, so it can wait for the permit here.
    async fn permitted<T: Message>(&self, permit: Option<ResponsePermit>, response: T) -> tonic::Response<T> {
        let is_large = response.encoded_len() > SMALL_RESPONSE_BYTES_MAX;
        let mut response = tonic::Response::new(response);
        if is_large {
            let permit = match permit {
                Some(permit) => permit,
                None => self.permits.acquire().await,
            };
            response.extensions_mut().insert(permit);
        }
        response
    }

    fn kv(&self) -> Session<'_> {
        self.api.session(&self.caller)
    }

    /// Returns the response header for a result at this position.
    fn header(&self, header: Header) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: header.revision.cast_signed(), ..self.header_without_revision() })
    }

    fn header_without_revision(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.api.service.known_cluster_id().map_or(0, |id| id.get()),
            member_id: self.api.service.id(),
            revision: 0,
            // The entry's term may be older, and clients abandon a member whose term decreases.
            raft_term: self.api.service.leadership().term,
        }
    }
}
