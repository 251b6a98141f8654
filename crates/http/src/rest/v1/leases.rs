//! `/v1/leases`: keys that expire together.

use hyper::StatusCode;
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{ErrorCode, Lease, LeaseList, LeaseTtl, LeasedKey};
use raftkv_store::{LeaseStatus, Revisioned};

use super::fields::borrow;
use super::{ApiRequest, HandlerResult, Success};

pub async fn list(request: &ApiRequest<'_>) -> HandlerResult {
    let leases = request.kv.leases().await?;
    Success::large_json(leases.header, &LeaseList { leases: leases.value }, request.client)
}

pub async fn grant(request: &mut ApiRequest<'_>) -> HandlerResult {
    let ttl_millis = request.parameters.millis("ttl")?;
    let id = request.parameters.number("id")?;
    let idempotency_key = request.headers.idempotency_key();
    let ttl_millis = ttl_millis.ok_or_else(|| ApiError::bad_request("specify the lease TTL: ?ttl=30s"))?;
    // ID 0 lets the store choose.
    let lease = request.kv.grant(id.unwrap_or(0), ttl_millis, idempotency_key).await?;
    let granted = LeaseTtl { lease: lease.value, ttl_ms: ttl_millis };
    Ok(Success { status: StatusCode::CREATED, ..Success::json(lease.header, &granted) })
}

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let id = lease_id(request)?;
    let ttl_only = request.parameters.flag("ttl_only")?;
    let Revisioned { header, value: lease } = request.kv.lease(id, !ttl_only).await?;
    let missing = || ApiError::new(ErrorCode::NotFound, format!("there is no lease {id}")).header(header);
    let LeaseStatus { ttl_millis, left_millis, owner, keys, .. } = lease.ok_or_else(missing)?;
    let keys = keys.iter().map(|key| LeasedKey { key: borrow(key) }).collect();
    let lease = Lease { lease: id, left_ms: left_millis, ttl_ms: ttl_millis, owner, keys };
    Success::large_json(header, &lease, request.client)
}

/// Ignores the idempotency key, because a stored result could report a lease that has ended since.
pub async fn renew(request: &ApiRequest<'_>) -> HandlerResult {
    let id = lease_id(request)?;
    let renewed = request.kv.renew(id).await?;
    Ok(Success::json(renewed.header, &LeaseTtl { lease: id, ttl_ms: renewed.value }))
}

pub async fn revoke(request: &ApiRequest<'_>) -> HandlerResult {
    let revoked = request.kv.revoke(lease_id(request)?, request.headers.idempotency_key()).await?;
    Ok(Success::done(revoked.header))
}

fn lease_id(request: &ApiRequest<'_>) -> Result<u64, ApiError> {
    let id = request.argument("id");
    let has_only_digits = id.bytes().all(|byte| byte.is_ascii_digit());
    match id.parse() {
        Ok(id) if has_only_digits && id != 0 => Ok(id),
        _ => Err(ApiError::bad_request("a lease ID must be a positive integer")),
    }
}
