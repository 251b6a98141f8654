//! The etcd v3 API. It translates etcd's messages into calls on a [`Session`].
//!
//! ```text
//! grpc.rs      calls over gRPC               kv.rs, txn.rs   keys and transactions
//! gateway.rs   the same calls as JSON        watch.rs        watches
//! methods.rs   the table of all methods      lease.rs        leases
//! call.rs      runs one, in either format    lock.rs         locks and elections
//! encoding.rs  reads and writes messages     cluster.rs      membership
//! convert.rs   messages and store types      maintenance.rs  Status, HashKV, Alarm, …
//! error.rs     etcd's codes and messages     auth.rs         users and roles
//! metrics.rs   counts calls as etcd does     subject.rs      the key of a request, for the log
//!                                            long_range.rs   the parts of a long response
//! ```

mod auth;
mod call;
mod cluster;
mod convert;
mod encoding;
mod error;
pub mod gateway;
pub mod grpc;
mod kv;
mod lease;
mod lock;
mod long_range;
mod maintenance;
mod methods;
mod metrics;
mod ready_queue;
mod subject;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
mod txn;
mod watch;

use std::sync::Arc;

use futures_util::stream::BoxStream;
use raftkv_etcd_proto::etcdserverpb::ResponseHeader;
use raftkv_front_end::Api;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_store::{Caller, Header, Session};
use tonic::Status;

pub use self::methods::Method;
pub use self::metrics::grpc_methods;

/// A stream of requests or responses.
type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// A request in a stream. It may wait there until the client has read earlier responses.
struct Queued<T> {
    request: T,
    /// The member's revision when the request arrived, or `None` if the member had not yet caught
    /// up since its start.
    revision: Option<u64>,
}

/// The etcd services for one call.
#[derive(Clone)]
struct EtcdServices {
    api: Arc<Api>,
    client: Arc<ConnectedClient>,
    caller: Caller,
}

impl EtcdServices {
    fn new(client: &Arc<ConnectedClient>, caller: Caller) -> Self {
        let caller = Caller { protocol: "the etcd API", ..caller };
        EtcdServices { api: client.api.clone(), client: client.clone(), caller }
    }

    fn kv(&self) -> Session<'_> {
        self.api.session(&self.caller)
    }

    /// Returns the response header for a result at this position. It is always `Some`, which is the
    /// form that the generated messages need.
    fn header(&self, header: Header) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: header.revision.cast_signed(), ..self.header_without_revision() })
    }

    fn header_without_revision(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.api.service.known_cluster_id().map_or(0, |id| id.get()),
            member_id: self.api.service.id().0,
            revision: 0,
            // Report the member's current term. The term of the result's log entry may be older,
            // and clients abandon a member whose term decreases.
            raft_term: self.api.service.leadership().term,
        }
    }
}
