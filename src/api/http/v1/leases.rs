//! `/v1/leases`: keys that expire together.

use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::{Content, Outcome, Request, Success, json as text};
use crate::api::http::reply::ApiError;
use crate::api::large_responses;
use raftkv_kv::{LeaseStatus, Revisioned};

pub async fn list(request: Request<'_>) -> Outcome {
    request.parameters.end()?;
    let leases = request.kv.leases().await.map_err(ApiError::read)?;
    Ok(Success::json(leases.header, &json!({ "leases": leases.value })))
}

pub async fn grant(mut request: Request<'_>) -> Outcome {
    let (ttl_millis, id) = (request.parameters.millis("ttl")?, request.parameters.number("id")?);
    let once = request.headers.once()?;
    request.end()?;
    let ttl_millis = ttl_millis.ok_or_else(|| ApiError::bad_request("say how long the lease lives: ?ttl=30s"))?;
    let lease = request.kv.grant(id.unwrap_or(0), ttl_millis, once.as_deref()).await.map_err(ApiError::write)?;
    let json = json!({ "lease": lease.value, "ttl_ms": ttl_millis });
    Ok(Success { status: StatusCode::CREATED, ..Success::json(lease.header, &json) })
}

pub async fn answer(mut request: Request<'_>, id: &str) -> Outcome {
    let digits = Some(id).filter(|id| id.bytes().all(|byte| byte.is_ascii_digit()));
    let id = digits.and_then(|id| id.parse().ok()).filter(|id| *id != 0);
    let id = id.ok_or_else(|| ApiError::bad_request("the ID of a lease is a whole number from 1"))?;
    let once = request.headers.once()?;
    request.end()?;
    match *request.method {
        Method::GET | Method::HEAD => {
            let permit = request.client.permits.acquire().await;
            let Revisioned { header, value: lease } = request.kv.lease(id).await.map_err(ApiError::read)?;
            let missing = || ApiError::new(StatusCode::NOT_FOUND, format!("there is no lease {id}")).header(header);
            let mut body = Vec::new();
            write_lease(&mut body, &lease.ok_or_else(missing)?);
            Ok(Success::new(StatusCode::OK, header, Content::Json(large_responses::body(Some(permit), body))))
        }
        Method::POST => {
            let renewed = request.kv.renew(id, once.as_deref()).await.map_err(ApiError::write)?;
            Ok(Success::json(renewed.header, &json!({ "lease": id, "ttl_ms": renewed.value })))
        }
        Method::DELETE => {
            let revoked = request.kv.revoke(id, once.as_deref()).await.map_err(ApiError::write)?;
            Ok(Success::done(revoked.header))
        }
        _ => Err(ApiError::method("GET, HEAD, POST, DELETE")),
    }
}

fn write_lease(out: &mut Vec<u8>, lease: &LeaseStatus) {
    let LeaseStatus { id, ttl_millis, left_millis, keys } = lease;
    let fields: Value = json!({ "lease": id, "ttl_ms": ttl_millis, "left_ms": left_millis });
    let fields = fields.to_string();
    out.extend_from_slice(fields.trim_end_matches('}').as_bytes());
    out.extend_from_slice(b",\"keys\":");
    text::write_array(out, keys, |out, key| text::write_bytes(out, "key", key));
    out.extend_from_slice(b"}\n");
}
