//! Operational endpoints: `/version`, `/status`, `/health`, `/livez`, `/readyz` and `/metrics`.
//! Also rejects requests for reserved names.

use hyper::http::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Uri};
use raftkv_front_end::Api;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{HttpResponse, JSON, ResponseBuilder, TEXT};
use raftkv_json_types::{Health, Status, Versions};
use raftkv_store::Session;
use serde::Serialize;
use tokio::time::timeout;

use super::HttpRequest;
use super::target::{OpsEndpoint, RESERVED, Route};

/// `OPTIONS` counts as `GET`, because HAProxy checks with it by default.
const ALLOW: &str = "GET, HEAD, OPTIONS";
const PROMETHEUS: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Responds to a request for a reserved path. `endpoint` is `None` if the path is unused.
pub async fn respond(
    request: &HttpRequest<'_>,
    kv: Session<'_>,
    endpoint: Option<OpsEndpoint>,
    builder: ResponseBuilder,
) -> HttpResponse {
    let result = match (request.method, endpoint) {
        (&Method::PUT, _) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("not applied: these paths are reserved: {RESERVED}; choose another key"),
        )),
        (&Method::GET | &Method::HEAD | &Method::OPTIONS, Some(endpoint)) => {
            content(request, kv, endpoint).await.map_err(|error| error.explain_denial(kv))
        }
        (&Method::GET | &Method::HEAD | &Method::OPTIONS, None) => {
            Err(ApiError::new(StatusCode::NOT_FOUND, "this path is reserved; the keys are under /v1/kv/"))
        }
        _ => Err(ApiError::method(ALLOW)),
    };
    to_response(result, builder)
}

/// Responds to a request at the metrics port, which has only endpoints that need no credentials.
pub async fn respond_at_metrics_port(api: &Api, request: Parts) -> HttpResponse {
    let route = Route::of(request.uri.path().trim_start_matches('/').as_bytes());
    let result = match (request.method, route) {
        (Method::GET | Method::HEAD | Method::OPTIONS, Route::Ops(endpoint)) => {
            public_content(api, &request.uri, endpoint).await
        }
        (_, Route::Ops(_)) => Err(ApiError::method(ALLOW)),
        (_, Route::Key | Route::Reserved) => Err(not_public()),
    };
    to_response(result, ResponseBuilder::new(request.headers))
}

fn not_public() -> ApiError {
    let reason = "this port serves only /metrics, /health, /livez, /readyz and /version; use the client port";
    ApiError::new(StatusCode::NOT_FOUND, reason)
}

/// The response of an endpoint.
struct OpsContent {
    status: StatusCode,
    media_type: HeaderValue,
    body: String,
}

fn to_response(result: Result<OpsContent, ApiError>, builder: ResponseBuilder) -> HttpResponse {
    match result {
        Ok(OpsContent { status, media_type, body }) => builder.content(status, media_type, body),
        Err(rejection) => builder.rejection(&rejection),
    }
}

async fn content(request: &HttpRequest<'_>, kv: Session<'_>, endpoint: OpsEndpoint) -> Result<OpsContent, ApiError> {
    request.headers.reject_unused()?;
    if endpoint == OpsEndpoint::Status {
        let body = status(request.client, kv).await?;
        return Ok(OpsContent { status: StatusCode::OK, media_type: JSON, body });
    }
    public_content(&request.client.api, request.uri, endpoint).await
}

async fn public_content(api: &Api, uri: &Uri, endpoint: OpsEndpoint) -> Result<OpsContent, ApiError> {
    let (media_type, body) = match endpoint {
        OpsEndpoint::Metrics => (PROMETHEUS, raftkv_front_end::metrics::scrape(api).await),
        OpsEndpoint::Health => {
            let reason = unhealthy_reason(api, uri.query().unwrap_or_default()).await;
            let status = if reason.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            let health = Health { health: reason.is_empty().to_string(), reason: reason.to_owned() };
            // As in etcd, only a failure ends with a newline. Monitors compare the whole body.
            let body = if reason.is_empty() { json(&health) } else { json(&health) + "\n" };
            return Ok(OpsContent { status, media_type: JSON, body });
        }
        // Any response proves liveness.
        OpsEndpoint::Livez => (TEXT, "ok\n".into()),
        OpsEndpoint::Readyz => {
            ready(api).await?;
            (TEXT, "ok\n".into())
        }
        OpsEndpoint::Version => {
            let server = api.limits.etcd_version;
            let cluster = server.without_patch().to_string();
            let versions = Versions {
                api: ["raftexample", "v1", "etcd v3"].map(str::to_owned).into(),
                etcdcluster: cluster.clone(),
                etcdserver: server.to_string(),
                storage: cluster,
                version: env!("CARGO_PKG_VERSION").to_owned(),
            };
            (JSON, json(&versions))
        }
        // Only the metrics port gets here. On the client port, `content` serves `/status`.
        OpsEndpoint::Status => return Err(not_public()),
    };
    Ok(OpsContent { status: StatusCode::OK, media_type, body })
}

/// Returns etcd's reason for an unhealthy member, or an empty string.
async fn unhealthy_reason(api: &Api, query: &str) -> &'static str {
    let asks = |parameter| query.split('&').any(|asked| asked == parameter);
    if api.service.is_full() && !asks("exclude=NOSPACE") {
        "ALARM NOSPACE"
    } else if asks("serializable=true") || ready(api).await.is_ok() {
        ""
    } else {
        "RAFT NO LEADER"
    }
}

/// Fails with the reason unless the member is ready within the probe timeout.
async fn ready(api: &Api) -> Result<(), ApiError> {
    let why = match timeout(api.limits.probe_timeout, api.is_ready()).await {
        Ok(Ok(true)) => return Ok(()),
        Ok(Ok(false)) => "this member is a learner, and has not been promoted yet".to_owned(),
        Ok(Err(error)) => ApiError::read_failed(error).message(),
        Err(_) => {
            format!("this member could not reach a leader and catch up with it within {:?}", api.limits.probe_timeout)
        }
    };
    Err(unavailable(format!("not ready: {why}")))
}

async fn status(client: &ConnectedClient, kv: Session<'_>) -> Result<String, ApiError> {
    let limit = client.api.limits.probe_timeout;
    let member = match timeout(limit, kv.status()).await {
        Ok(status) => status.map_err(ApiError::read_failed)?,
        Err(_) => return Err(unavailable(format!("this member did not respond within {limit:?}"))),
    };
    Ok(json(&Status { backup: Some((client.options.backup_status)()), ..member }) + "\n")
}

fn json(body: &impl Serialize) -> String {
    serde_json::to_string(body).expect("responses serialize to JSON")
}

fn unavailable(reason: String) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason).retry()
}
