//! `/v1/locks/{name}`: the locks that etcd's clients use, too.

use std::time::Duration;

use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{Borrowed, ErrorCode, Lock};
use raftkv_store::{LockKey, Revisioned};

use super::fields::borrow;
use super::{ApiRequest, HandlerResult, Success};

pub async fn holder(request: &ApiRequest<'_>) -> HandlerResult {
    let name = &request.key()?;
    let Revisioned { header, value } = request.kv.holder(name).await?;
    let holder = value.ok_or_else(|| ApiError::new(ErrorCode::NotFound, "the lock is free").header(header))?;
    let revisions = holder.found.revisions;
    let held = LockKey { key: holder.key, create_revision: revisions.create, lease: revisions.lease };
    Success::large_json(header, &describe(&held, &holder.found.value), request.client)
}

/// Ignores the idempotency key. The lease makes an acquisition safe to repeat, and a stored response
/// could tell a client that it holds a lock that it has lost since.
pub async fn acquire(request: &mut ApiRequest<'_>) -> HandlerResult {
    let name = &request.key()?;
    let wait = Duration::from_millis(request.parameters.millis("wait")?.unwrap_or(0));
    let description = request.parameters.bytes("value").unwrap_or_default().into_owned();
    let lease = lease(request)?;

    // The wait ends if this member is cut off, because it would not see the release. The outcome is
    // then unknown: the lease may already be in the queue.
    let acquire = async {
        tokio::select! {
            biased;
            acquired = request.kv.try_lock(name, lease, description.clone().into(), wait) => Some(acquired),
            () = request.api.until_cut_off() => None,
        }
    };
    let acquired = request.client.wait(acquire).await.flatten();
    let acquired = acquired.ok_or(raftkv_store::Error::Unknown)?;
    let Revisioned { header, value } = acquired?;

    if let Some(held) = value {
        return Ok(Success::json(header, &describe(&held, &description)));
    }

    // The 409 is true even if this read fails.
    let cause = match request.kv.foreign_holder(name).await.ok().and_then(|holder| holder.value) {
        Some(holder) => {
            format!("the key \"{}\" blocks the lock, as does any key under its name", holder.key.escape_ascii())
        }
        None => "another client holds the lock".to_owned(),
    };
    let advice = if wait.is_zero() {
        ""
    } else {
        "; repeat the request to keep waiting, or send DELETE to leave the lock's queue"
    };
    Err(ApiError::new(ErrorCode::Locked, cause + advice).header(header))
}

pub async fn release(request: &mut ApiRequest<'_>) -> HandlerResult {
    let name = &request.key()?;
    let lease = lease(request)?;
    Ok(Success::done(request.kv.leave_queue(name, lease, request.headers.idempotency_key()).await?.header))
}

/// Consumes `lease=`, which is required.
fn lease(request: &mut ApiRequest<'_>) -> Result<u64, ApiError> {
    match request.parameters.number("lease")? {
        None | Some(0) => {
            Err(ApiError::bad_request("lease= is missing; get one with POST /v1/leases?ttl=15s").not_applied())
        }
        Some(lease) => Ok(lease),
    }
}

fn describe<'a>(held: &'a LockKey, value: &'a [u8]) -> Lock<Borrowed<'a>> {
    let value = if value.is_empty() { None } else { borrow(value) };
    Lock { key: borrow(&held.key), value, lease: held.lease, token: held.create_revision }
}
