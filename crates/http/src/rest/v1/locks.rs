//! `/v1/locks/{name}`: the locks that etcd's clients use, too.

use std::time::Duration;

use hyper::{Method, StatusCode};
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{Borrowed, Lock};
use raftkv_store::{LockKey, Revisioned};

use super::fields::borrow;
use super::{ApiRequest, HandlerResult, Success};
use crate::rest::target;

pub async fn respond(mut request: ApiRequest<'_>, path: &str) -> HandlerResult {
    request.reject_body(None).await?;
    let name = target::decode_key(path)?;
    // Only a release uses the key. The lease makes an acquisition safe to repeat, and a stored
    // response could tell a client that it holds a lock that it has lost since.
    let idempotency_key = request.headers.idempotency_key()?;
    match *request.method {
        Method::GET => holder(request, &name).await,
        Method::POST => acquire(request, &name).await,
        Method::DELETE => release(request, &name, idempotency_key.as_deref()).await,
        _ => Err(ApiError::method("GET, POST, DELETE")),
    }
}

async fn holder(request: ApiRequest<'_>, name: &[u8]) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.holder(name).await.map_err(ApiError::read)?;
    let holder = value.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "the lock is free").header(header))?;
    let revisions = holder.found.revisions;
    let held = LockKey { key: holder.key, create_revision: revisions.create, lease: revisions.lease };
    Success::large_json(header, &describe(&held, &holder.found.value), request.client)
}

async fn acquire(mut request: ApiRequest<'_>, name: &[u8]) -> HandlerResult {
    let wait = Duration::from_millis(request.parameters.millis("wait")?.unwrap_or(0));
    let description = request.parameters.bytes("value").unwrap_or_default().into_owned();
    let lease = lease(&mut request)?;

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
    let acquired = acquired.ok_or_else(|| ApiError::write_failed(raftkv_store::Error::Unknown))?;
    let Revisioned { header, value } = acquired.map_err(ApiError::write)?;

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
    Err(ApiError::new(StatusCode::CONFLICT, cause + advice).with_code("locked").header(header))
}

async fn release(mut request: ApiRequest<'_>, name: &[u8], idempotency_key: Option<&[u8]>) -> HandlerResult {
    let lease = lease(&mut request)?;
    Ok(Success::done(request.kv.leave_queue(name, lease, idempotency_key).await.map_err(ApiError::write)?.header))
}

/// Consumes `lease=`, and rejects all other parameters.
fn lease(request: &mut ApiRequest<'_>) -> Result<u64, ApiError> {
    let lease = request.parameters.number("lease")?;
    request.reject_unused()?;
    match lease {
        None | Some(0) => {
            Err(ApiError::bad_request("not applied: lease= is missing; get one with POST /v1/leases?ttl=15s"))
        }
        Some(lease) => Ok(lease),
    }
}

fn describe<'a>(held: &'a LockKey, value: &'a [u8]) -> Lock<Borrowed<'a>> {
    let value = if value.is_empty() { None } else { borrow(value) };
    Lock { key: borrow(&held.key), value, lease: held.lease, token: held.create_revision }
}
