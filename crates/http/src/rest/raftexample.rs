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

use hyper::{Method, StatusCode, Uri};
use raftkv_base::message::quote;
use raftkv_front_end::Api;
use raftkv_front_end::http::body;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{BYTES, HttpResponse, ResponseBuilder, TEXT};
use raftkv_store::{self as store, ClusterChange, Header, KeyValue, LeaseOption, Member, Session};

use super::HttpRequest;
use super::parameters::Parameters;
use super::v1::{self, member_id, read_urls};

const ALLOW: &str = "PUT, GET, HEAD, POST, DELETE";

pub async fn respond(
    mut request: HttpRequest<'_>,
    kv: Session<'_>,
    key: &[u8],
    builder: ResponseBuilder,
) -> HttpResponse {
    let api = &request.client.api;
    let method = request.method;
    let rejection = match *method {
        Method::PUT => match put(&mut request, kv, key).await {
            Ok(header) => return done(api, builder.revision(header.revision), header),
            Err(rejection) => rejection,
        },
        Method::GET | Method::HEAD => match get(&request, kv, key).await {
            Ok(read) => return value(&request, read, builder),
            Err(rejection) => rejection,
        },
        Method::POST | Method::DELETE => match change_member(&mut request, kv, key).await {
            Ok(header) => return done(api, builder, header),
            Err(rejection) => rejection,
        },
        _ => ApiError::method(ALLOW),
    };
    reject(api, method, builder, rejection.explain_denial(kv))
}

/// Returns the error response for a key request.
pub fn reject(api: &Api, method: &Method, builder: ResponseBuilder, rejection: ApiError) -> HttpResponse {
    let header = rejection.header.unwrap_or_else(|| api.service.position());
    let builder = builder.raft(header, api.service.leadership().leader);
    match *method {
        Method::PUT | Method::GET | Method::HEAD | Method::POST | Method::DELETE => builder.rejection(&rejection),
        // An unsupported method takes precedence over a bad path: `OPTIONS *` has no path.
        _ => builder.rejection(&ApiError::method(ALLOW)),
    }
}

/// Returns the error for a request without a key, which is often a new user's first request.
pub fn usage(request: &HttpRequest<'_>) -> ApiError {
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

async fn put(request: &mut HttpRequest<'_>, kv: Session<'_>, key: &[u8]) -> Result<Header, ApiError> {
    let HttpRequest { client, uri, headers, body, .. } = request;
    Parameters::parse(uri.query())?.reject_unused().map_err(|error| suggest_v1(uri, error))?;
    let preconditions = headers.preconditions(key)?;
    headers.reject_unused()?;
    let value = body::value(client, body).await?;
    if preconditions.is_unconditional() {
        // The hot path: it avoids allocating a transaction.
        return kv.put(key, &value.bytes).await.map(|done| done.header).map_err(ApiError::write);
    }
    v1::write(kv, key, &value.bytes, LeaseOption::None, preconditions).await
}

async fn get(
    request: &HttpRequest<'_>,
    kv: Session<'_>,
    key: &[u8],
) -> Result<store::Revisioned<Option<KeyValue>>, ApiError> {
    let consistency =
        Parameters::parse(request.uri.query())?.only_consistency().map_err(|error| suggest_v1(request.uri, error))?;
    request.headers.reject_unused()?;
    kv.get(key, None, consistency).await.map_err(ApiError::read)
}

/// Adds the key's path under `/v1` to an error about a parameter, because that path takes more.
fn suggest_v1(uri: &Uri, error: ApiError) -> ApiError {
    ApiError::bad_request(format!(
        "{}. For options such as ttl= or revision=, use /v1/kv{}",
        error.message(),
        uri.path()
    ))
}

fn value(
    request: &HttpRequest<'_>,
    read: store::Revisioned<Option<KeyValue>>,
    builder: ResponseBuilder,
) -> HttpResponse {
    let builder = builder.raft(read.header, request.client.api.service.leadership().leader);
    let Some(entry) = read.value else {
        // This is raftexample's text for a missing key.
        return builder.rejection(&ApiError::new(StatusCode::NOT_FOUND, "Failed to GET"));
    };
    let builder = builder.revision(entry.revisions.modify);
    if request.headers.has_etag(entry.revisions.modify) {
        return builder.empty(StatusCode::NOT_MODIFIED);
    }
    // raftexample also guesses HTML, which would run as a page of the console's origin.
    let kind = if str::from_utf8(&entry.value).is_ok() { TEXT } else { BYTES };
    if request.method == Method::HEAD {
        builder.value_length(kind, entry.value.len())
    } else {
        builder.content(StatusCode::OK, kind, entry.value)
    }
}

fn done(api: &Api, builder: ResponseBuilder, header: Header) -> HttpResponse {
    builder.raft(header, api.service.leadership().leader).empty(StatusCode::NO_CONTENT)
}

/// `POST` adds a member, and `DELETE` removes it.
async fn change_member(request: &mut HttpRequest<'_>, kv: Session<'_>, id: &[u8]) -> Result<Header, ApiError> {
    Parameters::parse(request.uri.query())?.reject_unused()?;
    request.headers.reject_unused()?;
    let change = read_change(request, id).await.map_err(|error| suggest_key_request(request, error))?;
    let membership = kv.membership().await.map_err(ApiError::write)?;
    reject_if_key(kv, id).await?;
    if let ClusterChange::Add(member) = &change
        && let Some(existing) = membership.find_member(member.id).await.map_err(ApiError::change)?.value
        && existing.urls != member.urls
    {
        let id = member.id;
        let reason = format!(
            "not applied: member {id} already exists at {}; choose an unused ID to add a member, or send \
             PUT /v1/members/{id} to move this one",
            existing.urls[0]
        );
        return Err(ApiError::new(StatusCode::CONFLICT, reason));
    }
    membership.reconfigure(change).await.map(|done| done.header).map_err(ApiError::change)
}

async fn read_change(request: &mut HttpRequest<'_>, id: &[u8]) -> Result<ClusterChange, ApiError> {
    if request.method == Method::POST {
        let id = member_id(id, "not applied: POST /{id} adds the member with that numeric ID")?;
        Ok(ClusterChange::Add(Member { id, urls: read_urls(request.client, request.body).await? }))
    } else {
        Ok(ClusterChange::Remove(member_id(id, "not applied: DELETE /{id} removes the member with that numeric ID")?))
    }
}

/// Adds the command for a key to the error of a malformed membership change. The user has probably
/// meant a key: `curl -d` sends `POST` unless it has `-XPUT`.
fn suggest_key_request(request: &HttpRequest<'_>, error: ApiError) -> ApiError {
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
    if !kv.exists_or_existed(id).await.map_err(ApiError::write)?.value {
        return Ok(());
    }
    let id = String::from_utf8_lossy(id);
    let reason = format!(
        "not applied: /{id} could mean a key or a member; use /v1/kv/{id} for the key, or /v1/members/{id} for the \
         member"
    );
    Err(ApiError::new(StatusCode::CONFLICT, reason))
}
