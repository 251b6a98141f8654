//! etcd's JSON gateway: gRPC calls as JSON over HTTP, for example `POST /v3/kv/range`.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use raftkv_etcd_proto::etcdserverpb::LeaseKeepAliveRequest;
use raftkv_etcd_proto::etcdserverpb::auth_server::Auth;
use raftkv_etcd_proto::etcdserverpb::cluster_server::Cluster;
use raftkv_etcd_proto::etcdserverpb::kv_server::Kv;
use raftkv_etcd_proto::etcdserverpb::lease_server::Lease;
use raftkv_etcd_proto::etcdserverpb::maintenance_server::Maintenance;
use raftkv_etcd_proto::v3electionpb::election_server::Election;
use raftkv_etcd_proto::v3lockpb::lock_server::Lock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::{self, Stream, StreamExt};
use tonic::{Code, Request, Response, Status};

use super::Etcd;
use crate::api::large_responses::{self, ResponsePermit};

/// An idle watcher sends a progress notification at this interval. It is long, because some clients
/// treat the notification as an error.
const GATEWAY_PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The result of a gateway call.
pub enum GatewayResponse {
    Json(StatusCode, Bytes),
    /// One JSON object per line.
    Lines(Box<dyn Stream<Item = String> + Send + Unpin>),
    /// There is no such call.
    Unknown,
}

/// Responds to a request for a path under `/v3/`.
pub async fn respond(etcd: &Etcd, path: &str, body: &[u8]) -> GatewayResponse {
    try_respond(etcd, path, body).await.unwrap_or_else(|error| {
        let text = error.message();
        let json = json!({ "error": text, "code": error.code() as i32, "message": text });
        GatewayResponse::Json(http_status(error.code()), json.to_string().into())
    })
}

async fn try_respond(etcd: &Etcd, path: &str, body: &[u8]) -> Result<GatewayResponse, Status> {
    let body = match body {
        [] => json!({}),
        body => normalized(serde_json::from_slice(body).map_err(invalid)?),
    };
    match path {
        "watch" => {
            let requests = tokio_stream::iter([Ok(parse(body)?)]);
            // The server detects a disconnected client only by writing to it.
            let responses = etcd.watch_all(requests, false, Some(GATEWAY_PROGRESS_INTERVAL));
            Ok(GatewayResponse::Lines(Box::new(responses.map(line))))
        }
        "maintenance/snapshot" => Ok(stream(Maintenance::snapshot(etcd, Request::new(parse(body)?)).await)),
        "election/observe" => Ok(stream(Election::observe(etcd, Request::new(parse(body)?)).await)),
        "lease/keepalive" => {
            let request: LeaseKeepAliveRequest = parse(body)?;
            let response = etcd.keep_alive(&[request.id]).await.map(|mut responses| responses.remove(0));
            let status = response.as_ref().map_or_else(|error| http_status(error.code()), |_| StatusCode::OK);
            Ok(GatewayResponse::Json(status, line(response).into()))
        }
        "kv/range" => unary(body, |request| Kv::range(etcd, request)).await,
        "kv/put" => unary(body, |request| Kv::put(etcd, request)).await,
        "kv/deleterange" => unary(body, |request| Kv::delete_range(etcd, request)).await,
        "kv/txn" => unary(body, |request| Kv::txn(etcd, request)).await,
        "kv/compaction" => unary(body, |request| Kv::compact(etcd, request)).await,
        "lease/grant" => unary(body, |request| Lease::lease_grant(etcd, request)).await,
        "lease/revoke" | "kv/lease/revoke" => unary(body, |request| Lease::lease_revoke(etcd, request)).await,
        "lease/timetolive" | "kv/lease/timetolive" => {
            unary(body, |request| Lease::lease_time_to_live(etcd, request)).await
        }
        "lease/leases" | "kv/lease/leases" => unary(body, |request| Lease::lease_leases(etcd, request)).await,
        "cluster/member/add" => unary(body, |request| Cluster::member_add(etcd, request)).await,
        "cluster/member/remove" => unary(body, |request| Cluster::member_remove(etcd, request)).await,
        "cluster/member/update" => unary(body, |request| Cluster::member_update(etcd, request)).await,
        "cluster/member/list" => unary(body, |request| Cluster::member_list(etcd, request)).await,
        "cluster/member/promote" => unary(body, |request| Cluster::member_promote(etcd, request)).await,
        "maintenance/alarm" => unary(body, |request| Maintenance::alarm(etcd, request)).await,
        "maintenance/status" => unary(body, |request| Maintenance::status(etcd, request)).await,
        "maintenance/defragment" => unary(body, |request| Maintenance::defragment(etcd, request)).await,
        "maintenance/hash" => unary(body, |request| Maintenance::hash(etcd, request)).await,
        "maintenance/hashkv" => unary(body, |request| Maintenance::hash_kv(etcd, request)).await,
        "maintenance/transfer-leadership" => unary(body, |request| Maintenance::move_leader(etcd, request)).await,
        "maintenance/downgrade" => unary(body, |request| Maintenance::downgrade(etcd, request)).await,
        "auth/enable" => unary(body, |request| Auth::auth_enable(etcd, request)).await,
        "auth/disable" => unary(body, |request| Auth::auth_disable(etcd, request)).await,
        "auth/user/add" => unary(body, |request| Auth::user_add(etcd, request)).await,
        "auth/user/get" => unary(body, |request| Auth::user_get(etcd, request)).await,
        "auth/user/list" => unary(body, |request| Auth::user_list(etcd, request)).await,
        "auth/user/delete" => unary(body, |request| Auth::user_delete(etcd, request)).await,
        "auth/user/changepw" => unary(body, |request| Auth::user_change_password(etcd, request)).await,
        "auth/user/grant" => unary(body, |request| Auth::user_grant_role(etcd, request)).await,
        "auth/user/revoke" => unary(body, |request| Auth::user_revoke_role(etcd, request)).await,
        "auth/role/add" => unary(body, |request| Auth::role_add(etcd, request)).await,
        "auth/role/get" => unary(body, |request| Auth::role_get(etcd, request)).await,
        "auth/role/list" => unary(body, |request| Auth::role_list(etcd, request)).await,
        "auth/role/delete" => unary(body, |request| Auth::role_delete(etcd, request)).await,
        "auth/role/grant" => unary(body, |request| Auth::role_grant_permission(etcd, request)).await,
        "auth/role/revoke" => unary(body, |request| Auth::role_revoke_permission(etcd, request)).await,
        "auth/status" => unary(body, |request| Auth::auth_status(etcd, request)).await,
        "auth/authenticate" => unary(body, |request| Auth::authenticate(etcd, request)).await,
        "lock/lock" => unary(body, |request| Lock::lock(etcd, request)).await,
        "lock/unlock" => unary(body, |request| Lock::unlock(etcd, request)).await,
        "election/campaign" => unary(body, |request| Election::campaign(etcd, request)).await,
        "election/proclaim" => unary(body, |request| Election::proclaim(etcd, request)).await,
        "election/leader" => unary(body, |request| Election::leader(etcd, request)).await,
        "election/resign" => unary(body, |request| Election::resign(etcd, request)).await,
        _ => Ok(GatewayResponse::Unknown),
    }
}

