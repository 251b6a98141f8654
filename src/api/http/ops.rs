//! The services for operators and their tools: `/version`, `/status`, `/health`, `/livez`,
//! `/readyz` and `/metrics`. Also refuses requests for reserved names.

use hyper::http::HeaderValue;
use hyper::{Method, StatusCode};
use tokio::time::timeout;

use super::Api;
use super::headers::Headers;
use super::reply::{ApiError, HttpResponse, JSON, ResponseBuilder, TEXT};
use super::target::{RESERVED, Service};
use crate::api::etcd;
use raftkv_kv::{self as kv, Rejection};

const ALLOW: &str = "GET, HEAD";
const OPENMETRICS: HeaderValue = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");

/// Answers a request for a reserved path. `service` is `None` if nothing lives there yet.
pub async fn answer(
    api: &Api,
    method: &Method,
    service: Option<Service>,
    query: Option<&str>,
    headers: &Headers,
    reply: ResponseBuilder,
) -> HttpResponse {
    let result = match (method, service) {
        (&Method::PUT, _) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("not applied: reserved for services: {RESERVED}; choose another key"),
        )),
        (&Method::GET | &Method::HEAD, Some(service)) => match headers.end() {
            Ok(()) => content(api, service, query).await,
            Err(rejection) => Err(rejection),
        },
        (&Method::GET | &Method::HEAD, None) => {
            Err(ApiError::new(StatusCode::NOT_FOUND, "reserved for services, and nothing lives here yet"))
        }
        _ => Err(ApiError::method(ALLOW)),
    };
    match result {
        Ok((status, kind, content)) => reply.content(status, kind, content),
        Err(rejection) => reply.rejection(&rejection),
    }
}

async fn content(
    api: &Api,
    service: Service,
    query: Option<&str>,
) -> Result<(StatusCode, HeaderValue, String), ApiError> {
    let (kind, content) = match service {
        Service::Metrics => {
            api.metrics.record_store(api.service.stats());
            (OPENMETRICS, api.metrics.encode())
        }
        Service::Health => {
            let reason = sickness(api, query.unwrap_or_default()).await;
            let status = if reason.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            let health = serde_json::json!({ "health": reason.is_empty().to_string(), "reason": reason });
            return Ok((status, JSON, format!("{health}\n")));
        }
        // The answer itself is the proof.
        Service::Livez => (TEXT, "ok\n".into()),
        Service::Readyz => {
            ready(api).await?;
            (TEXT, "ok\n".into())
        }
        Service::Version => {
            let version = serde_json::json!({
                "version": env!("CARGO_PKG_VERSION"), "api": ["raftexample", "v1", "etcd v3"],
                "etcdserver": etcd::VERSION, "etcdcluster": etcd::VERSION,
            });
            (JSON, format!("{version}\n"))
        }
        Service::Status => (JSON, status(api).await?),
    };
    Ok((StatusCode::OK, kind, content))
}

/// Returns why etcd would call this member sick, or an empty text.
async fn sickness(api: &Api, query: &str) -> &'static str {
    let asks = |parameter| query.split('&').any(|asked| asked == parameter);
    if api.service.is_full() && !asks("exclude=NOSPACE") {
        "ALARM NOSPACE"
    } else if asks("serializable=true") || ready(api).await.is_ok() {
        ""
    } else {
        "RAFT NO LEADER"
    }
}

/// Checks that there is a leader, that this member has caught up with it, and that its disk works.
async fn ready(api: &Api) -> Result<(), ApiError> {
    let checks = async {
        if api.service.status().await?.node.wal.hung {
            return Err(kv::Error::NotApplied(Rejection::DiskHung));
        }
        api.service.caught_up().await
    };
    match timeout(api.limits.probe_timeout, checks).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(unavailable(format!("not ready: {}", ApiError::unread(error).line().trim_end()))),
        Err(_) => Err(unavailable(format!(
            "not ready: no leader, or this member has not caught up, within {:?}",
            api.limits.probe_timeout
        ))),
    }
}

async fn status(api: &Api) -> Result<String, ApiError> {
    match timeout(api.limits.probe_timeout, api.service.status()).await {
        Ok(Ok(status)) => serde_json::to_string(&status).map(|json| json + "\n").map_err(|error| {
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot write the status down: {error}"))
        }),
        Ok(Err(error)) => Err(ApiError::unread(error)),
        Err(_) => Err(unavailable(format!("the node did not answer within {:?}", api.limits.probe_timeout))),
    }
}

fn unavailable(reason: String) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason).retry()
}
