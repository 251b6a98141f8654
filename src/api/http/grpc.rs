//! Calls of gRPC, for the etcd API. Their requests count like all other bodies, and their answers
//! have the same limits.

use http_body_util::Full;
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::reply::ApiError;
use super::{Api, Client, body, router};
use crate::api::etcd::{self, Etcd};

/// Bytes of a request, also as JSON. The store itself refuses less, with etcd's text.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;

/// Returns whether a client sends any number of requests with this call.
fn is_open_ended<B>(request: &Request<B>) -> bool {
    matches!(request.uri().path(), "/etcdserverpb.Watch/Watch" | "/etcdserverpb.Lease/LeaseKeepAlive")
}

/// Returns whether a client may leave the answers to this call unread, because its other calls use the
/// same connection.
pub fn may_wait<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    is_open_ended(request)
        || matches!(
            path,
            "/etcdserverpb.KV/RangeStream" | "/v3electionpb.Election/Observe" | "/grpc.health.v1.Health/Watch"
        )
}

pub async fn answer(
    api: &Api,
    client: Client,
    stopping: CancellationToken,
    request: Request<Incoming>,
) -> Response<Body> {
    let etcd = Etcd::new(api.service.clone(), client.caller, stopping, client.permits);
    if is_open_ended(&request) {
        return etcd.answer(request.map(Body::new)).await;
    }
    let (head, mut body) = request.into_parts();
    match body::read(api, &mut body, REQUEST_BYTES_MAX, too_large).await {
        Ok(whole) => etcd.answer(Request::from_parts(head, Body::new(Full::new(whole.bytes.clone())))).await,
        Err(rejection) => {
            router::read_rest(api, &head.method, &mut body).await;
            let is_too_large = rejection.status() == StatusCode::PAYLOAD_TOO_LARGE;
            if is_too_large { etcd::too_large() } else { etcd::busy() }.into_http()
        }
    }
}

pub fn too_large() -> ApiError {
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "not applied: etcdserver: request is too large")
}