fn stream<A: Serialize + 'static>(responses: Result<Response<BoxStream<A>>, Status>) -> GatewayResponse {
    match responses {
        Ok(responses) => GatewayResponse::Lines(Box::new(responses.into_inner().map(line))),
        Err(error) => GatewayResponse::Json(http_status(error.code()), line::<A>(Err(error)).into()),
    }
}

async fn unary<Q: DeserializeOwned, A: Serialize, F: Future<Output = Result<Response<A>, Status>>>(
    body: Value,
    call: impl FnOnce(Request<Q>) -> F,
) -> Result<GatewayResponse, Status> {
    let mut response = call(Request::new(parse(body)?)).await?;
    let permit = response.extensions_mut().remove::<ResponsePermit>();
    Ok(GatewayResponse::Json(StatusCode::OK, large_responses::body(permit, to_json(response.get_ref()).into())))
}

fn parse<T: DeserializeOwned>(body: Value) -> Result<T, Status> {
    serde_json::from_value(body).map_err(invalid)
}

fn invalid(error: serde_json::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

fn to_json(response: &impl Serialize) -> String {
    serde_json::to_string(response).expect("a message can be written as JSON")
}

/// Removes the fields that are null, which count as absent, and writes `1.0` as `1`.
fn normalized(value: Value) -> Value {
    match value {
        Value::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() && float.fract() == 0.0 && float.abs() < 2f64.powi(63) => {
                (float as i64).into()
            }
            _ => number.into(),
        },
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
            Value::Object(fields.map(|(name, value)| (name, normalized(value))).collect())
        }
        Value::Array(values) => values.into_iter().map(normalized).collect(),
        other => other,
    }
}

/// Returns one line of a stream: `{"result": …}` or `{"error": …}`.
fn line<A: Serialize>(response: Result<A, Status>) -> String {
    match response {
        Ok(response) => format!("{{\"result\":{}}}", to_json(&response)),
        Err(error) => {
            let (status, code) = (http_status(error.code()), error.code() as i32);
            json!({ "error": {
                "grpc_code": code, "http_code": status.as_u16(), "http_status": status.canonical_reason(),
                "code": code, "message": error.message(),
            } })
            .to_string()
        }
    }
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
