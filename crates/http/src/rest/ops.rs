//! Operational endpoints: `/version`, `/status`, `/health`, `/livez`, `/readyz` and `/metrics`.
//! Also rejects requests for reserved names.

use hyper::http::HeaderValue;
use hyper::{Method, StatusCode, Uri};
use raftkv_front_end::Api;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{JSON, TEXT};
use raftkv_json_types::{ErrorCode, Health, Status, Versions};
use serde::Serialize;
use tokio::time::timeout;

use super::request::ApiRequest;
use super::response::{HandlerResult, ResponseContent, Success};
use super::target::RESERVED;

/// The methods of each operational endpoint.
pub const ALLOW: &str = "GET, HEAD, OPTIONS";
const PROMETHEUS: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// An endpoint that needs no session.
#[derive(Debug, Clone, Copy)]
pub enum PublicEndpoint {
    Metrics,
    /// Compatible with etcd's `/health`.
    Health,
    Livez,
    Readyz,
    Version,
}

impl PublicEndpoint {
    pub async fn serve(self, api: &Api, uri: &Uri) -> HandlerResult {
        match self {
            PublicEndpoint::Metrics => Ok(content(PROMETHEUS, raftkv_front_end::metrics::scrape(api).await)),
            PublicEndpoint::Health => Ok(health(api, uri.query().unwrap_or_default()).await),
            // Any response proves liveness.
            PublicEndpoint::Livez => Ok(content(TEXT, "ok\n".into())),
            PublicEndpoint::Readyz => ready(api).await.map(|()| content(TEXT, "ok\n".into())),
            PublicEndpoint::Version => Ok(content(JSON, json(&versions(api)))),
        }
    }
}

/// Returns the error for a reserved path that has no endpoint for the method.
pub fn reserved(request: &ApiRequest<'_>) -> ApiError {
    match *request.method {
        Method::PUT => ApiError::new(ErrorCode::Conflict, format!("these paths are reserved: {RESERVED}"))
            .not_applied()
            .advise("; choose another key"),
        Method::GET | Method::HEAD | Method::OPTIONS => {
            ApiError::new(ErrorCode::NotFound, "this path is reserved; the keys are under /v1/kv/")
        }
        _ => ApiError::method(ALLOW),
    }
}

fn content(media_type: HeaderValue, body: String) -> Success {
    let content = ResponseContent::Whole(media_type, body.into());
    Success { status: StatusCode::OK, header: None, etag: None, content }
}

fn versions(api: &Api) -> Versions {
    let server = api.limits.etcd_version;
    let cluster = server.without_patch().to_string();
    Versions {
        api: ["raftexample", "v1", "etcd v3"].map(str::to_owned).into(),
        etcdcluster: cluster.clone(),
        etcdserver: server.to_string(),
        storage: cluster,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

async fn health(api: &Api, query: &str) -> Success {
    let reason = unhealthy_reason(api, query).await;
    let body = json(&Health { health: reason.is_empty().to_string(), reason: reason.to_owned() });
    if reason.is_empty() {
        return content(JSON, body);
    }
    // As in etcd, only a failure ends with a newline. Monitors compare the whole body.
    Success { status: StatusCode::SERVICE_UNAVAILABLE, ..content(JSON, body + "\n") }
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

pub async fn status(request: &ApiRequest<'_>) -> HandlerResult {
    let limit = request.api.limits.probe_timeout;
    let member = match timeout(limit, request.kv.status()).await {
        Ok(status) => status?,
        Err(_) => return Err(unavailable(format!("this member did not respond within {limit:?}"))),
    };
    let status = Status { backup: Some((request.client.options.backup_status)()), ..member };
    Ok(content(JSON, json(&status) + "\n"))
}

fn json(body: &impl Serialize) -> String {
    serde_json::to_string(body).expect("responses serialize to JSON")
}

fn unavailable(reason: String) -> ApiError {
    ApiError::new(ErrorCode::Unavailable, reason).retry()
}
