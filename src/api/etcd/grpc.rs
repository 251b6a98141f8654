//! Routes gRPC calls to the etcd services. Requests have the same limits as HTTP bodies.

use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use raftkv_etcd_proto::etcdserverpb::auth_server::AuthServer;
use raftkv_etcd_proto::etcdserverpb::cluster_server::ClusterServer;
use raftkv_etcd_proto::etcdserverpb::kv_server::KvServer;
use raftkv_etcd_proto::etcdserverpb::lease_server::LeaseServer;
use raftkv_etcd_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use raftkv_etcd_proto::etcdserverpb::watch_server::WatchServer;
use raftkv_etcd_proto::health::health_server::HealthServer;
use raftkv_etcd_proto::v3electionpb::election_server::ElectionServer;
use raftkv_etcd_proto::v3lockpb::lock_server::LockServer;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::{Code, Status};

use super::{Etcd, error, needs_leader};
use crate::api::body;
use crate::api::client::Client;
use crate::api::error::ApiError;

/// Maximum request size, also as JSON. The store has lower limits, which produce etcd's error.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;

/// The methods that have their own metric label, most frequent first.
#[rustfmt::skip]
const METHODS: &[&str] = &[
    "Range", "Put", "Txn", "DeleteRange", "RangeStream", "Compact", "Watch", "LeaseGrant", "LeaseRevoke",
    "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases", "Lock", "Unlock", "Campaign", "Proclaim", "Leader", "Observe",
    "Resign", "MemberList", "MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote", "Check", "Status", "Alarm",
    "Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade", "Authenticate",
];

/// The names of the gRPC status codes, in numeric order.
#[rustfmt::skip]
const CODES: [&str; 17] = [
    "OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists", "PermissionDenied",
    "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented", "Internal", "Unavailable",
    "DataLoss", "Unauthenticated",
];

pub async fn respond(client: &Client, request: Request<Incoming>) -> Response<Body> {
    let etcd = Etcd::new(client);
    if is_client_streaming(request.uri().path()) {
        return route(etcd, request.map(Body::new)).await;
    }
    let (head, mut body) = request.into_parts();
    match body::read(&client.api, &mut body, REQUEST_BYTES_MAX, too_large).await {
        Ok(whole) => route(etcd, Request::from_parts(head, Body::new(Full::new(whole.bytes.clone())))).await,
        Err(rejection) => reject(client, body, rejection).await,
    }
}

async fn route(etcd: Etcd, request: Request<Body>) -> Response<Body> {
    if needs_leader(request.headers()) && etcd.api.service.leadership().leader == 0 {
        return error::no_leader().into_http();
    }
    let name = request.uri().path().split('/').nth(1).unwrap_or_default();
    let Ok(response) = match name {
        // `respond` limits the size. tonic's own limit fails with a code that clients mistake for a
        // compaction.
        "etcdserverpb.KV" => KvServer::new(etcd).max_decoding_message_size(usize::MAX).call(request).await,
        "etcdserverpb.Watch" => WatchServer::new(etcd).call(request).await,
        "etcdserverpb.Lease" => LeaseServer::new(etcd).call(request).await,
        "etcdserverpb.Cluster" => ClusterServer::new(etcd).call(request).await,
        "etcdserverpb.Maintenance" => MaintenanceServer::new(etcd).call(request).await,
        "etcdserverpb.Auth" => AuthServer::new(etcd).call(request).await,
        "v3lockpb.Lock" => LockServer::new(etcd).call(request).await,
        "v3electionpb.Election" => ElectionServer::new(etcd).max_decoding_message_size(usize::MAX).call(request).await,
        "grpc.health.v1.Health" => HealthServer::new(etcd).call(request).await,
        _ => Ok(Status::unimplemented(format!("unknown service {name}")).into_http()),
    };
    response
}

/// Rejects a call before it reaches a service.
pub async fn reject(client: &Client, mut body: Incoming, rejection: ApiError) -> Response<Body> {
    body::read_rest(&client.api, &Method::POST, &mut body).await;
    let status = match rejection.status {
        StatusCode::FORBIDDEN | StatusCode::MISDIRECTED_REQUEST => Status::permission_denied(rejection.reason),
        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => error::too_large(),
        _ => error::busy(),
    };
    status.into_http()
}

pub fn too_large() -> ApiError {
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "not applied: etcdserver: request is too large")
}

pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

fn is_client_streaming(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Watch/Watch" | "/etcdserverpb.Lease/LeaseKeepAlive")
}

/// Returns whether a client may leave this stream unread. Disconnecting it would also end its other
/// calls.
pub fn may_wait(path: &str) -> bool {
    let streams = ["/etcdserverpb.KV/RangeStream", "/v3electionpb.Election/Observe", "/grpc.health.v1.Health/Watch"];
    is_client_streaming(path) || streams.contains(&path)
}

/// Returns a label from a fixed set, so that clients cannot create time series.
pub fn method_label(path: &str) -> &'static str {
    let name = path.rsplit('/').next().unwrap_or_default();
    METHODS.iter().copied().find(|method| *method == name).unwrap_or("other")
}

/// Returns the status of a response. Only a failed call has it in the headers.
pub fn code_label(headers: &HeaderMap) -> &'static str {
    CODES[headers.get(Status::GRPC_STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes())) as usize]
}
