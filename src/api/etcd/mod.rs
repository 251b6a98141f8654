//! The etcd v3 API, for the clients that exist. It translates between etcd's messages and
//! [`kv::Session`](raftkv_kv::Session).
//!
//! ```text
//! kv.rs           Range, Put, DeleteRange, Compact    cluster.rs      the members
//! txn.rs          transactions                        maintenance.rs  Status, HashKV, Alarm, …
//! watch.rs        watches                             auth.rs         says that there are no users
//! lease.rs        leases                              lock.rs         locks and elections
//! gateway.rs      the same calls as JSON              error.rs        etcd's codes and texts
//! ```

mod auth;
mod cluster;
mod error;
pub mod gateway;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod txn;
mod watch;

pub use error::{busy, too_large};
use hyper::header::CONTENT_TYPE;
use hyper::{HeaderMap, Request, Response};
use prost::Message;
use raftkv_etcd_proto::etcdserverpb::ResponseHeader;
use raftkv_etcd_proto::etcdserverpb::auth_server::AuthServer;
use raftkv_etcd_proto::etcdserverpb::cluster_server::ClusterServer;
use raftkv_etcd_proto::etcdserverpb::kv_server::KvServer;
use raftkv_etcd_proto::etcdserverpb::lease_server::LeaseServer;
use raftkv_etcd_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use raftkv_etcd_proto::etcdserverpb::watch_server::WatchServer;
use raftkv_etcd_proto::health::health_server::HealthServer;
use raftkv_etcd_proto::v3electionpb::election_server::ElectionServer;
use raftkv_etcd_proto::v3lockpb::lock_server::LockServer;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;

use crate::api::large_responses::{ResponsePermit, ResponsePermits, SMALL_ANSWER_BYTES_MAX};
use raftkv_kv::{Caller, Header, Service, Session};

/// The version of etcd that clients see. Kubernetes asks for progress of watches only from 3.5.13
/// on, and Patroni takes only numbers and dots.
pub const VERSION: &str = "3.5.21";

/// The API, for one client.
#[derive(Debug, Clone)]
pub struct Etcd {
    service: Service,
    caller: Caller,
    /// Ends all streams.
    stopping: CancellationToken,
    permits: ResponsePermits,
}

/// Returns whether the client wants an error while there is no leader, so that it can try another
/// member.
fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// Returns whether this is a call of gRPC.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

impl Etcd {
    pub fn new(service: Service, caller: Caller, stopping: CancellationToken, permits: ResponsePermits) -> Self {
        Etcd { service, caller: Caller { protocol: "the etcd API", ..caller }, stopping, permits }
    }

    /// Returns the response. A large one has its permit in its extensions, from where `http2.rs`
    /// and `gateway.rs` take it.
    ///
    /// Calls that copy many keys need the permit before they read. A single large value is shared
    /// with the store until it is encoded, so it can wait for the permit here.
    async fn permitted<T: Message>(&self, permit: Option<ResponsePermit>, answer: T) -> tonic::Response<T> {
        let is_large = answer.encoded_len() > SMALL_ANSWER_BYTES_MAX;
        let mut answer = tonic::Response::new(answer);
        if is_large {
            let permit = match permit {
                Some(permit) => permit,
                None => self.permits.acquire().await,
            };
            answer.extensions_mut().insert(permit);
        }
        answer
    }

    /// Answers a call of gRPC.
    pub async fn answer(self, request: Request<Body>) -> Response<Body> {
        if needs_leader(request.headers()) && self.service.leadership().leader == 0 {
            return error::no_leader().into_http();
        }
        let name = request.uri().path().split('/').nth(1).unwrap_or_default();
        let Ok(answer) = match name {
            // `http/grpc.rs` limits requests. tonic would refuse them with a code that clients take
            // for a compaction.
            "etcdserverpb.KV" => KvServer::new(self).max_decoding_message_size(usize::MAX).call(request).await,
            "etcdserverpb.Watch" => WatchServer::new(self).call(request).await,
            "etcdserverpb.Lease" => LeaseServer::new(self).call(request).await,
            "etcdserverpb.Cluster" => ClusterServer::new(self).call(request).await,
            "etcdserverpb.Maintenance" => MaintenanceServer::new(self).call(request).await,
            "etcdserverpb.Auth" => AuthServer::new(self).call(request).await,
            "v3lockpb.Lock" => LockServer::new(self).call(request).await,
            "v3electionpb.Election" => {
                ElectionServer::new(self).max_decoding_message_size(usize::MAX).call(request).await
            }
            "grpc.health.v1.Health" => HealthServer::new(self).call(request).await,
            _ => Ok(Status::unimplemented(format!("unknown service {name}")).into_http()),
        };
        answer
    }

    fn kv(&self) -> Session<'_> {
        self.service.by(&self.caller)
    }

    /// Returns the header of an answer that is true at this position.
    fn header(&self, header: Header) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: header.revision.cast_signed(), ..self.header_without_revision() })
    }

    fn header_without_revision(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.service.known_cluster_id().map_or(0, |store| store.get()),
            member_id: self.service.id(),
            revision: 0,
            // The term of an entry may be older, and clients leave a member whose term goes back.
            raft_term: self.service.leadership().term,
        }
    }
}
