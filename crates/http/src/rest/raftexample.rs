//! The API of etcd's raftexample: `PUT` and `GET /{key}`, and `POST` and `DELETE /{id}` to change
//! the members.
//!
//! It has the same statuses with stronger guarantees. 204 means that the write is committed,
//! durable on a majority and applied. Reads are linearizable. Keys and values are arbitrary bytes.
//!
//! `/3` means member 3 or key `3`, depending on the method. A membership change is therefore
//! rejected if such a key is known. `/v1/members/3` and `/v1/kv/3` are unambiguous.
//!
//! Each response carries the index and term of the write, or of the state that was read. `ETag` is
//! the revision of the key's last write.

use hyper::{Method, Uri};
use raftkv_base::message::quote;
use raftkv_front_end::http::body;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{BYTES, TEXT};
use raftkv_json_types::ErrorCode;
use raftkv_store::{self as store, ClusterChange, LeaseOption, Member, Revisioned, Session};

use super::request::ApiRequest;
use super::response::{HandlerResult, Success};
use super::v1::keys;
use super::v1::members::{member_id, read_urls};

pub async fn put(request: &mut ApiRequest<'_>) -> HandlerResult {
    let key = request.key()?;
    let preconditions = request.headers.preconditions(&key)?;
    let value = body::value(request.client, request.body).await?;
    if preconditions.is_unconditional() {
        // The hot path: it avoids allocating a transaction.
        return Ok(Success::written(request.kv.put(&key, &value.bytes).await?.header));
    }
    keys::write(request.kv, &key, &value.bytes, LeaseOption::None, preconditions).await
}

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let key = request.key()?;
    let consistency = request.parameters.consistency().map_err(|error| suggest_v1(request.uri, error))?;
    let Revisioned { header, value } = request.kv.get(&key, None, consistency).await?;
    // This is raftexample's text for a missing key.
    let found = value.ok_or_else(|| ApiError::new(ErrorCode::NotFound, "Failed to GET").header(header))?;
    // raftexample also guesses HTML, which would run as a page of the console's origin. A client
    // that has cached the value needs no media type, so the value is not scanned for it.
    let is_text = !request.headers.has_etag(found.revisions.modify) && str::from_utf8(&found.value).is_ok();
    Ok(Success::value(header, found, if is_text { TEXT } else { BYTES }, request.method, request.headers))
}

/// Returns the error for a request without a key, which is often a new user's first request.
pub fn usage(request: &ApiRequest<'_>) -> ApiError {
    let url = request.member_url();
    let lines = [
        format!("{}; name one in the path:\n", store::Error::EmptyKey),
        format!("  write:   curl {} -XPUT -d hello", quote(format!("{url}/my-key"))),
        format!("  read:    curl {}", quote(format!("{url}/my-key"))),
        format!("  delete:  curl {} -XDELETE", quote(format!("{url}/v1/kv/my-key"))),
        format!("\nFor the web console, open {url}/ in a browser."),
    ];
    ApiError::bad_request(lines.join("\n"))
}

/// Returns the error for a target such as `*`.
pub fn no_path(_: &ApiRequest<'_>) -> ApiError {
    ApiError::bad_request("the request target has no path")
}

/// Adds the key's path under `/v1` to an error about a parameter, because that path takes more.
pub fn suggest_v1(uri: &Uri, error: ApiError) -> ApiError {
    error.advise(&format!(". For options such as ttl= or revision=, use /v1/kv{}", uri.path()))
}

/// `POST` adds a member, and `DELETE` removes it.
pub async fn change_member(request: &mut ApiRequest<'_>) -> HandlerResult {
    let (kv, id) = (request.kv, &request.key()?);
    let change = read_change(request, id).await.map_err(|error| suggest_key_request(request, error))?;
    let membership = kv.membership().await?;
    reject_if_key(kv, id).await?;
    if let ClusterChange::Add(member) = &change
        && let Some(existing) = membership.find_member(member.id).await?.value
        && existing.urls != member.urls
    {
        let id = member.id;
        let reason = format!(
            "member {id} already exists at {}; choose an unused ID to add a member, or send \
             PUT /v1/members/{id} to move this one",
            existing.urls[0]
        );
        return Err(ApiError::new(ErrorCode::Conflict, reason).not_applied());
    }
    Ok(Success::done(membership.reconfigure(change).await?.header))
}

async fn read_change(request: &mut ApiRequest<'_>, id: &[u8]) -> Result<ClusterChange, ApiError> {
    let usage = |reason| ApiError::bad_request(reason).not_applied();
    if request.method == Method::POST {
        let id = member_id(id, || usage("POST /{id} adds the member with that numeric ID"))?;
        Ok(ClusterChange::Add(Member { id, urls: read_urls(request.client, request.body).await? }))
    } else {
        Ok(ClusterChange::Remove(member_id(id, || usage("DELETE /{id} removes the member with that numeric ID"))?))
    }
}

/// Adds the command for a key to the error of a malformed membership change. The user has probably
/// meant a key: `curl -d` sends `POST` unless it has `-XPUT`.
fn suggest_key_request(request: &ApiRequest<'_>, error: ApiError) -> ApiError {
    let url = request.member_url();
    let path = request.uri.path();
    let advice = if request.method == Method::POST {
        format!(". To write a key, use PUT: curl {} -XPUT -d VALUE", quote(format!("{url}{path}")))
    } else {
        format!(". To delete a key: curl {} -XDELETE", quote(format!("{url}/v1/kv{path}")))
    };
    error.advise(&advice)
}

/// Rejects a membership change if the client may have meant a current or deleted key of that name.
async fn reject_if_key(kv: Session<'_>, id: &[u8]) -> Result<(), ApiError> {
    if !kv.exists_or_existed(id).await?.value {
        return Ok(());
    }
    let id = String::from_utf8_lossy(id);
    let reason = format!(
        "/{id} could mean a key or a member; use /v1/kv/{id} for the key, or /v1/members/{id} for the \
         member"
    );
    Err(ApiError::new(ErrorCode::Conflict, reason).not_applied())
}
