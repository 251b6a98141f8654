//! `/v1/leases`: keys that expire together.

use hyper::{Method, StatusCode};
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{Lease, LeaseList, LeaseTtl, LeasedKey};
use raftkv_store::{LeaseStatus, Revisioned};

use super::fields::borrow;
use super::{ApiRequest, HandlerResult, Success};
use crate::rest::headers::is_read;

/// Responds to a request for the collection, `/v1/leases`.
pub async fn all(mut request: ApiRequest<'_>) -> HandlerResult {
    request.reject_body(None).await?;
    match *request.method {
        Method::GET | Method::HEAD => list(request).await,
        Method::POST => grant(request).await,
        _ => Err(ApiError::method("GET, HEAD, POST")),
    }
}

async fn list(request: ApiRequest<'_>) -> HandlerResult {
    request.parameters.reject_unused()?;
    let leases = request.kv.leases().await.map_err(ApiError::read)?;
    Success::large_json(leases.header, &LeaseList { leases: leases.value }, request.client)
}

async fn grant(mut request: ApiRequest<'_>) -> HandlerResult {
    let ttl_millis = request.parameters.millis("ttl")?;
    let id = request.parameters.number("id")?;
    let idempotency_key = request.headers.idempotency_key()?;
    request.reject_unused()?;
    let ttl_millis = ttl_millis.ok_or_else(|| ApiError::bad_request("specify the lease TTL: ?ttl=30s"))?;
    // ID 0 lets the store choose.
    let lease =
        request.kv.grant(id.unwrap_or(0), ttl_millis, idempotency_key.as_deref()).await.map_err(ApiError::write)?;
    let granted = LeaseTtl { lease: lease.value, ttl_ms: ttl_millis };
    Ok(Success { status: StatusCode::CREATED, ..Success::json(lease.header, &granted) })
}

pub async fn respond(mut request: ApiRequest<'_>, id: &str) -> HandlerResult {
    request.reject_body(Some(id)).await?;
    let has_only_digits = id.bytes().all(|byte| byte.is_ascii_digit());
    let id = match id.parse() {
        Ok(id) if has_only_digits && id != 0 => id,
        _ => return Err(ApiError::bad_request("a lease ID must be a positive integer")),
    };
    let idempotency_key = request.headers.idempotency_key()?;
    let ttl_only = is_read(request.method) && request.parameters.flag("ttl_only")?;
    request.reject_unused()?;
    match *request.method {
        Method::GET | Method::HEAD => {
            let Revisioned { header, value: lease } = request.kv.lease(id, !ttl_only).await.map_err(ApiError::read)?;
            let missing = || ApiError::new(StatusCode::NOT_FOUND, format!("there is no lease {id}")).header(header);
            let LeaseStatus { ttl_millis, left_millis, owner, keys, .. } = lease.ok_or_else(missing)?;
            let keys = keys.iter().map(|key| LeasedKey { key: borrow(key) }).collect();
            let lease = Lease { lease: id, left_ms: left_millis, ttl_ms: ttl_millis, owner, keys };
            Success::large_json(header, &lease, request.client)
        }
        Method::POST => {
            let renewed = request.kv.renew(id).await.map_err(ApiError::write)?;
            Ok(Success::json(renewed.header, &LeaseTtl { lease: id, ttl_ms: renewed.value }))
        }
        Method::DELETE => {
            let revoked = request.kv.revoke(id, idempotency_key.as_deref()).await.map_err(ApiError::write)?;
            Ok(Success::done(revoked.header))
        }
        _ => Err(ApiError::method("GET, HEAD, POST, DELETE")),
    }
}
