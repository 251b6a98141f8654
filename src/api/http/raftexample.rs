//! The API of etcd's raftexample: `PUT` and `GET /{key}`, and `POST` and `DELETE /{id}` to change the
//! members.
//!
//! It has the same statuses, and promises more. 204 means that the write is committed, durable on a
//! majority and applied. Reads are linearizable. Keys and values are any bytes.
//!
//! `/3` names member 3 for some methods, and key `3` for others. So a request that changes a member
//! is refused if such a key is known. `/v1/members/3` and `/v1/kv/3` leave no doubt.
//!
//! Each answer has the index and the term of the write, or those of the state that was read. `ETag`
//! is the revision of the key's last write.

use hyper::body::Incoming;
use hyper::http::HeaderValue;
use hyper::{Method, StatusCode, header};

use super::headers::Headers;
use super::reply::{ApiError, BYTES, HttpResponse, ResponseBuilder};
use super::v1::{self, member_id, read_urls};
use super::{Api, Context, body, target};
use raftkv_kv::{self as kv, Attach, Change, Header, KeyValue, Member};

const ALLOW: &str = "PUT, GET, HEAD, POST, DELETE";

pub async fn answer(
    context: Context<'_>,
    method: &Method,
    key: &[u8],
    query: Option<&str>,
    headers: Headers,
    body: &mut Incoming,
    reply: ResponseBuilder,
) -> HttpResponse {
    let api = context.api;
    let rejection = match *method {
        Method::PUT => match put(context, key, query, headers, body).await {
            Ok(header) => return done(api, reply.revision(header.revision), header),
            Err(rejection) => rejection,
        },
        Method::GET | Method::HEAD => match get(context, key, query, &headers).await {
            Ok(read) => return value(api, method, read, &headers, reply),
            Err(rejection) => rejection,
        },
        Method::POST => match add(context, key, query, &headers, body).await {
            Ok(header) => return done(api, reply, header),
            Err(rejection) => rejection,
        },
        Method::DELETE => match remove(context, key, query, &headers).await {
            Ok(header) => return done(api, reply, header),
            Err(rejection) => rejection,
        },
        _ => ApiError::method(ALLOW),
    };
    reject(api, method, reply, rejection)
}

/// Answers a request for a key with an error. An unknown method comes first.
pub fn reject(api: &Api, method: &Method, reply: ResponseBuilder, rejection: ApiError) -> HttpResponse {
    let header = rejection.position().unwrap_or_else(|| api.service.position());
    let reply = reply.raft(header, api.service.leadership().leader);
    match *method {
        Method::PUT | Method::GET | Method::HEAD | Method::POST | Method::DELETE => reply.rejection(&rejection),
        // Whatever is wrong with the path, this comes first: `OPTIONS *` has none.
        _ => reply.rejection(&ApiError::method(ALLOW)),
    }
}

async fn put(
    context: Context<'_>,
    key: &[u8],
    query: Option<&str>,
    mut headers: Headers,
    body: &mut Incoming,
) -> Result<Header, ApiError> {
    target::no_parameters(query)?;
    let when = headers.when(key)?;
    headers.end()?;
    let value = body::value(context.api, body).await?;
    v1::write(context.kv, key, &value.bytes, Attach::None, when).await
}

async fn get(
    context: Context<'_>,
    key: &[u8],
    query: Option<&str>,
    headers: &Headers,
) -> Result<kv::Revisioned<Option<KeyValue>>, ApiError> {
    let consistency = target::consistency(query)?;
    headers.end()?;
    context.kv.get(key, None, consistency).await.map_err(ApiError::read)
}

fn value(
    api: &Api,
    method: &Method,
    read: kv::Revisioned<Option<KeyValue>>,
    headers: &Headers,
    reply: ResponseBuilder,
) -> HttpResponse {
    let reply = reply.raft(read.header, api.service.leadership().leader);
    let Some(entry) = read.value else {
        return reply.rejection(&ApiError::new(StatusCode::NOT_FOUND, "Failed to GET"));
    };
    let reply = reply.revision(entry.revisions.modify);
    if headers.know(entry.revisions.modify) {
        reply.empty(StatusCode::NOT_MODIFIED)
    } else if method == Method::HEAD {
        let length = HeaderValue::from(entry.value.len());
        reply.with(header::CONTENT_LENGTH, length).with(header::CONTENT_TYPE, BYTES).empty(StatusCode::OK)
    } else {
        reply.content(StatusCode::OK, BYTES, entry.value)
    }
}

fn done(api: &Api, reply: ResponseBuilder, header: Header) -> HttpResponse {
    reply.raft(header, api.service.leadership().leader).empty(StatusCode::NO_CONTENT)
}

/// Adds a member, or changes the URLs of one.
async fn add(
    context: Context<'_>,
    id: &[u8],
    query: Option<&str>,
    headers: &Headers,
    body: &mut Incoming,
) -> Result<Header, ApiError> {
    target::no_parameters(query)?;
    headers.end()?;
    let member = member_id(
        id,
        "not applied: POST /{id} adds the member with that numeric ID; POST /v1/kv/{key}?add=1 adds to a number",
    )?;
    let urls = read_urls(context.api, body).await?;
    refuse_key(context, id).await?;
    let added = context.kv.reconfigure(Change::Add(Member { id: member, urls })).await;
    added.map(|done| done.header).map_err(ApiError::change)
}

async fn remove(context: Context<'_>, id: &[u8], query: Option<&str>, headers: &Headers) -> Result<Header, ApiError> {
    target::no_parameters(query)?;
    headers.end()?;
    let member = member_id(
        id,
        "not applied: DELETE /{id} removes the member with that numeric ID; DELETE /v1/kv/{key} deletes a key",
    )?;
    refuse_key(context, id).await?;
    let removed = context.kv.reconfigure(Change::Remove(member)).await;
    removed.map(|done| done.header).map_err(ApiError::change)
}

/// Refuses to change a member if there is or was a key of this name, which the client may mean.
async fn refuse_key(context: Context<'_>, id: &[u8]) -> Result<(), ApiError> {
    if !context.kv.knows(id).await.map_err(ApiError::write)?.value {
        return Ok(());
    }
    let id = String::from_utf8_lossy(id);
    let reason = format!(
        "not applied: there is or was a key {id}; use /v1/kv/{id} for the key, or /v1/members/{id} for the member"
    );
    Err(ApiError::new(StatusCode::CONFLICT, reason))
}
